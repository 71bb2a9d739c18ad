package unibus

import (
	"context"
	"errors"
	"time"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	valueBytesMax = 64 << 10
	writerIDBytes = 8
	// A write is repeated for at most half of the time for which the nodes remember its answer.
	repeatMax = 150 * time.Second
	// Readers tolerate this difference between the signing of a schedule and its start.
	scheduleSkew = 5 * time.Minute
)

// WriteOption is an option of [State.Put], [State.Delete], [State.Schedule] and [State.Unschedule].
type WriteOption func(*writeOptions)

type writeOptions struct {
	ifRevision *uint64
	fence      *v1.Fence
	ttl        *time.Duration
	keepExpiry bool
	headers    []*v1.Header
}

// IfRevision writes only if the entry has this revision, or is absent if it is 0. Otherwise the error is
// [ErrConditionFailed], with the current revision in its field Revision.
func IfRevision(revision uint64) WriteOption {
	return func(o *writeOptions) { o.ifRevision = &revision }
}

// IfAbsent writes only if the entry is absent.
func IfAbsent() WriteOption { return IfRevision(0) }

// IfHeld writes only while a lock of the same room is held with the fence's token. Otherwise the error is
// [ErrLockLost].
func IfHeld(fence Fence) WriteOption {
	return func(o *writeOptions) { o.fence = &v1.Fence{Lock: fence.Lock, Token: fence.Token} }
}

// ExpireAfter removes a key after this time. A later put replaces the expiry with its own or with none, unless it has
// [KeepExpiry].
func ExpireAfter(ttl time.Duration) WriteOption { return func(o *writeOptions) { o.ttl = &ttl } }

// KeepExpiry changes only the value of a key, which expires at the same time as before, or stays permanent. If the key
// is absent, the error is [ErrConditionFailed], so that a key which has just expired does not come back for ever.
func KeepExpiry() WriteOption { return func(o *writeOptions) { o.keepExpiry = true } }

// Written is the result of a write.
type Written struct {
	// Revision belongs to the change. It is 0 if there was nothing to delete.
	Revision uint64
	// Due is the time at which the key expires, or the schedule fires first. It is zero if there is none.
	Due time.Time
}

// Put sets the value of a key, of up to 64 KiB. The SDK repeats a write at other nodes, and it is applied at most
// once. A write whose context ends may still be applied.
func (s *State) Put(ctx context.Context, key string, value []byte, options ...WriteOption) (Written, error) {
	return s.commit(ctx, write{writeOptions: apply(writeOptions{}, options), kind: keyKind, name: key, body: value})
}

// Delete deletes a key. An absent key is no error.
func (s *State) Delete(ctx context.Context, key string, options ...WriteOption) (Written, error) {
	return s.remove(ctx, keyKind, key, options...)
}

func (s *State) remove(ctx context.Context, kind v1.StateKind, name string, options ...WriteOption) (Written, error) {
	return s.commit(ctx, write{writeOptions: apply(writeOptions{}, options), kind: kind, name: name, isRemoval: true})
}

// write is a change of one entry, with its conditions.
type write struct {
	writeOptions
	kind      v1.StateKind
	name      string
	body      []byte
	times     *v1.Timetable
	isRemoval bool
	// id is set for a delayed message that the room takes only once.
	id *v1.MessageId
	// messageID is the id that the readers of a delayed message get.
	messageID string
	// verifiedTTLMs is the time to live that a put with keepExpiry signs. If it is 0, the nodes state that time.
	verifiedTTLMs uint64
}

// check refuses what cannot be encoded or is too large to send. The nodes check the rest.
func (w write) check() error {
	err := checkEntryName(w.kind, w.name)
	if err == nil && w.fence != nil {
		err = checkEntryName(lockKind, w.fence.Lock)
	}
	if err != nil {
		return err
	}

	switch what := entryName(w.kind, w.name); {
	case len(w.body) > valueBytesMax:
		err := fault.New(fault.Invalid, "%s: its %d bytes exceed the limit of 64 KiB", what, len(w.body))
		return fault.Advise(err, "store large data with PutFile, and its sequence here")
	case w.isRemoval && (w.ttl != nil || len(w.headers) > 0):
		return fault.New(fault.Invalid, "%s: a removal takes neither a time to live nor headers", what)
	case w.ttl != nil && w.keepExpiry:
		err := fault.New(fault.Invalid, "%s: a put cannot both keep the expiry and set a time to live", what)
		return fault.Advise(err, "leave one out")
	case w.ttl != nil && *w.ttl <= 0:
		return fault.New(fault.Invalid, "%s: its time to live is %v, expected a positive one", what, *w.ttl)
	default:
		return e2e.CheckHeaders(what, w.headers)
	}
}

