package unibus

import (
	"context"
	"errors"
	"slices"

	"unibus/internal/fault"
	v1 "unibus/v1"
)

// Resealed is the result of [State.Reseal].
type Resealed struct {
	// Keys and Schedules count the entries that were encrypted again.
	Keys      int
	Schedules int
	// SchedulesLeft names the schedules that stay encrypted for earlier readers, because they are another user's or
	// suspended. Putting them again would change the author of their messages, or resume them. A delayed message also
	// stays if the nodes' due time contradicts its signature.
	SchedulesLeft []string
	// Unreadable holds the keys and schedules that this device cannot read, and has left as they are.
	Unreadable []*Entry
}

// Reseal encrypts again, for the current members only, every key and each of this user's schedules that was encrypted
// for others. Values and times stay.
func (s *State) Reseal(ctx context.Context) (Resealed, error) {
	var result Resealed
	if !s.room.Encrypted() {
		return result, nil
	}
	if err := s.seals.ReadReaders(ctx); err != nil {
		return result, fault.Harmless(err)
	}
	keys, err := s.List(ctx, "")
	if err != nil {
		return result, err
	}
	schedules, err := s.Schedules(ctx, "")
	if err != nil {
		return result, err
	}

	for _, entry := range slices.Concat(keys.Entries, schedules.Entries) {
		if err := s.reseal(ctx, entry, &result); err != nil {
			return result, err
		}
	}
	return result, nil
}

func (s *State) reseal(ctx context.Context, entry *Entry, result *Resealed) error {
	if entry.unreadable != nil {
		result.Unreadable = append(result.Unreadable, entry)
		return nil
	}
	if isFresh, err := s.seals.IsFresh(ctx, entry.kind, entry.terms.KeyringId); isFresh || err != nil {
		return err
	}
	count := &result.Keys
	if entry.kind == scheduleKind {
		if entry.User != s.room.bus.User() || entry.Suspended != "" || !entry.isDueAsSigned() {
			result.SchedulesLeft = append(result.SchedulesLeft, entry.Name)
			return nil
		}
		count = &result.Schedules
	}

	_, err := s.commit(ctx, s.writeAgain(entry))
	if errors.Is(err, fault.ConditionFailed) {
		// The entry has ended meanwhile, or somebody else has written it for the current members.
		return nil
	} else if err == nil {
		*count++
	}
	return err
}

// isDueAsSigned reports whether the end of a delay, which only the nodes state, fits the time of its signature.
func (e *Entry) isDueAsSigned() bool {
	delay, isDelay := e.terms.Timetable.GetTimes().(*v1.Timetable_AfterMs)
	return !isDelay || e.Due.Sub(dueTime(e.terms.SignedMs+delay.AfterMs)).Abs() <= scheduleSkew
}

// writeAgain returns the write that replaces an entry by an equal one.
func (s *State) writeAgain(entry *Entry) write {
	w := write{kind: entry.kind, name: entry.Name, body: entry.content.Body, times: entry.terms.Timetable}
	w.ifRevision = &entry.Revision
	w.headers = entry.content.Headers
	w.messageID = entry.content.ID
	if _, isDelay := w.times.GetTimes().(*v1.Timetable_AfterMs); isDelay {
		// A delay would begin anew.
		w.times = At(entry.Due).times
	}
	if entry.kind != keyKind || entry.terms.TtlMs == 0 {
		return w
	}

	// A node cannot have a key signed for longer than its author chose.
	w.keepExpiry = true
	w.verifiedTTLMs = entry.terms.TtlMs
	return w
}
