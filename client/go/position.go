package unibus

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"

	"unibus/internal/fault"
	"unibus/internal/history"
	"unibus/internal/names"
	"unibus/internal/publish"
	v1 "unibus/v1"
)

const roomIDBytes = 16

// position is the place of a stored message. Its text is the same in all SDKs.
type position struct {
	room              string
	history, sequence uint64
}

// Position returns a text that you can save and pass to [AfterPosition]. Unlike a sequence, it keeps its meaning
// when the cluster is restored or its disks are rolled back. It is empty in an ephemeral room.
//
// A message that a restore has kept gets another position when it is read again, so a position is no [ID].
func (m *Message) Position() string {
	if m.Sequence == 0 {
		return ""
	}
	return fmt.Sprintf("%x-%d-%d", m.room, m.history, m.Sequence)
}

// setHistory gives the message its position in the plain history in which it was read.
func (m *Message) setHistory(plain uint64) {
	m.history = history.Dated(plain, uint64(m.Time.UnixMilli()))
}

func parsePosition(text string) (position, error) {
	id, numbers, _ := strings.Cut(text, "-")
	first, second, _ := strings.Cut(numbers, "-")
	room, roomErr := hex.DecodeString(id)
	history, historyErr := strconv.ParseUint(first, 10, 64)
	sequence, sequenceErr := strconv.ParseUint(second, 10, 64)
	if errors.Join(roomErr, historyErr, sequenceErr) != nil || len(room) != roomIDBytes || sequence == math.MaxUint64 {
		return position{}, fault.New(fault.Invalid, "position %.80q: expected the unchanged position of a message", text)
	}
	return position{string(room), history, sequence}, nil
}

// history returns the time of the cluster's last restore, or 0.
func (b *Bus) history(ctx context.Context) (uint64, error) {
	listed, err := v1.NewRestoreServiceClient(b.conn).ListRestores(ctx, &v1.ListRestoresRequest{})
	if err != nil {
		return 0, fault.Harmless(err)
	}
	return listed.GetHistory(), nil
}

// checkKept fails if a restore or a rollback has lost the message.
func (m *Message) checkKept(ctx context.Context) error {
	if history.TimeMs(m.history) == 0 {
		if current, err := m.bus.history(ctx); err != nil || current == m.history {
			return err
		}
	}
	request := &v1.FindCutRequest{Room: names.ByID(m.room), History: m.history, Sequence: &m.Sequence}
	cut, err := v1.NewRestoreServiceClient(m.bus.conn).FindCut(ctx, request)
	if err != nil {
		return fault.Harmless(err)
	}
	if cut.Sequence == nil || m.Sequence < *cut.Sequence {
		return nil
	}

	const problem = "reply to message %d of %s: the cluster was restored, and has lost the room's entries from " +
		"sequence %d on" + fault.PhraseMessageLost + "; nothing was published"
	return publish.LostQuestion(fault.New(fault.OutOfRange, problem, m.Sequence, m.Subject, *cut.Sequence))
}
