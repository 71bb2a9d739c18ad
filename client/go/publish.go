package unibus

import (
	"bytes"
	"context"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/publish"
	v1 "unibus/v1"
)

// The limits of docs/reference/limits.md.
const (
	bodyBytesMax        = 1 << 20
	idBytesMax          = 1024
	headersMax          = 64
	headersBytesMax     = 16 << 10
	headerNameBytesMax  = 128
	headerValueBytesMax = 4 << 10
)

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
// unless it has [KeepFirst]. The nodes can read ids.
func ID(id string) PublishOption { return func(o *publishOptions) { o.id = &v1.MessageId{Text: id} } }

// KeepFirst accepts that a repeat of an [ID] may differ from the first message, as a handler's result does if it holds a
// timestamp. The room keeps the first message, and the repeat is acknowledged as its duplicate.
func KeepFirst() PublishOption { return func(o *publishOptions) { o.keepsFirst = true } }

// WithHeader adds a header. Headers are not encrypted, but a node cannot change those of an encrypted message.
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
	message *publish.Message
	room    *Room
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
	m := p.message
	j := p.judgement
	if !awaitClosed(ctx, m.Done) || j != nil && !awaitClosed(ctx, j.done) {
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

// submit checks and enqueues a message. Unless it fails, it calls onResult later.
func (r *Room) submit(ctx context.Context, body []byte, o publishOptions, onResult func(uint64, error)) (*Pending, error) {
	if err := r.check(body, o); err != nil {
		return nil, err
	}
	m := &publish.Message{Headers: o.headers, Body: bytes.Clone(body), TTL: o.ttl, ReplyTo: o.replyTo}
	m.Traceparent = o.traceparent
	m.Upload = o.upload
	p := &Pending{message: m, room: r, verdict: o.verdict}
	finish := func(sequence uint64, err error) {
		if err != nil {
			r.bus.unseen.fail(p, err)
		}
		onResult(sequence, err)
	}
	m.OnResult = finish
	if o.due != nil {
		return p, r.submitDelayed(ctx, p, o)
	}
	if o.id != nil {
		p.judgement = r.newJudgement(body, o, finish)
		m.ID = p.judgement.id
		m.OnResult = func(uint64, error) { r.judgeAnswer(p.judgement, m) }
	}
	if err := r.publisher.Enqueue(ctx, m); err != nil {
		return nil, err
	}
	return p, nil
}

// check refuses a message that the nodes would refuse together with the others in its request.
func (r *Room) check(body []byte, o publishOptions) error {
	invalid := func(problem string, values ...any) error {
		return fault.New(fault.Invalid, "publish to "+r.Subject()+": "+problem, values...)
	}
	// The text of the step is built only for an error.
	if checkHeaders("", o.headers) != nil {
		return checkHeaders("publish to "+r.Subject(), o.headers)
	}

	switch {
	case len(body) > bodyBytesMax:
		err := fault.Of(invalid("the body has %d bytes, which exceeds the 1 MiB limit", len(body)))
		return fault.Advise(err, "store it with PutFile")
	case o.id != nil && !isText(o.id.Text, idBytesMax):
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

func checkHeaders(step string, headers []*v1.Header) error {
	size := 0
	for _, header := range headers {
		size += len(header.Name) + len(header.Value)
		if !isText(header.Name, headerNameBytesMax) || strings.ContainsFunc(header.Name, unicode.IsControl) {
			const problem = "%s: header name %.80q: expected 1 to 128 bytes without control characters"
			return fault.New(fault.Invalid, problem, step, header.Name)
		}
		if header.Value != "" && !isText(header.Value, headerValueBytesMax) {
			const problem = "%s: header %s has %d bytes, expected up to 4 KiB of UTF-8"
			return fault.New(fault.Invalid, problem, step, header.Name, len(header.Value))
		}
	}
	if len(headers) > headersMax || size > headersBytesMax {
		const problem = "%s: found %d headers with %d bytes, expected up to 64 with 16 KiB"
		return fault.New(fault.Invalid, problem, step, len(headers), size)
	}
	return nil
}

func isText(text string, bytesMax int) bool {
	return text != "" && len(text) <= bytesMax && utf8.ValidString(text)
}
