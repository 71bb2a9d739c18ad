package unibus

// This file has a worker's rules for the jobs that never reach its handler.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/names"
	v1 "unibus/v1"
)

const (
	// A missing key or a refused room is tried again after this time, since somebody may have repaired it.
	deferralMs = 30_000
	// A room may lose jobs each second, so its warnings are at least this far apart.
	missedInterval = time.Minute
)

// place is a sequence in the room with an id.
type place struct {
	room     string
	sequence uint64
}

// deferral is a job that went back to its consumer, and the reason.
type deferral struct {
	place
	err *Error
}

// parking is the time for which a worker leaves a room out.
type parking struct {
	subject string
	until   time.Time
}

// loss is a number of missed jobs, and the time at which it was reported.
type loss struct {
	total uint64
	at    time.Time
}

// parkedRooms ends the parkings whose time is over, and returns the ids of the other rooms.
func (w *worker) parkedRooms() (ids [][]byte) {
	for id, room := range w.parked {
		if time.Now().Before(room.until) {
			ids = append(ids, []byte(id))
		} else {
			delete(w.parked, id)
		}
	}
	return ids
}

func (w *worker) isParked(subject string) bool {
	for _, room := range w.parked {
		if room.subject == subject {
			return true
		}
	}
	return false
}

// refusalOfRoom takes the result of opening a message, and returns the reason to park its room, if there is one.
func (w *worker) refusalOfRoom(m *Message, err error) *Error {
	switch {
	case w.room != nil:
		// This worker has no other room to go on with.
	case errors.Is(err, fault.Corrupt):
		return fault.Of(err)
	case m == nil || m.unreadable == nil:
	case errors.Is(m.unreadable, e2e.ErrNotCertified), m.unreadable.Code != fault.Corrupt && w.reader.UsesLetters(m.room):
		return m.unreadable
	}
	return nil
}

// park defers the jobs of a room that this device refuses, and leaves the room out meanwhile.
func (l lease) park(ctx context.Context, refusal *Error, jobs []*receipt) {
	batch := l.fetched.Batch
	id := string(batch.RoomId)
	fault.Warn("ROOM_REFUSED", "a room is parked for 30 s, and its jobs wait", "room", batch.Subject, "error", refusal)
	l.parked[id] = parking{batch.Subject, time.Now().Add(deferralMs * time.Millisecond)}
	l.deferred = &deferral{place{id, jobs[0].sequence}, refusal}
	l.reader.Forget(id)
	l.settle(ctx, v1.Settlement_OUTCOME_RELEASE, deferralMs, "", jobs...)
}

// settleUnreadable makes dead letters of the jobs that fail verification, and defers the others. The node sets those
// aside that are from outside the membership.
func (l lease) settleUnreadable(ctx context.Context, jobs []*Message) error {
	request := &v1.AckRequest{Room: l.room, Name: l.name, History: l.fetched.History, Unreadable: true}
	var keyless []*Message
	for _, m := range jobs {
		if err := m.unreadable; err.Code == fault.Corrupt {
			fault.Warn("JOB_UNVERIFIED", "a job has failed verification, and becomes a dead letter", "error", err)
			reason := e2e.Refusal(err.Refusal).Reason()
			l.settle(ctx, v1.Settlement_OUTCOME_TERM, 0, reason, &receipt{sequence: m.Sequence})
			continue
		}
		keyless = append(keyless, m)
		release := l.settlement(m.Sequence, v1.Settlement_OUTCOME_RELEASE, deferralMs)
		request.Settlements = append(request.Settlements, release)
	}
	if len(keyless) == 0 {
		return nil
	}
	answer, err := l.service.Ack(ctx, request)
	if err != nil {
		return err
	}

	for _, aside := range answer.SetAside {
		l.noteSetAside(aside)
		keyless = slices.DeleteFunc(keyless, func(m *Message) bool { return covers(aside, m.Sequence) })
	}
	for _, m := range keyless {
		fault.Warn("MESSAGE_UNREADABLE", "a job cannot be read, and is deferred", "error", m.unreadable)
		l.deferred = &deferral{place{m.room, m.Sequence}, m.unreadable}
	}
	return nil
}

func covers(sequences *v1.SequenceRange, sequence uint64) bool {
	return sequences.Start <= sequence && sequence < sequences.End
}

func (l lease) noteSetAside(aside *v1.SequenceRange) {
	batch := l.fetched.Batch
	if l.deferred != nil && l.deferred.room == string(batch.RoomId) && covers(aside, l.deferred.sequence) {
		l.deferred = nil
	}
	fault.Warn("JOBS_SET_ASIDE", "messages from outside this user's membership cannot be read, and are set aside",
		"room", batch.Subject, "first", aside.Start, "last", aside.End-1,
		"remedy", "they are delivered once an admin of the room runs: unibusctl room member share "+batch.Subject+
			" USER --all-history")
}

// noteMissed logs a count of missed jobs that has changed.
func (w *worker) noteMissed(ctx context.Context, room string, answer *v1.FetchResponse) {
	before := w.missed[room]
	if answer.Missed == 0 || answer.Missed == before.total || time.Since(before.at) < missedInterval {
		return
	}
	w.missed[room] = loss{answer.Missed, time.Now()}

	subject := answer.GetBatch().GetSubject()
	if subject == "" {
		// The warning is due even if the lookup fails.
		found, _ := w.bus.lookUp(ctx, names.ByID(room))
		subject = cmp.Or(found.GetSubject(), w.filter)
	}
	fault.Warn("JOBS_MISSED",
		fmt.Sprintf("retention has deleted unfinished jobs; %d were missed in all", answer.Missed),
		"room", subject, "consumer", w.name,
		"remedy", "run more workers, raise the room's limits with `unibusctl room update`, or replace them with a quota")
}
