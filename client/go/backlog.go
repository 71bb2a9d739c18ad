package unibus

import (
	"context"
	"errors"
	"iter"
	"slices"
	"time"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/names"
	v1 "unibus/v1"
)

// The nodes take this many results in one request.
const settlementsMax = 256

// The messages of dead letters are read in ranges of at most this length. A range ends before a larger gap between two
// of them, which would cost more than another call.
const (
	deadRangeMax = 256
	deadGapMax   = 8
)

// Backlog counts the jobs of a consumer that are not done.
type Backlog struct {
	// Undelivered jobs have been given to no worker yet.
	Undelivered uint64
	// Running jobs are with a worker.
	Running uint64
	// Waiting jobs will be delivered again.
	Waiting uint64
	// Dead jobs are dead letters.
	Dead uint64
	// SetAside jobs are from outside the membership, and cannot be decrypted.
	SetAside uint64
}

// Backlog counts the jobs in all rooms of the consumer. It creates nothing: the error is [ErrConsumerNotFound] if the
// filter selects stored rooms, and none has the consumer.
func (c *Consumer) Backlog(ctx context.Context) (Backlog, error) {
	var total Backlog
	for state, err := range c.states(ctx) {
		if err != nil {
			return Backlog{}, err
		}
		total.Undelivered += state.Undelivered
		total.Running += uint64(state.Unacked - min(state.Waiting, state.Unacked))
		total.Waiting += uint64(state.Waiting)
		total.Dead += uint64(state.Dead)
		total.SetAside += state.SetAside
	}
	return total, nil
}

// refOf names one of the consumer's rooms. A [Room] never stands for a successor with its subject.
func (c *Consumer) refOf(subject string) *v1.RoomRef {
	if c.room != nil {
		return names.ByID(c.room.id)
	}
	return names.BySubject(subject)
}

// states iterates over the state of the consumer in each of its rooms.
func (c *Consumer) states(ctx context.Context) iter.Seq2[*v1.Consumer, error] {
	return iterate(func(emit func(*v1.Consumer) error) error {
		if err := c.prepare(ctx); err != nil {
			return err
		}
		seen := map[string]bool{}
		list := func(room *v1.RoomRef) (hasMore bool, err error) {
			listed, err := c.service.ListConsumers(ctx, &v1.ListConsumersRequest{Room: room, Name: c.name})
			if err != nil {
				return false, fault.Harmless(err)
			}
			for _, state := range listed.Consumers {
				if names.Matches(c.filter, state.Subject) && err == nil {
					seen[state.Subject] = true
					err = emit(state)
				}
			}
			return listed.More, err
		}

		if names.IsSubject(c.filter) {
			if _, err := list(c.refOf(c.filter)); err != nil || len(seen) > 0 {
				return err
			}
			return fault.New(fault.ConsumerNotFound, "room %s has no consumer %s", c.filter, c.name)
		}

		// One call covers all rooms, unless more have the consumer than it lists.
		hasMore, err := list(nil)
		if err != nil || !hasMore && len(seen) > 0 {
			return err
		}
		rooms, err := c.bus.Rooms(ctx, c.filter)
		if err != nil {
			return err
		}
		rooms = slices.DeleteFunc(rooms, func(room RoomInfo) bool { return !room.Stored })
		for _, room := range rooms {
			if !hasMore || seen[room.Subject] {
				continue
			}
			_, err := list(names.BySubject(room.Subject))
			// The room may be gone, or be of a kind that has no consumers for this user.
			if err != nil && !fault.IsGone(err) && !errors.Is(err, fault.Forbidden) && !errors.Is(err, fault.Invalid) {
				return err
			}
		}
		if len(rooms) > 0 && len(seen) == 0 {
			const problem = "no room of %s has a consumer %s that this user may use"
			return fault.New(fault.ConsumerNotFound, problem, c.filter, c.name)
		}
		return nil
	})
}

// iterate makes an iterator of a function that emits items, and that returns the first error of emit or of its own.
func iterate[T any](produce func(emit func(T) error) error) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		err := produce(func(item T) error {
			if !yield(item, nil) {
				return errStopped
			}
			return nil
		})
		if err != nil && err != errStopped {
			var none T
			yield(none, err)
		}
	}
}

// DeadJob is a dead letter: a job that is no longer delivered.
type DeadJob struct {
	Subject    string
	Sequence   uint64
	Deliveries int
	// Reason comes from the last worker, which has failed at the time Failed. It is empty if the ack wait ran out. An
	// encrypted reason can be read only as long as its message can.
	Reason string
	Failed time.Time
	// Message is nil if the room no longer has it.
	Message *Message
}

// deadPage holds dead letters of one room, whose sequences belong to a history.
type deadPage struct {
	room    *v1.Room
	history uint64
	letters []*v1.DeadMessage
}

func (c *Consumer) eachDeadPage(ctx context.Context, visit func(deadPage) error) error {
	history, err := c.bus.history(ctx)
	if err != nil {
		return err
	}
	for state, err := range c.states(ctx) {
		if err != nil {
			return err
		}
		if state.Dead == 0 {
			continue
		}
		found, err := c.bus.lookUp(ctx, c.refOf(state.Subject))
		if err != nil {
			return fault.Harmless(err)
		}

		room := &v1.Room{RoomId: found.GetRoomId(), Subject: state.Subject, Policy: found.GetPolicy()}
		request := &v1.ListDeadRequest{Room: names.ByID(string(room.RoomId)), Name: c.name}
		for hasMore := true; hasMore; {
			page, err := c.service.ListDead(ctx, request)
			if err != nil {
				return fault.Harmless(err)
			}
			if err := visit(deadPage{room, history, page.Messages}); err != nil {
				return err
			}
			hasMore = page.NextSequence > request.FromSequence
			request.FromSequence = page.NextSequence
		}
	}
	return nil
}

