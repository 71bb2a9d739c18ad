package unibus

import (
	"cmp"
	"context"
	"strings"
	"sync/atomic"
	"time"

	"unibus/internal/fault"
	"unibus/internal/names"
	v1 "unibus/v1"
)

// The limits that the nodes set for rates.
const (
	rateCountMax  = 1_000_000
	ratePeriodMin = time.Second
	ratePeriodMax = 24 * time.Hour
)

// A consumer has at most this many jobs with its workers.
const unackedMaxLimit = 1024

// Consumer is a durable work queue on one room or on all rooms of a filter. Any number of workers share it.
type Consumer struct {
	bus    *Bus
	room   *Room
	filter string
	name   string
	consumerOptions
	service v1.ConsumerServiceClient
	// idle keeps the keys and the parked rooms of one Fetch for the next.
	idle *atomic.Pointer[worker]
}

// ConsumerOption is a setting of a consumer. Apart from its start and order, it also changes a consumer that exists.
type ConsumerOption func(*consumerOptions)

type consumerOptions struct {
	ackWait       time.Duration
	retryPause    time.Duration
	deliveriesMax int
	unackedMax    int
	rate          *rate
	start         *v1.StartFrom
	keyHeader     string
	owner         string
}

type rate struct {
	count  int
	period time.Duration
}

// AckWait sets the time after which the job of a dead worker is delivered again. The default is 30 seconds.
func AckWait(wait time.Duration) ConsumerOption { return func(o *consumerOptions) { o.ackWait = wait } }

// RetryPause sets the pause before a failed job is delivered again, which doubles each time. The default is 1 second.
func RetryPause(pause time.Duration) ConsumerOption {
	return func(o *consumerOptions) { o.retryPause = pause }
}

// DeliveriesMax sets the number of deliveries after which a job becomes a dead letter. The default is 20.
func DeliveriesMax(count int) ConsumerOption {
	return func(o *consumerOptions) { o.deliveriesMax = count }
}

// UnackedMax sets the number of jobs that all workers together may hold in each room, at most 1,024. The default
// is 512. One worker or batch gets at most half of them.
func UnackedMax(count int) ConsumerOption { return func(o *consumerOptions) { o.unackedMax = count } }

// Rate limits the deliveries in each room to count per period, for all workers together. The count is at most 1,000,000,
// and the period is 1 second to 24 hours. Rate(0, 0) removes the limit.
func Rate(count int, period time.Duration) ConsumerOption {
	return func(o *consumerOptions) { o.rate = &rate{count, period} }
}

// StartLatest begins a new consumer after the newest message. The default is the earliest message.
func StartLatest() ConsumerOption { return func(o *consumerOptions) { o.start = latest } }

// StartAtSequence begins a new consumer of a single room at a sequence.
func StartAtSequence(sequence uint64) ConsumerOption {
	return func(o *consumerOptions) { o.start = &v1.StartFrom{From: &v1.StartFrom_Sequence{Sequence: sequence}} }
}

// OrderBy names the header with the ordering key of a new consumer. Jobs with the same key run one after another.
func OrderBy(header string) ConsumerOption { return func(o *consumerOptions) { o.keyHeader = header } }

// Owner chooses among several consumers of a room that have one name. The consumer is neither created nor changed, so
// settings are [ErrInvalid], and a start is ignored. The empty name has no effect.
func Owner(user string) ConsumerOption { return func(o *consumerOptions) { o.owner = user } }

// Consumer names a consumer of the room. Nothing is sent yet.
func (r *Room) Consumer(name string, options ...ConsumerOption) *Consumer {
	return r.bus.newConsumer(r, r.Subject(), name, options)
}

// Consumer names a consumer of all rooms that a filter selects, including rooms that the user joins later.
func (b *Bus) Consumer(filter, name string, options ...ConsumerOption) *Consumer {
	return b.newConsumer(nil, filter, name, options)
}

func (b *Bus) newConsumer(room *Room, filter, name string, options []ConsumerOption) *Consumer {
	c := &Consumer{bus: b, room: room, filter: filter, name: name, service: v1.NewConsumerServiceClient(b.conn)}
	c.consumerOptions = apply(consumerOptions{start: earliest}, options)
	c.idle = &atomic.Pointer[worker]{}
	if c.owner != "" && c.owner != b.User() {
		c.name = c.owner + "/" + name
	}
	return c
}

