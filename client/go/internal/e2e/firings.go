package e2e

import (
	"context"
	"encoding/base64"
	"slices"
	"strconv"

	"google.golang.org/protobuf/proto"

	"unibus/internal/fault"
	"unibus/internal/history"
	"unibus/internal/names"
	"unibus/internal/signed"
	"unibus/internal/timetable"
	v1 "unibus/v1"
)

// The headers that nodes add to the message of a schedule.
const (
	scheduleHeader = "unibus-schedule"
	dueHeader      = "unibus-due"
	missedHeader   = "unibus-missed"
	proofHeader    = "unibus-schedule-proof"
)

// A reader remembers this many firings, as the Rust SDK does.
const firingsMax = 65_536

// occurrence names one firing by the hash of its schedule's signature and its time.
type occurrence struct {
	schedule [16]byte
	timeMs   uint64
}

// firedAt is the place at which an occurrence was stored.
type firedAt struct{ history, sequence uint64 }

// firings remembers the places at which a reader has seen occurrences.
type firings struct {
	places map[occurrence]firedAt
	order  []occurrence
}

// isReplay remembers the place of an occurrence, and reports whether it was seen at another sequence of the same history.
func (f *firings) isReplay(o occurrence, at firedAt) bool {
	first, wasSeen := f.places[o]
	if wasSeen && history.IsSame(first.history, at.history) {
		return first.sequence != at.sequence
	}
	if f.places == nil {
		f.places = map[occurrence]firedAt{}
	}
	f.places[o] = at
	if wasSeen {
		return false
	}
	if f.order = append(f.order, o); len(f.order) > firingsMax {
		delete(f.places, f.order[0])
		f.order = f.order[1:]
	}
	return false
}

// isLost reports whether a rollback of all disks has lost the firing at a place.
func (r *Reader) isLost(ctx context.Context, room string, at firedAt) (bool, error) {
	if history.TimeMs(at.history) == 0 {
		return false, nil
	}
	request := &v1.FindCutRequest{Room: names.ByID(room), History: at.history, Sequence: &at.sequence}
	cut, err := v1.NewRestoreServiceClient(r.keys.conn).FindCut(ctx, request)
	if err != nil {
		return false, fault.Harmless(err)
	}
	return cut.Sequence != nil && *cut.Sequence <= at.sequence, nil
}

// isFiring reports whether a message claims to come from a signed schedule.
func isFiring(e Entry) bool {
	headers := e.Message.Headers
	return len(headers) > 0 && headers[len(headers)-1].Name == proofHeader
}

// parseFiring returns the schedule that a message carries, and the time at which it was due. The schedule is nil
// unless the headers are exactly those of a firing.
func parseFiring(e Entry, isEncrypted bool) (*v1.StateEntry, uint64) {
	last := len(e.Message.Headers) - 1
	shown := e.Message.Headers[:last]
	content := &v1.StateContent{}
	proof, err := base64.StdEncoding.DecodeString(e.Message.Headers[last].Value)
	if err != nil || proto.Unmarshal(proof, content) != nil || content.Terms == nil || e.IsEphemeral {
		return nil, 0
	}
	content.Body = e.Message.Body
	if isEncrypted {
		content.Body = parseSealed(e.Message.Body).GetCiphertext()
	}

	own := content.Terms.Headers
	if len(shown) < len(own)+2 {
		return nil, 0
	}
	// A number that is malformed is spelled differently below.
	added := shown[len(own):]
	dueMs, _ := strconv.ParseUint(added[1].Value, 10, 64)
	expected := append(slices.Clip(own),
		&v1.Header{Name: scheduleHeader, Value: added[0].Value},
		&v1.Header{Name: dueHeader, Value: strconv.FormatUint(dueMs, 10)})
	if len(added) > 2 {
		missed, _ := strconv.ParseUint(added[2].Value, 10, 64)
		expected = append(expected, &v1.Header{Name: missedHeader, Value: strconv.FormatUint(max(missed, 1), 10)})
	}
	if hashHeaders(shown) != hashHeaders(expected) {
		return nil, 0
	}

	return &v1.StateEntry{
		Kind:     v1.StateKind_STATE_KIND_SCHEDULE,
		Name:     added[0].Value,
		User:     e.Message.User,
		DeviceId: e.Message.DeviceId,
		Content:  content,
	}, dueMs
}