// millis rounds a time up to whole milliseconds. A negative one counts as 0.
func millis(d time.Duration) uint64 {
	return (uint64(max(d, 0)) + uint64(time.Millisecond) - 1) / uint64(time.Millisecond)
}

// commit makes a write, and turns an outcome that has changed nothing into an error.
func (s *State) commit(ctx context.Context, w write) (Written, error) {
	answer, err := s.decide(ctx, &w)
	if err != nil {
		return Written{}, err
	}
	switch answer.Outcome {
	case v1.WriteOutcome_WRITE_OUTCOME_DONE:
		if !w.isRemoval && answer.PreviousTtlMs > 0 && answer.DueMs == 0 {
			fault.Warn("EXPIRY_REMOVED", "a key no longer expires, because its put has no time to live; if it should "+
				"expire, put it again with ExpireAfter; to change only a value, use KeepExpiry",
				"room", s.room.Subject(), "key", w.name)
		}
		return Written{answer.Revision, dueTime(answer.DueMs)}, nil
	case v1.WriteOutcome_WRITE_OUTCOME_LOCK_LOST:
		return Written{}, lockLost(w.fence.GetLock())
	case v1.WriteOutcome_WRITE_OUTCOME_CONDITION_FAILED:
		return Written{}, conditionFailed(entryName(w.kind, w.name), answer.Revision)
	}
	return Written{}, unexpected(answer)
}

func conditionFailed(what string, revision uint64) error {
	if revision == 0 {
		err := fault.New(fault.ConditionFailed, "%s was not changed, because it does not exist", what)
		return fault.Advise(err, "create it with a plain put")
	}
	err := fault.New(fault.ConditionFailed, "%s was not changed, because it has revision %d", what, revision)
	err.Revision = revision
	return err
}

func unexpected(answer *v1.WriteStateResponse) error {
	return fault.New(fault.VersionSkew, "the node answered a write with the unexpected outcome %v", answer.Outcome)
}

// scheduleStartMs returns the time from which a schedule counts. No occurrence from before it fires, even if the nodes'
// agreed time is behind.
func (s *State) scheduleStartMs(ctx context.Context, w write) (uint64, error) {
	now := time.Now()
	nowMs := uint64(now.UnixMilli())
	if s.seals == nil {
		// Nothing is signed in this room, and the nodes' time keeps a clock that is ahead from holding the schedule back.
		return min(nowMs, s.conn.NowMs()), nil
	}

	// Readers refuse a firing that is early by the signed time, so a node must not be able to move that time back.
	aheadOf := func(nodesMs uint64) time.Duration { return now.Sub(time.UnixMilli(int64(min(nodesMs, nowMs)))) }
	_, isAtFixedTime := w.times.GetTimes().(*v1.Timetable_AtMs)
	if w.isRemoval || isAtFixedTime || aheadOf(s.conn.NowMs()) <= scheduleSkew {
		return nowMs, nil
	}

	// The time of the last sign-in is outdated if this machine was suspended since.
	challenge, err := v1.NewAuthServiceClient(s.conn).Challenge(ctx, &v1.ChallengeRequest{})
	if err != nil {
		return 0, fault.Harmless(err)
	}
	if ahead := aheadOf(challenge.NowMs); ahead > scheduleSkew {
		const problem = "schedule %q: this machine's clock is %s ahead of the nodes' clocks, expected at most %s, " +
			"because the schedule would be late by that time; nothing was written"
		err := fault.New(fault.Invalid, problem, w.name, ahead.Round(time.Second), scheduleSkew)
		return 0, fault.Advise(err, "correct the clock that is wrong, which `date -u` shows here and on the nodes")
	}
	return nowMs, nil
}

// decide sends a write until the nodes have decided it. A delayed message with an id gets its keyed name here.
func (s *State) decide(ctx context.Context, w *write) (*v1.WriteStateResponse, error) {
	if err := w.check(); err != nil {
		return nil, err
	}
	terms := &v1.StateTerms{TtlMs: w.verifiedTTLMs, Timetable: w.times, Headers: w.headers}
	if s.room.protection != e2e.Signed {
		terms.Id = w.messageID
	}
	if w.ttl != nil {
		terms.TtlMs = millis(*w.ttl)
	}
	if w.kind == scheduleKind {
		var err error
		if terms.SignedMs, err = s.scheduleStartMs(ctx, *w); err != nil {
			return nil, err
		}
	}
	switch {
	case w.isRemoval:
		return s.send(ctx, *w, nil)
	case !s.isSealed(w.kind, w.body):
		return s.send(ctx, *w, &v1.StateContent{Terms: terms, Body: w.body})
	case w.kind == keyKind:
		terms.Basis = s.notePosition(0)
	}
	return s.sendSealed(ctx, w, terms)
}