// parts splits a name of the form OWNER/NAME.
func (c *Consumer) parts() (owner, name string, isShared bool) {
	if owner, name, isShared := strings.Cut(c.name, "/"); isShared {
		return owner, name, true
	}
	return c.bus.User(), c.name, false
}

func (c *Consumer) check() error {
	owner, name, isShared := c.parts()
	if err := cmp.Or(checkFilter(c.filter), checkName("owner", owner), checkName("consumer", name)); err != nil {
		return err
	}
	// With a name of the form OWNER/NAME, these three are ignored.
	hasSettings := c.owner != "" && (c.ackWait != 0 || c.retryPause != 0 || c.deliveriesMax != 0)
	switch {
	case c.ackWait < 0 || c.retryPause < 0 || c.deliveriesMax < 0:
		return fault.New(fault.Invalid, "consumer %s: found a negative setting, expected positive ones", c.name)
	case c.unackedMax < 0 || c.unackedMax > unackedMaxLimit:
		return fault.New(fault.Invalid, "consumer %s: UnackedMax is %d, expected 1 to 1,024", c.name, c.unackedMax)
	case isShared && (hasSettings || c.unackedMax != 0 || c.rate != nil || c.keyHeader != ""):
		err := fault.New(fault.Invalid, "consumer %s: found a setting together with an owner", c.name)
		return fault.Advise(err, "leave out the owner, or the setting")
	case c.start != earliest && c.start != latest && !names.IsSubject(c.filter):
		const problem = "consumer %s: found StartAtSequence with the filter %s, expected a single room"
		return fault.New(fault.Invalid, problem, c.name, c.filter)
	}
	return nil
}

// prepare checks the consumer, and signs a lazy bus in.
func (c *Consumer) prepare(ctx context.Context) error {
	if err := c.check(); err != nil {
		return err
	}
	return c.bus.start(ctx, c.bus.conn.Patience)
}

// Ensure creates the consumer unless it exists, and applies its settings. [Consumer.Run] and [Consumer.Fetch] do so too.
func (c *Consumer) Ensure(ctx context.Context) error {
	_, err := c.create(ctx)
	return err
}

// create returns the consumer's verified room, or nil for a filter with a wildcard.
func (c *Consumer) create(ctx context.Context) (*Room, error) {
	if err := c.prepare(ctx); err != nil {
		return nil, err
	}
	limit, err := c.checkedRate()
	if err != nil {
		return nil, err
	}
	room := c.room
	if room == nil && names.IsSubject(c.filter) {
		if room, err = c.bus.Room(ctx, c.filter); err != nil {
			return nil, err
		}
	}

	settings := &v1.ConsumerSettings{
		AckWaitMs:     uint64(c.ackWait.Milliseconds()),
		RetryMs:       uint64(c.retryPause.Milliseconds()),
		DeliveriesMax: uint32(c.deliveriesMax),
		UnackedMax:    uint32(c.unackedMax),
	}
	switch _, _, isShared := c.parts(); {
	case isShared:
		// Only its owner can create the consumer of another user.
	case room != nil:
		_, err = c.service.PutConsumer(ctx, &v1.PutConsumerRequest{
			Room:       names.ByID(room.id),
			Name:       c.name,
			Settings:   settings,
			Start:      c.start,
			KeyHeader:  c.keyHeader,
			KeepsUnset: true,
			Rate:       limit,
		})
	default:
		_, err = v1.NewWorkServiceClient(c.bus.conn).ChangeFilter(ctx, &v1.ChangeFilterRequest{
			Filter:       c.filter,
			Name:         c.name,
			Kind:         v1.ChangeFilterRequest_KIND_PUT,
			Change:       &v1.ConsumerChange{Settings: settings, Rate: limit},
			KeyHeader:    c.keyHeader,
			FromEarliest: c.start == earliest,
		})
	}
	return room, err
}

// checkedRate returns the rate to send, if one was given.
func (c *Consumer) checkedRate() (*v1.Rate, error) {
	r := c.rate
	switch {
	case r == nil:
		return nil, nil
	case *r != rate{} && (r.count < 1 || r.count > rateCountMax || r.period < ratePeriodMin || r.period > ratePeriodMax):
		const problem = "consumer %s: the rate is %d per %v, expected 1 to %d per 1s to 24h, or Rate(0, 0) for none"
		return nil, fault.New(fault.Invalid, problem, c.name, r.count, r.period, rateCountMax)
	}
	return &v1.Rate{Count: uint32(r.count), PeriodMs: uint64(r.period.Milliseconds())}, nil
}
