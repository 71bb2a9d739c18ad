// Package publish numbers, batches and resends the messages of one room, by the rules at the top of message.proto.
package publish

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/signed"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

// A publisher takes no further message while this much is unanswered.
const (
	pendingMax      = 4096
	pendingBytesMax = 8 << 20
	// Each message that bypasses the stream is a call of its own. This many keep the nodes' fsyncs busy.
	bypassingMax = 256
)

// Message is a message on its way to a room. Its result is set before Answered.
type Message struct {
	Headers []*v1.Header
	Body    []byte
	ID      *v1.MessageId
	TTL     time.Duration
	ReplyTo *v1.Position
	// IsPart marks a part of a file, which is encrypted with the file's key already.
	IsPart bool
	// Upload is set for the parts and the message of a file whose upload the nodes track.
	Upload *v1.Upload
	// Traceparent names the span that the nodes continue, or is empty.
	Traceparent string
	// DefersAck lets the node of an ephemeral room acknowledge the message late. Later messages do not wait for that.
	DefersAck bool
	// Owner, if set, learns of the result before Answered is set.
	Owner interface{ NoteResult() }

	Answered    Signal
	Err         error
	Sequence    uint64
	TimeMs      uint64
	IsDuplicate bool

	size int
	// In an encrypted room, the message has a position in a run, and nodes get its id as hiddenID.
	run      *e2e.SealedRun
	hiddenID *v1.MessageId
	position uint32
	seals    uint8
	// isInDoubt is set once an attempt has ended without an answer.
	isInDoubt bool
}

// Publisher stores messages in the order in which they are enqueued. Its goroutine runs only while it has work.
type Publisher struct {
	group *Group
	conn  *transport.Conn
	wake  chan struct{}
	// sender belongs to the goroutine, and to the holder of the lock while none runs.
	sender sender
	// preferred is the id of the node at which publishing is fastest, or 0.
	preferred atomic.Uint64
	// isDismissed makes the publisher rest and leave its group as soon as it has no work.
	isDismissed atomic.Bool

	mu         sync.Mutex
	queue      []*Message
	queueBytes int
	// The sender is woken once the queue has what it wants, and then not again until it has taken the queue.
	wanted       demand
	isWoken      bool
	pending      int
	pendingBytes int
	// bypassing counts the pending messages that do not travel on the stream.
	bypassing int
	// progress is closed when a message is answered. It is nil while nobody waits for that.
	progress  chan struct{}
	isRunning bool
	isClosed  bool
	producer  []byte
	// isOpened is true if the nodes may remember the producer.
	isOpened      bool
	keepsProducer bool
	// idle calls expire. It is nil until the goroutine has ended for the first time.
	idle *time.Timer
}

// New returns a publisher for a room whose protection was verified. Nothing is sent yet.
func (g *Group) New(keys *e2e.Keys, room *v1.Room, protection e2e.Protection) *Publisher {
	p := &Publisher{group: g, conn: g.conn, wake: make(chan struct{}, 1), producer: signed.Random(producerBytes)}
	p.sender = sender{Publisher: p, keys: keys, room: room, number: 1}
	p.preferred.Store(room.Leader)
	p.sender.isEncrypted = protection == e2e.Keyrings
	if protection == e2e.Signed {
		p.sender.signer = keys.NewSigner(string(room.RoomId))
	}
	return p
}

// Producer returns the id under which the next messages are published.
func (p *Publisher) Producer() []byte {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.producer
}

// Prefer makes the publisher use the node with this id while that works. It changes over once no message is in flight.
func (p *Publisher) Prefer(node uint64) { p.preferred.Store(node) }

// KeepProducer keeps an idle publisher from releasing its producer. Its owner must call [Publisher.Close].
func (p *Publisher) KeepProducer() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.keepsProducer = true
}

// Hold counts one more message as unanswered, until release is called.
func (p *Publisher) Hold() (release func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.pending++
	return func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.countAnswers(1, 0)
	}
}

// Closed returns the error of a call after the bus was closed.
func Closed() *fault.Error {
	return fault.Advise(fault.New(fault.Invalid, "the bus is closed"), "call Connect again")
}

// await waits for the next answer. The caller holds the lock.
func (p *Publisher) await(ctx context.Context) {
	if p.progress == nil {
		p.progress = make(chan struct{})
	}
	progress := p.progress
	p.mu.Unlock()
	defer p.mu.Lock()
	select {
	case <-progress:
	case <-ctx.Done():
	}
}

// Enqueue takes a message, and waits only while too many are unanswered. After an error it was not taken.
func (p *Publisher) Enqueue(ctx context.Context, m *Message) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err := p.admit(ctx, m, false); err != nil {
		return err
	}
	p.queue = append(p.queue, m)
	p.queueBytes += m.size
	p.wakeIfWanted()
	return nil
}

// Bypass is like Enqueue for a message that send delivers in a call of its own, so that it keeps no order.
func (p *Publisher) Bypass(ctx context.Context, m *Message, send func(context.Context) error) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err := p.admit(ctx, m, true); err != nil {
		return err
	}
	p.bypassing++
	go func() {
		err := send(p.conn.Life())
		m.isInDoubt = err != nil && fault.Of(err).Retry == fault.SameID
		p.mu.Lock()
		p.bypassing--
		p.mu.Unlock()
		p.finish(err, m)
	}()
	return nil
}

