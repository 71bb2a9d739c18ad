package unibus

import (
	"context"
	"encoding/hex"
	"errors"
	"io"
	"iter"
	"time"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/history"
	"unibus/internal/names"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

const heartbeatMs = 1000

// ReadOption is an option of [Room.Messages] and [Bus.Messages].
type ReadOption func(*readOptions)

type readOptions struct {
	start       *v1.StartFrom
	after       string
	untilEnd    bool
	entriesMax  uint32
	onReady     func()
	isUncounted bool
	selector    *v1.RequestSelector
	// onNode learns the id of each node that the subscription uses. With it, the subscription follows the advice to move.
	onNode func(id uint64)
}

// uncounted keeps the SDK's own reading out of [Stats].
func uncounted(o *readOptions) { o.isUncounted = true }

var (
	earliest = &v1.StartFrom{From: &v1.StartFrom_Earliest{Earliest: &v1.Earliest{}}}
	latest   = &v1.StartFrom{From: &v1.StartFrom_Latest{Latest: &v1.Latest{}}}
)

// Earliest starts at the oldest stored message. The default is to start after the newest one.
func Earliest() ReadOption { return func(o *readOptions) { o.start = earliest } }

// AfterPosition starts behind the message with a saved [Message.Position], in the subscription of that message's
// room. If a restore or a rollback has lost the message, the first item is a [CutError]. With the empty string, the
// other options set the start.
func AfterPosition(position string) ReadOption { return func(o *readOptions) { o.after = position } }

// FromSequence starts at a sequence. A restore gives sequences to other messages, so resume with [AfterPosition].
func FromSequence(sequence uint64) ReadOption {
	return func(o *readOptions) { o.start = &v1.StartFrom{From: &v1.StartFrom_Sequence{Sequence: sequence}} }
}

// FromTime starts at the first message that was stored at or after a time.
func FromTime(at time.Time) ReadOption {
	from := &v1.StartFrom_TimeMs{TimeMs: uint64(max(0, at.UnixMilli()))}
	return func(o *readOptions) { o.start = &v1.StartFrom{From: from} }
}

// UntilEnd ends the iteration after the stored messages, instead of waiting for new ones.
func UntilEnd() ReadOption { return func(o *readOptions) { o.untilEnd = true } }

// OnSubscribed calls a function once the subscription stands, before the first message.
func OnSubscribed(ready func()) ReadOption { return func(o *readOptions) { o.onReady = ready } }

// Messages iterates over the messages of all rooms that a filter selects, including rooms that the user joins later.
// It resumes at another node without a gap or a duplicate, and delivers the same messages there.
//
// A message that cannot be read is an item whose [Message.Body] fails. The iteration ends after an error, except
// after a [CutError].
func (b *Bus) Messages(ctx context.Context, filter string, options ...ReadOption) iter.Seq2[*Message, error] {
	return b.subscribe(ctx, filter, nil, options)
}

// Messages iterates over the room's messages, as [Bus.Messages] does.
func (r *Room) Messages(ctx context.Context, options ...ReadOption) iter.Seq2[*Message, error] {
	return r.bus.subscribe(ctx, r.Subject(), r, options)
}

func (b *Bus) subscribe(
	ctx context.Context, filter string, only *Room, options []ReadOption,
) iter.Seq2[*Message, error] {
	return func(yield func(*Message, error) bool) {
		s := &subscription{
			readOptions:  apply(readOptions{start: latest}, options),
			bus:          b,
			filter:       filter,
			only:         only,
			yield:        yield,
			next:         map[string]uint64{},
			lastTimeMs:   map[string]uint64{},
			subjects:     map[string]string{},
			restoredFrom: map[string][]*v1.Position{},
			interrupted:  map[string]bool{},
		}
		ctx, cancel := b.conn.Bind(ctx)
		defer cancel(nil)
		if err := s.run(ctx); err != nil && err != errStopped {
			yield(nil, err)
		}
	}
}

// errStopped means that the loop over the messages has ended.
var errStopped = errors.New("stopped")

type subscription struct {
	readOptions
	bus    *Bus
	filter string
	only   *Room
	reader *e2e.Reader
	yield  func(*Message, error) bool

	// next and subjects are indexed by room id. history is nil until a saved position or a node has set it.
	next        map[string]uint64
	subjects    map[string]string
	history     *uint64
	hasResponse bool
	isCaughtUp  bool
	seen        repeats
	// advisedNode is the node to which the subscription should move, or 0.
	advisedNode uint64

	// lastTimeMs has the time of the entry before each room's next sequence, by which a node notices a rollback of all
	// disks. 0 means that the time is unknown.
	lastTimeMs map[string]uint64
	// restoredFrom has the first sequence of each room that was read in each history other than 0.
	restoredFrom map[string][]*v1.Position
	// origin says when and how the subscription began, by which each node starts a room without a position at the same
	// entry.
	origin *v1.SubscriptionOrigin
	// interrupted has the rooms whose next entry may lie after their position, because the user was without the right
	// to read them.
	interrupted map[string]bool

	backoff transport.Backoff
	heardAt time.Time
}

func (s *subscription) run(ctx context.Context) error {
	if err := checkFilter(s.filter); err != nil {
		return err
	}
	if err := s.bus.awaitStart(ctx); err != nil {
		return err
	}
	s.reader = s.bus.keys.NewReader()
	room := s.only
	if room != nil {
		s.reader = room.newReader()
	} else if names.IsSubject(s.filter) {
		// A single room is verified, or refused, before its first message.
		var err error
		if room, err = s.bus.Room(ctx, s.filter); err != nil {
			return err
		}
	}
	if s.after != "" {
		if err := s.resume(room); err != nil {
			return err
		}
	}

	s.heardAt = time.Now()
	for {
		err := s.stream(ctx)
		switch {
		case err == nil || err == errStopped:
			return err
		case ctx.Err() != nil:
			return fault.Ended(ctx)
		case !s.backoff.Allows(err):
			return err
		case time.Since(s.heardAt) < s.bus.conn.Patience:
		case !s.hasResponse || s.untilEnd:
			return err
		default:
			s.bus.noteWaiting("a subscription", "filter", s.filter, "error", err)
			s.heardAt = time.Now()
		}
		if err := s.backoff.Pause(ctx, err); err != nil {
			return err
		}
	}
}

// resume continues behind the saved position. room is nil if the filter has a wildcard.
func (s *subscription) resume(room *Room) error {
	after, err := parsePosition(s.after)
	switch {
	case err != nil:
		return err
	case room == nil:
		err := fault.New(fault.Invalid, "subscribe to %s after a position: a position belongs to one room", s.filter)
		return fault.Advise(err, "subscribe to that room, or use a consumer for many rooms")
	case room.id != after.room:
		const problem = "subscribe to %s after a position: the position is of another room, which may have been " +
			"removed or lost in a restore"
		return fault.Advise(fault.New(fault.RoomClosed, problem, s.filter), "to read this room, start at Earliest")
	}

	// If a restore loses the room, its successor is read from the beginning.
	s.start = earliest
	s.history = &after.history
	s.next[room.id] = after.sequence + 1
	s.lastTimeMs[room.id] = history.TimeMs(after.history)
	s.subjects[room.id] = s.filter
	// A position does not say where its reader began.
	s.noteRead(room.id, 1)
	return nil
}

func (s *subscription) noteRead(room string, sequence uint64) {
	firsts := s.restoredFrom[room]
	if *s.history != 0 && (len(firsts) == 0 || firsts[len(firsts)-1].History != *s.history) {
		s.restoredFrom[room] = append(firsts, &v1.Position{RoomId: []byte(room), History: *s.history, Sequence: sequence})
	}
}

// request returns the request that continues the subscription at its current positions.
func (s *subscription) request() *v1.SubscribeRequest {
	request := &v1.SubscribeRequest{
		Filter:      s.filter,
		Start:       s.start,
		UntilEnd:    s.untilEnd,
		EntriesMax:  s.entriesMax,
		HeartbeatMs: heartbeatMs,
		History:     s.history,
		Selector:    s.selector,
		Origin:      s.origin,

		TakesRuns:            true,
		AcceptsInterruptions: !s.untilEnd,
	}
	// This is for a node that ignores the origin: a room without a position may have been created meanwhile.
	if s.isCaughtUp {
		request.Start = earliest
	}
	for room, next := range s.next {
		position := &v1.RoomPosition{RoomId: []byte(room), NextSequence: next, TimeMs: s.lastTimeMs[room]}
		request.Resume = append(request.Resume, position)
		request.RestoredFrom = append(request.RestoredFrom, s.restoredFrom[room]...)
		if s.interrupted[room] {
			request.InterruptedRoomIds = append(request.InterruptedRoomIds, position.RoomId)
		}
	}
	return request
}

// stream reads from one node, and from those to which it is advised to move, until one fails.
func (s *subscription) stream(ctx context.Context) error {
	s.seen.noteNodeChange()
	stream, err := s.bus.conn.Open(ctx, v1.MessageService_Subscribe_FullMethodName, 0)
	if err != nil {
		return err
	}
	from := &source{Stream: stream}
	defer func() { from.Close() }()
	from.Send(s.request())
	from.CloseSend()
	s.noteNode(from)

	for {
		got := from.receive()
		err := got.err
		switch {
		case err == io.EOF && s.untilEnd:
			s.ready()
			return nil
		case err == io.EOF:
			err = fault.New(fault.Draining, "subscribe to %s: the node has ended the stream", s.filter)
		}
		if err != nil {
			from.Note(err)
			return err
		}
		if err := s.accept(ctx, got.response); err != nil {
			return err
		}
		if s.advisedNode != 0 && s.onNode != nil && from.CanMoveTo(s.advisedNode) {
			if from, err = s.move(ctx, from, s.advisedNode); err != nil {
				return err
			}
		}
		s.advisedNode = 0
	}
}

func (s *subscription) ready() {
	if ready := s.onReady; ready != nil {
		s.onReady = nil
		ready()
	}
}

// accept handles a response. One without an item only reports progress.
func (s *subscription) accept(ctx context.Context, response *v1.SubscribeResponse) error {
	if response.Item == nil {
		return nil
	}
	if err := s.acceptItem(ctx, response); err != nil {
		return err
	}
	s.backoff = transport.Backoff{}
	s.heardAt = time.Now()
	return nil
}

func (s *subscription) acceptItem(ctx context.Context, response *v1.SubscribeResponse) error {
	s.hasResponse = true
	if restore := response.GetHeartbeat().GetRestore(); restore != nil {
		if err := s.acceptRestore(restore); err != nil {
			return err
		}
	}
	if s.history == nil {
		s.history = new(uint64)
	}

	switch item := response.Item.(type) {
	case *v1.SubscribeResponse_Batch:
		return s.acceptBatch(ctx, item.Batch, false)
	case *v1.SubscribeResponse_Ephemeral:
		return s.acceptBatch(ctx, item.Ephemeral, true)
	case *v1.SubscribeResponse_Heartbeat:
		s.advisedNode = item.Heartbeat.RequestNode
		for _, room := range item.Heartbeat.InterruptedRoomIds {
			s.interrupted[string(room)] = true
		}
		if opening := item.Heartbeat.Opening; opening != nil {
			s.origin = opening.Origin
			return s.acceptPositions(opening.Positions)
		}
	case *v1.SubscribeResponse_CaughtUp:
		if err := s.acceptPositions(item.CaughtUp.Positions); err != nil {
			return err
		}
		s.isCaughtUp = true
		s.ready()
	}
	return nil
}

// acceptPositions keeps the node's positions for the rooms that have none or are interrupted, because a later stream
// needs them. The positions of the other rooms are already known more exactly.
func (s *subscription) acceptPositions(positions []*v1.RoomPosition) error {
	for _, position := range positions {
		room := string(position.RoomId)
		if err := s.checkIsOnly(room); err != nil {
			return err
		}
		if next, isKnown := s.next[room]; !isKnown || s.interrupted[room] && next < position.NextSequence {
			s.next[room] = position.NextSequence
			delete(s.lastTimeMs, room)
		}
		delete(s.interrupted, room)
		if s.next[room] == position.NextSequence && position.TimeMs > 0 {
			s.lastTimeMs[room] = position.TimeMs
		}
	}
	return nil
}

func (s *subscription) checkIsOnly(room string) error {
	if s.only != nil && s.only.id != room {
		return fault.New(fault.RoomClosed, "room %s was removed, and another room has its subject", s.filter)
	}
	return nil
}

// acceptRestore moves positions back to where a restore or a rollback has cut their rooms, and tells the reader.
func (s *subscription) acceptRestore(restore *v1.Restore) error {
	known := s.history
	s.history = &restore.History
	// A rollback keeps the history, so only its cuts show it.
	if known == nil || history.IsSame(*known, restore.History) && len(restore.Cuts) == 0 {
		return nil
	}
	s.reader = s.bus.keys.NewReader()

	var cuts []*CutError
	for _, cut := range restore.Cuts {
		if room := string(cut.RoomId); cut.NextSequence < s.next[room] {
			s.next[room] = cut.NextSequence
			delete(s.lastTimeMs, room)
			cuts = append(cuts, &CutError{s.nameOf(room), cut.NextSequence})
		}
	}
	for _, id := range restore.MissingRoomIds {
		if subject, wasRead := s.subjects[string(id)]; wasRead {
			cuts = append(cuts, &CutError{subject, 0})
		}
		delete(s.next, string(id))
		delete(s.lastTimeMs, string(id))
	}
	for _, cut := range cuts {
		s.ready()
		if !s.yield(nil, cut) {
			return errStopped
		}
	}
	return nil
}

func (s *subscription) nameOf(room string) string {
	if subject, ok := s.subjects[room]; ok {
		return subject
	}
	if names.IsSubject(s.filter) {
		return s.filter
	}
	return hex.EncodeToString([]byte(room))
}

// checkBatch keeps a node from passing off the entries of another room.
func checkBatch(filter string, batch *v1.DeliveryBatch) error {
	if names.IsSubject(batch.Subject) && names.Matches(filter, batch.Subject) {
		return nil
	}
	return fault.New(fault.Corrupt, "read %s: a node has delivered messages of %.80q", filter, batch.Subject)
}

func (s *subscription) acceptBatch(ctx context.Context, batch *v1.DeliveryBatch, isEphemeral bool) error {
	room := string(batch.RoomId)
	filter, isKnown := s.subjects[room]
	if !isKnown {
		filter = s.filter
	}
	if err := checkBatch(filter, batch); err != nil {
		return err
	}
	if err := s.checkIsOnly(room); err != nil {
		return err
	}
	deliveries, err := e2e.Unpack(batch)
	if err != nil {
		return err
	}
	s.subjects[room] = batch.Subject
	s.ready()

	s.reader.ReadAhead(deliveries)
	defer s.reader.EndReadAhead()
	for _, delivery := range deliveries {
		next, hasPosition := s.next[room]
		switch {
		case ctx.Err() != nil:
			return fault.Ended(ctx)
		case isEphemeral && s.seen.isRepeat(nameOf(delivery.Delivery)):
			continue
		case isEphemeral || !hasPosition:
		case delivery.Sequence < next:
			continue
		case delivery.Sequence > next && !s.interrupted[room]:
			const problem = "read %s: a node has skipped entries: found sequence %d, expected %d"
			return fault.New(fault.Corrupt, problem, batch.Subject, delivery.Sequence, next)
		}

		m, err := s.open(ctx, batch, delivery, isEphemeral)
		if err != nil {
			return err
		}
		if isEphemeral {
			s.seen.add(nameOf(delivery.Delivery))
		} else {
			s.next[room] = delivery.Sequence + 1
			s.lastTimeMs[room] = delivery.TimeMs
			s.noteRead(room, delivery.Sequence)
			delete(s.interrupted, room)
		}
		if m == nil {
			continue
		}
		m.setHistory(*s.history)
		if !s.isUncounted {
			s.bus.counters.received.Add(1)
		}
		if !s.yield(m, nil) {
			return errStopped
		}
	}
	return nil
}

// open returns nil for an entry that is not a message.
func (s *subscription) open(
	ctx context.Context, batch *v1.DeliveryBatch, delivery e2e.Delivered, isEphemeral bool,
) (*Message, error) {
	switch entry := delivery.Entry.(type) {
	case *v1.Delivery_Message:
		return s.bus.receive(ctx, s.reader, batch, delivery, isEphemeral)
	case *v1.Delivery_Part:
		return nil, nil
	case *v1.Delivery_Roster:
		if s.selector.GetRequester() != nil {
			s.bus.rosterChanges.Add(1)
		}
		if err := s.reader.Note(ctx, string(batch.RoomId), delivery.Sequence, entry.Roster); !fault.IsGone(err) {
			return nil, err
		}
		return nil, nil
	}
	const problem = "read %s: entry %d is of an unknown kind"
	return nil, fault.New(fault.VersionSkew, problem, batch.Subject, delivery.Sequence)
}