// occurrenceMs returns the time that tells an occurrence from the others, and whether the schedule was to fire at
// dueMs.
func occurrenceMs(terms *v1.StateTerms, dueMs uint64) (uint64, bool) {
	times := terms.Timetable
	if timetable.Check(times) != nil || dueMs == 0 {
		return 0, false
	}
	switch once := times.Times.(type) {
	case *v1.Timetable_AfterMs:
		// A delay runs on log time, which the reader does not know.
		return min(terms.SignedMs, timetable.TimeMsMax) + once.AfterMs, true
	case *v1.Timetable_AtMs:
		return once.AtMs, max(once.AtMs, 1) == dueMs
	}
	// A schedule that is put again keeps the one occurrence that was already due.
	next := timetable.NextAfter(times, dueMs)
	isLateEnough := next == 0 || next+skewMs > terms.SignedMs
	return dueMs, isLateEnough && timetable.NextAfter(times, dueMs-1) == dueMs
}

// openFiring verifies the message of a schedule. The nodes can neither encrypt nor sign, so it carries the schedule as
// its author signed it, and the reader checks that the nodes have fired it at one of its times, and only once.
func (r *Reader) openFiring(ctx context.Context, room *readRoom, e Entry, opened *Opened) (Refusal, error) {
	schedule, dueMs := parseFiring(e, room.protection != Signed)
	if schedule == nil {
		return Forged, nil
	}
	room.pass(e.Sequence)
	author, refusal, err := r.keyrings.openEntry(ctx, e.Room, schedule)
	if refusal == KeyPending {
		opened.Unreadable = r.refuse(e, KeyPending)
		opened.Unreadable.Remedy = "unless the schedule ended before your membership began, " + shareRemedy(e.Subject)
	}
	if refusal != "" || err != nil {
		return refusal, err
	}
	r.ahead.signatures++
	refusal, err = r.withRoster(ctx, room, e, func(current *roster) Refusal {
		height := current.heightAt(e.Sequence)
		mayPublish := current.standingAfter(e.Message.User, height).mayPublishWith(author.fingerprint)
		if !mayPublish || current.hasEndedDevice(e.Message.DeviceId, height) {
			return GhostSender
		}
		return ""
	})
	if refusal != "" || err != nil {
		return refusal, err
	}

	timeMs, isScheduled := occurrenceMs(schedule.Content.Terms, dueMs)
	sum := signed.Sum(schedule.Content.Signature)
	switch {
	case !isScheduled:
		return Forged, nil
	case timeMs > nowMs()+skewMs:
		// The reader's clock may be the wrong one, so an early message is to be tried again.
		opened.Unreadable = KeyPending.because(describe(e), "its schedule is not due yet by this machine's clock")
		opened.Unreadable.Remedy = "check the clock of this machine; if it is right, tell the cluster's admins"
		return KeyPending, nil
	}

	// A restore that has lost a firing makes it fire again, and the roster tells of that restore.
	fired := occurrence{[16]byte(sum[:]), timeMs}
	var place firedAt
	refusal, err = r.withRoster(ctx, room, e, func(current *roster) Refusal {
		place = firedAt{history.Dated(current.history, e.TimeMs), e.Sequence}
		if r.firings.isReplay(fired, place) {
			return Replay
		}
		return ""
	})
	if refusal == Replay {
		// A rollback of all disks does the same, and only the position of the first firing tells of it.
		var isLost bool
		if isLost, err = r.isLost(ctx, e.Room, r.firings.places[fired]); isLost {
			r.firings.places[fired] = place
		}
		if isLost || err != nil {
			refusal = ""
		}
	}
	if refusal != "" || err != nil {
		return refusal, err
	}
	added := e.Message.Headers[len(schedule.Content.Terms.Headers) : len(e.Message.Headers)-1]
	opened.Envelope = author.Envelope
	opened.Headers = slices.Concat(author.Headers, added)
	opened.Seed = author.seed
	return "", nil
}