// admit waits until the publisher has space for a message, and counts it as unanswered. The caller holds the lock.
func (p *Publisher) admit(ctx context.Context, m *Message, bypasses bool) error {
	m.size = len(m.Body) + len(m.ID.GetText())
	for _, header := range m.Headers {
		m.size += len(header.Name) + len(header.Value)
	}

	isFull := func() bool {
		return p.pending >= pendingMax || p.pendingBytes >= pendingBytesMax || bypasses && p.bypassing >= bypassingMax
	}
	for ctx.Err() == nil && !p.isClosed && isFull() {
		p.await(ctx)
	}
	if p.isClosed {
		return Closed()
	}
	if ctx.Err() != nil {
		return fault.Ended(ctx)
	}
	if !p.isRunning && !p.group.join(p) {
		return Closed()
	}

	p.pending++
	p.pendingBytes += m.size
	if !p.isRunning {
		p.isRunning = true
		go p.sender.run()
	}
	return nil
}

// wakeIfWanted wakes the sender if the queue meets its demand. The caller holds the lock.
func (p *Publisher) wakeIfWanted() {
	if !p.isWoken && p.wanted.isMetBy(p.queue, p.queueBytes) {
		p.isWoken = true
		p.wakeSender()
	}
}

// want lets the sender sleep until the queue meets a demand, or until it takes the queue for another reason.
func (p *Publisher) want(more demand) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.wanted = more
}

func (p *Publisher) wakeSender() {
	select {
	case p.wake <- struct{}{}:
	default:
	}
}

// Dismiss is for a publisher that expects no more messages. It gives up its stream and its producer once it has no work.
func (p *Publisher) Dismiss() {
	p.isDismissed.Store(true)
	p.wakeSender()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.idle != nil && !p.isClosed {
		p.idle.Reset(0)
	}
}

// Close takes no further messages, and releases the producer unless messages are still unanswered.
func (p *Publisher) Close(ctx context.Context) {
	p.refuse()
	p.Dismiss()
	p.mu.Lock()
	producer := p.producer
	mustRelease := p.isOpened && p.pending == 0
	p.mu.Unlock()

	if mustRelease {
		p.group.release(ctx, p.sender.room, producer)
	}
	p.group.leave(p)
}

// expire releases the producer of an idle publisher. The next message opens another one.
func (p *Publisher) expire() {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.isRunning || p.isClosed:
		return
	case p.pending > 0:
		p.idle.Reset(idleTimeout)
		return
	case p.isOpened:
		go p.group.release(p.conn.Life(), p.sender.room, p.producer)
		p.sender.replaceProducer()
		// Encrypted messages state the sequence of an earlier one, and a new producer would not notice its loss.
		p.sender.writer = nil
		p.sender.namer = nil
	}
	p.group.leave(p)
}

// refuse makes the publisher take no further messages.
func (p *Publisher) refuse() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isClosed = true
	if p.idle != nil {
		p.idle.Stop()
	}
}

// drain waits until all messages are answered or the context ends, and returns the number of unanswered ones.
func (p *Publisher) drain(ctx context.Context) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	for p.pending > 0 && ctx.Err() == nil {
		p.await(ctx)
	}
	return p.pending
}

// Doubt returns the error of a message that may have arrived, with a remedy that does not publish it twice.
func (p *Publisher) Doubt(m *Message, err error) *fault.Error {
	var remedy string
	switch {
	case m.ID != nil:
		remedy = "publish it again only with the same ID"
	case p.sender.room.Policy.Persist:
		remedy = "it may be stored, so read the room before you publish it again; an ID makes a repeat safe"
	default:
		remedy = "subscribers may have received it, so publish it again only if they tolerate a repeat"
	}

	e := fault.Uncertain(err)
	if !p.sender.room.Policy.Persist {
		fault.WithoutID(e)
	}
	if e.Code != fault.OutcomeUnknown && e.Code != fault.Cancelled {
		remedy = e.Remedy + "; but " + remedy
	}
	return fault.AdviseInDoubt(e, remedy)
}

// finish gives messages the same result.
func (p *Publisher) finish(err error, messages ...*Message) {
	bytes := 0
	for _, m := range messages {
		m.Err = err
		if err != nil && m.isInDoubt {
			m.Err = p.Doubt(m, err)
		}
		if m.Owner != nil {
			m.Owner.NoteResult()
		}
		m.Body = nil
		m.run = nil
		bytes += m.size
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	for _, m := range messages {
		m.Answered.Set()
	}
	p.countAnswers(len(messages), bytes)
}

// countAnswers records that messages of a total size are answered. The caller holds the lock.
func (p *Publisher) countAnswers(count, bytes int) {
	p.pending -= count
	p.pendingBytes -= bytes
	if p.progress != nil {
		close(p.progress)
		p.progress = nil
	}
}

// take appends the queued messages to others, and empties the queue.
func (p *Publisher) take(others []*Message) []*Message {
	p.mu.Lock()
	defer p.mu.Unlock()
	others = append(others, p.queue...)
	clear(p.queue)
	p.queue = p.queue[:0]
	p.queueBytes = 0
	p.wanted = demand{}
	p.isWoken = false
	return others
}

// rest lets the goroutine end, unless a message has arrived.
func (p *Publisher) rest() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isRunning = len(p.queue) > 0
	if p.isRunning || p.isClosed || p.keepsProducer {
		return !p.isRunning
	}

	// The goroutine has waited for part of the idle time already.
	left := p.group.IdleMax - idleTimeout
	if p.isDismissed.Load() {
		left = 0
	}
	if p.idle == nil {
		p.idle = time.AfterFunc(left, p.expire)
	} else {
		p.idle.Reset(left)
	}
	return true
}
