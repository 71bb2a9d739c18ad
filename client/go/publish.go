package unibus

import (
	"bytes"
	"context"
	"slices"
	"time"
	"unicode/utf8"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/publish"
	v1 "unibus/v1"
)

// The limit of docs/reference/limits.md.
const bodyBytesMax = 1 << 20

// PublishOption is an option of a single message.
type PublishOption func(*publishOptions)

type publishOptions struct {
	headers     []*v1.Header
	id          *v1.MessageId
	keepsFirst  bool
	failsFast   bool
	ttl         time.Duration
	due         *When
	replyTo     *v1.Position
	upload      *v1.Upload
	traceparent string
	verdict     *Comparison
	// fileHash stands for the content of a file with an id.
	fileHash *contentHash
}

// protocolHeaders describe one particular message, and would make readers misread any other.
var protocolHeaders = []string{
	askHeader, offerHeader, requestHeader, replyHeader, partHeader, offsetHeader, failedHeader, undeliveredHeader,
	inviteHeader, directHeader, busyHeader, typeHeader, "unibus-signature", "unibus-schedule-proof", e2e.UnverifiedHeader,
}

func isNamed(name string) func(*v1.Header) bool {
	return func(header *v1.Header) bool { return header.Name == name }
}

// dropProtocolHeaders removes the headers of the protocol that a program has passed on, in place.
func dropProtocolHeaders(headers []*v1.Header) []*v1.Header {
	// Outside a request, unibus-to names the addressee of a chat message.
	isRequest := slices.ContainsFunc(headers, isNamed(requestHeader))
	return slices.DeleteFunc(headers, func(header *v1.Header) bool {
		return slices.Contains(protocolHeaders, header.Name) || e2e.IsRestoredHeader(header) ||
			isRequest && header.Name == toHeader
	})
}

// publishOptionsOf applies a program's options, and then the SDK's own.
func publishOptionsOf(options []PublishOption, own ...PublishOption) publishOptions {
	if len(options)+len(own) == 0 {
		// This spares most messages two allocations.
		return publishOptions{}
	}
	o := apply(publishOptions{}, options)
	o.headers = dropProtocolHeaders(o.headers)
	return apply(o, own)
}

// ID names a message, such as by an order number. A room stores only a user's first message with an id, so the
// message can be published again after [ErrOutcomeUnknown]. Other content under a known id fails with [ErrIDReused],
// unless it has [KeepFirst]. Readers get the id as [Message.ID]. In an encrypted room, the nodes get only a keyed hash.
func ID(id string) PublishOption { return func(o *publishOptions) { o.id = &v1.MessageId{Text: id} } }

// KeepFirst accepts that a repeat of an [ID] may differ from the first message, as a handler's result does if it holds a
// timestamp. The room keeps the first message, and the repeat is acknowledged as its duplicate.
func KeepFirst() PublishOption { return func(o *publishOptions) { o.keepsFirst = true } }

// WithHeader adds a header. In an encrypted room, the nodes get its name and at most a keyed hash of its value.
// The SDK leaves out the headers of its own protocols, so a program may pass on all that it has received.
func WithHeader(name, value string) PublishOption {
	return func(o *publishOptions) { o.headers = append(o.headers, &v1.Header{Name: name, Value: value}) }
}

// TTL sets the time after which no reader gets the message any more.
func TTL(ttl time.Duration) PublishOption { return func(o *publishOptions) { o.ttl = ttl } }

// Ack confirms that a message is on the disks of a majority of the nodes, or was sent to an ephemeral room.
type Ack struct {
	// Sequence is 0 in an ephemeral room, and for a delayed message.
	Sequence uint64
	Time     time.Time
	// Duplicate is true if the room already had a message with this [ID]. Sequence is then that message's.
	Duplicate bool
	// Schedule is the name under which a message with [Delay] or [DelayUntil] waits. [State.Unschedule] cancels it.
	Schedule string
	// Due is the time at which a delayed message is published, or the first one with its [ID].
	Due time.Time
}

// Pending is the answer to a message that is on its way. If the message fails and Wait is never called, [Bus.Close]
// reports the failure.
type Pending struct {
	message publish.Message
	room    *Room
	// endSpan is nil for the part of a file.
	endSpan func(sequence uint64, err error)
	// judgement is nil for a message without an id.
	judgement *judgement
	verdict   *Comparison
	// delayed is nil for a message without a delay.
	delayed *delayedMessage
	// The lock of unseen guards these.
	isSeen    bool
	isCounted bool
}

// Wait waits for the answer. If the context ends first, the message stays on its way and Wait can be called again.
func (p *Pending) Wait(ctx context.Context) (Ack, error) {
	p.room.bus.unseen.see(p)
	m := &p.message
	j := p.judgement
	if !awaitClosed(ctx, m.Answered.Done()) || j != nil && !awaitClosed(ctx, j.given.Done()) {
		return Ack{}, p.room.publisher.Doubt(m, fault.Ended(ctx))
	}

	ack := Ack{Sequence: m.Sequence, Time: time.UnixMilli(int64(m.TimeMs)), Duplicate: m.IsDuplicate}
	if p.delayed != nil {
		ack.Schedule = p.delayed.name
		ack.Due = p.delayed.due
	}
	err := m.Err
	var content Comparison
	if j != nil {
		ack.Sequence = j.sequence
		ack.Duplicate = j.isSkipped
		err = j.err
		content = j.content
	}
	if err != nil {
		return Ack{}, err
	}
	if p.verdict != nil {
		*p.verdict = content
	}
	return ack, nil
}