// sendSealed seals the content again whenever the room's members or the key have changed meanwhile.
func (s *State) sendSealed(ctx context.Context, w *write, terms *v1.StateTerms) (*v1.WriteStateResponse, error) {
	for begun := time.Now(); time.Since(begun) < s.conn.Patience; {
		attempt, namer, err := s.hideID(ctx, *w)
		if err != nil {
			return nil, fault.Harmless(err)
		}
		w.name = attempt.name

		var answer *v1.WriteStateResponse
		sealed, err := s.seals.Seal(ctx, w.kind, w.name, terms, w.body, namer)
		if err == nil {
			answer, err = s.send(ctx, attempt, sealed.Content)
		} else {
			err = fault.Harmless(err)
		}
		switch {
		case errors.Is(err, fault.EpochStale):
			// Only the log gives this refusal, and remembers it, so an earlier attempt has not been applied either.
			namer.NoteRefusal()
			if err := s.seals.Renew(ctx, sealed); err != nil && !errors.Is(err, fault.EpochStale) {
				return nil, fault.Harmless(err)
			}
		case answer.GetOutcome() == v1.WriteOutcome_WRITE_OUTCOME_BASIS_STALE:
			terms.Basis = answer.Position
			if w.keepExpiry && w.verifiedTTLMs == 0 {
				terms.TtlMs = answer.PreviousTtlMs
			}
		case answer.GetOutcome() == v1.WriteOutcome_WRITE_OUTCOME_DONE && w.kind == keyKind:
			s.seals.Bases.Note(w.name, e2e.RankOf(sealed.Content), terms.TtlMs > 0)
			s.saveBases()
			return answer, nil
		default:
			return answer, err
		}
	}
	const problem = "%s was not written, because others changed it or the room's members during each attempt"
	return nil, fault.New(fault.Overloaded, problem, entryName(w.kind, w.name))
}

// hideID returns a write with the id and the name that the nodes get, and the namer for its headers. The namer is nil unless
// the write needs one.
func (s *State) hideID(ctx context.Context, w write) (write, *e2e.Namer, error) {
	if !s.room.Encrypted() || w.kind != scheduleKind || w.id == nil && !e2e.HasHidden(w.headers) {
		return w, nil, nil
	}
	namer, err := s.room.bus.keys.Namer(ctx, s.room.id)
	if err != nil || w.id == nil {
		return w, namer, err
	}

	text := w.id.Text
	w.name = namer.DelayedName(text)
	w.id = namer.HideID(w.id, e2e.ScheduleID)
	if len(w.id.ReadableHashes) > 0 {
		// A message from before the room's first envelope still waits under its unkeyed name.
		earlier := s.room.unkeyedDelayedName(text)
		if _, err := s.get(ctx, scheduleKind, earlier); err == nil {
			w.name = earlier
		} else if !errors.Is(err, ErrNotFound) {
			return w, nil, err
		}
	}
	return w, namer, nil
}

// stateWriter sends one write at a time, with rising numbers, so that the nodes recognise a repeated one.
type stateWriter struct {
	id     []byte
	number uint64
}

func (s *State) takeWriter() stateWriter {
	s.mu.Lock()
	defer s.mu.Unlock()
	last := len(s.idle) - 1
	if last < 0 {
		return stateWriter{signed.Random(writerIDBytes), 1}
	}
	writer := s.idle[last]
	s.idle = s.idle[:last]
	return writer
}

func (s *State) returnWriter(writer stateWriter) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.idle = append(s.idle, stateWriter{writer.id, writer.number + 1})
}

func (s *State) send(ctx context.Context, w write, content *v1.StateContent) (*v1.WriteStateResponse, error) {
	writer := s.takeWriter()
	defer s.returnWriter(writer)
	route := s.route()
	route.Patience = min(route.Patience, repeatMax)
	answer, err := s.service.WriteState(ctx, &v1.WriteStateRequest{
		RoomId:     []byte(s.room.id),
		Kind:       w.kind,
		Name:       w.name,
		Content:    content,
		IfRevision: w.ifRevision,
		Fence:      w.fence,
		KeepExpiry: w.keepExpiry,
		Id:         w.id,
		WriterId:   writer.id,
		Number:     writer.number,
	}, route)
	if err != nil {
		if failed := *fault.Of(err); failed.Retry == fault.SameID {
			return nil, fault.Advise(&failed, "the write may have been applied; read the entry before you repeat it")
		}
		return nil, err
	}
	s.leader.Store(answer.Leader)
	s.notePosition(answer.Position)
	return answer, nil
}