// DeadLetters iterates over the dead letters with their messages, room by room and in order of their sequences.
// It loads no files; use [Message.Content] for them.
func (c *Consumer) DeadLetters(ctx context.Context) iter.Seq2[DeadJob, error] {
	return iterate(func(emit func(DeadJob) error) error {
		return c.eachDeadPage(ctx, func(page deadPage) error { return c.readDead(ctx, page, emit) })
	})
}

func (c *Consumer) readDead(ctx context.Context, page deadPage, emit func(DeadJob) error) error {
	reader := c.bus.keys.NewReader()
	batch := &v1.DeliveryBatch{RoomId: page.room.RoomId, Subject: page.room.Subject}
	var fetched []*v1.Delivery
	for i, letter := range page.letters {
		for len(fetched) > 0 && fetched[0].Sequence < letter.Sequence {
			fetched = fetched[1:]
		}
		var err error
		if len(fetched) == 0 {
			fetched, err = c.bus.fetchRange(ctx, string(batch.RoomId), letter.Sequence, rangeLength(page.letters[i:]))
		}
		if err != nil && !errors.Is(err, fault.OutOfRange) {
			return fault.Harmless(err)
		}

		job := DeadJob{batch.Subject, letter.Sequence, int(letter.Deliveries), letter.Reason, dueTime(letter.FailedMs), nil}
		var seed e2e.Seed
		if len(fetched) > 0 && fetched[0].Sequence == letter.Sequence && fetched[0].GetMessage() != nil {
			if job.Message, err = c.bus.receive(ctx, reader, batch, e2e.Delivered{Delivery: fetched[0]}, false); err != nil {
				return err
			}
			job.Message.setHistory(page.history)
			job.Message.Deliveries = job.Deliveries
			seed = job.Message.seed
		}
		if page.room.Policy.GetEncrypt() {
			job.Reason = seed.OpenReason(letter.Sequence, letter.Reason)
		}
		if err := emit(job); err != nil {
			return err
		}
	}
	return nil
}

// rangeLength returns the number of entries to read for the first dead letter and those that are near it.
func rangeLength(letters []*v1.DeadMessage) uint32 {
	first := letters[0].Sequence
	last := first
	for _, letter := range letters[1:] {
		if letter.Sequence-last > deadGapMax || letter.Sequence-first >= deadRangeMax {
			break
		}
		last = letter.Sequence
	}
	return uint32(last-first) + 1
}

// RetryDead has dead letters of a single room delivered again, each from its first delivery on, and returns their
// number. It skips the sequences that are no dead letters.
func (c *Consumer) RetryDead(ctx context.Context, sequences ...uint64) (int, error) {
	return c.settleSomeDead(ctx, v1.Settlement_OUTCOME_NAK, sequences)
}

// DropDead gives dead letters of a single room up for good, and returns their number. It skips other sequences.
func (c *Consumer) DropDead(ctx context.Context, sequences ...uint64) (int, error) {
	return c.settleSomeDead(ctx, v1.Settlement_OUTCOME_ACK, sequences)
}

// RetryAllDead is [Consumer.RetryDead] for every dead letter in all rooms of the consumer.
func (c *Consumer) RetryAllDead(ctx context.Context) (int, error) {
	return c.settleDead(ctx, v1.Settlement_OUTCOME_NAK, func(uint64) bool { return true })
}

// DropAllDead is [Consumer.DropDead] for every dead letter in all rooms of the consumer.
func (c *Consumer) DropAllDead(ctx context.Context) (int, error) {
	return c.settleDead(ctx, v1.Settlement_OUTCOME_ACK, func(uint64) bool { return true })
}

func (c *Consumer) settleSomeDead(ctx context.Context, result v1.Settlement_Outcome, sequences []uint64) (int, error) {
	if !names.IsSubject(c.filter) {
		err := fault.New(fault.Invalid, "dead letters of %.80q: found sequences, which need a single room", c.filter)
		return 0, fault.Advise(err, "name the consumer with the Subject of the dead letter")
	}
	chosen := map[uint64]bool{}
	for _, sequence := range sequences {
		chosen[sequence] = true
	}
	return c.settleDead(ctx, result, func(sequence uint64) bool { return chosen[sequence] })
}

func (c *Consumer) settleDead(
	ctx context.Context, result v1.Settlement_Outcome, isChosen func(uint64) bool,
) (count int, err error) {
	err = c.eachDeadPage(ctx, func(page deadPage) error {
		var settlements []*v1.Settlement
		for _, letter := range page.letters {
			if isChosen(letter.Sequence) {
				settlements = append(settlements, &v1.Settlement{FirstSequence: letter.Sequence, Outcome: result})
			}
		}
		request := &v1.AckRequest{Room: names.ByID(string(page.room.RoomId)), Name: c.name, History: &page.history}
		for request.Settlements = range slices.Chunk(settlements, settlementsMax) {
			if _, err := c.service.Ack(ctx, request); err != nil {
				return err
			}
			count += len(request.Settlements)
		}
		return nil
	})
	if err != nil && count > 0 {
		return count, fault.Uncertain(err)
	}
	return count, err
}