// Publish stores a message. Concurrent calls share requests. A message whose context ends may still be stored.
func (r *Room) Publish(ctx context.Context, body []byte, options ...PublishOption) (Ack, error) {
	pending, err := r.Enqueue(ctx, body, options...)
	if err != nil {
		return Ack{}, err
	}
	return pending.Wait(ctx)
}

// Enqueue publishes without waiting for the answer. Messages are stored in the order of the calls. It copies the body,
// and waits only while 4,096 messages or 8 MiB are unanswered.
func (r *Room) Enqueue(ctx context.Context, body []byte, options ...PublishOption) (*Pending, error) {
	o := publishOptionsOf(options)
	ctx, end := r.startSend(ctx, o)
	r.trace(ctx, &o)
	pending, err := r.submit(ctx, body, o, end)
	if err != nil {
		end(0, err)
		return nil, err
	}
	r.bus.counters.published.Add(1)
	return pending, nil
}

// send publishes the message of a file, whose span belongs to the caller.
func (r *Room) send(ctx context.Context, body []byte, o publishOptions) (Ack, error) {
	pending, err := r.submit(ctx, body, o, func(uint64, error) {})
	if err != nil {
		return Ack{}, err
	}
	return pending.Wait(ctx)
}

// submit checks and enqueues a message. Unless it fails, it calls endSpan later.
func (r *Room) submit(ctx context.Context, body []byte, o publishOptions, endSpan func(uint64, error)) (*Pending, error) {
	if err := r.check(body, o); err != nil {
		return nil, err
	}
	p := &Pending{room: r, verdict: o.verdict, endSpan: endSpan}
	m := &p.message
	m.Headers = o.headers
	m.Body = bytes.Clone(body)
	m.TTL = o.ttl
	m.ReplyTo = o.replyTo
	m.Traceparent = o.traceparent
	m.Upload = o.upload
	m.Owner = (*messageOwner)(p)

	if o.due != nil {
		return p, r.submitDelayed(ctx, p, o)
	}
	if o.id != nil {
		p.judgement = r.newJudgement(body, o, p)
		m.ID = p.judgement.id
	}
	if err := r.publisher.Enqueue(ctx, m); err != nil {
		return nil, err
	}
	return p, nil
}

// messageOwner keeps the method that a publisher calls out of the API of [Pending].
type messageOwner Pending

// NoteResult ends the publish, or begins the verdict on a message with an id.
func (o *messageOwner) NoteResult() {
	p := (*Pending)(o)
	switch m := &p.message; {
	case p.judgement == nil:
		p.end(m.Sequence, m.Err)
	case p.delayed != nil:
		p.room.judgeDelayed(p.judgement, p.delayed, m.Err)
	default:
		p.room.judgeAnswer(p.judgement, m)
	}
}

// end records the final result of a message.
func (p *Pending) end(sequence uint64, err error) {
	if err != nil {
		p.room.bus.unseen.fail(p, err)
	}
	p.endSpan(sequence, err)
}

// check refuses a message that the nodes would refuse together with the others in its request.
func (r *Room) check(body []byte, o publishOptions) error {
	invalid := func(problem string, values ...any) error {
		return fault.New(fault.Invalid, "publish to "+r.Subject()+": "+problem, values...)
	}
	// The text of the step is built only for an error.
	if e2e.CheckHeaders("", o.headers) != nil {
		return e2e.CheckHeaders("publish to "+r.Subject(), o.headers)
	}

	switch {
	case len(body) > bodyBytesMax:
		err := fault.Of(invalid("the body has %d bytes, which exceeds the 1 MiB limit", len(body)))
		return fault.Advise(err, "store it with PutFile")
	case o.id != nil && !isText(o.id.Text, e2e.IDBytesMax):
		return invalid("the id has %d bytes, expected 1 to 1,024 bytes of UTF-8", len(o.id.Text))
	case o.id == nil && o.keepsFirst:
		return invalid("found KeepFirst without an ID, expected both")
	case o.ttl != 0 && o.ttl < time.Millisecond:
		return invalid("the time to live is %v, expected at least 1ms", o.ttl)
	case o.ttl != 0 && o.due != nil:
		return invalid("found a TTL, which a delayed message cannot have; leave one of the two out")
	case o.due != nil && !r.info.Policy.Persist:
		return invalid("the room is ephemeral, and cannot hold a delayed message; use a stored room")
	case (o.id != nil || o.ttl != 0) && !r.info.Policy.Persist:
		return invalid("an ephemeral room takes neither an id nor a time to live")
	}
	return nil
}

func isText(text string, bytesMax int) bool {
	return text != "" && len(text) <= bytesMax && utf8.ValidString(text)
}
