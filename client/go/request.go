package unibus

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/publish"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// The headers of request.proto.
const (
	askHeader         = "unibus-ask"
	offerHeader       = "unibus-offer"
	requestHeader     = "unibus-request"
	replyHeader       = "unibus-reply"
	toHeader          = "unibus-to"
	failedHeader      = "unibus-failed"
	inviteHeader      = "unibus-invite"
	directHeader      = "unibus-direct"
	busyHeader        = "unibus-busy"
	partHeader        = "unibus-part"
	offsetHeader      = "unibus-offset"
	undeliveredHeader = "unibus-undelivered"
)

// stepHeaders are the headers that have the id of a request as their value, and say what a message is.
var stepHeaders = []string{
	askHeader, offerHeader, requestHeader, replyHeader, busyHeader, partHeader, undeliveredHeader,
}

const (
	// The pause between two asks for a free service doubles from the first to the second of these.
	askPause    = 250 * time.Millisecond
	askPauseMax = time.Second
	// This long before its deadline, a request without an offer asks a node whether the room is served at all.
	diagnosisLead = time.Second

	defaultRequestTimeout = 10 * time.Second
	requestIDBytes        = 16
	producerBytes         = 8
	// All request ids of a line begin with the same bytes, by which the nodes select its answers. The other
	// bytes count its requests.
	prefixBytes = 8
	// An invitation is valid for this time after the question whose reply carries it was first sent.
	invitationStands = time.Second
	invitationsMax   = 256
	// The node of a line receives all messages of its room, so the line is closed after this time without a request.
	lineIdleMax = time.Minute
	// A stored room is checked for consumers at most this often.
	consumersCheckEvery = 5 * time.Second
)

// step returns the header and the request id of a message that belongs to a request. An older client sends forwarded
// headers before its own, so the last one counts.
func (m *Message) step() (kind, id string) {
	for _, header := range slices.Backward(m.Headers) {
		if slices.Contains(stepHeaders, header.Name) && len(header.Value) == 2*requestIDBytes {
			return header.Name, header.Value
		}
	}
	return "", ""
}

func (m *Message) isAddressedTo(producer []byte) bool {
	var digits [2 * producerBytes]byte
	return slices.Contains(m.Headers, Header{toHeader, string(hex.AppendEncode(digits[:0], producer))})
}

// hasSpareHeaders reports whether a program's headers leave space for all that the SDK may add to them: those of the
// protocol, a trace and a signature. Otherwise, the optional unibus-direct and unibus-invite are left out.
func hasSpareHeaders(headers []*v1.Header) bool {
	const spare = 8
	const spareBytes = 2 << 10
	size := 0
	for _, header := range headers {
		size += len(header.Name) + len(header.Value)
	}
	return len(headers)+spare <= e2e.HeadersMax && size+spareBytes <= e2e.HeadersBytesMax
}

// listen subscribes to the room, and passes on the readable messages that belong to requests. It returns once the
// subscription stands. The channel gets the error that ends it. In an ephemeral room, the room's publisher follows the
// subscription from node to node.
func (r *Room) listen(
	waiting, life context.Context, selector *v1.RequestSelector, hear func(kind, id string, m *Message),
) (<-chan error, error) {
	selected := func(o *readOptions) {
		o.selector = selector
		if !r.info.Policy.Persist {
			o.onNode = r.publisher.Prefer
		}
	}
	ready := make(chan struct{})
	ended := make(chan error, 1)
	go func() {
		var warnings throttle
		for m, err := range r.Messages(life, OnSubscribed(func() { close(ready) }), uncounted, selected) {
			if _, isCut := errors.AsType[*CutError](err); isCut {
				continue
			}
			if err != nil {
				ended <- err
				return
			}
			switch kind, id := m.step(); {
			case kind == "":
			case kind == undeliveredHeader:
				// A node makes this notice, so it is not encrypted. No other member can send under this device's id.
				if m.device == string(r.bus.identity.Device.DeviceId) {
					hear(kind, id, m)
				}
			case m.unreadable == nil:
				hear(kind, id, m)
			case warnings.allows():
				fault.Warn("MESSAGE_UNREADABLE", "a request or its answer cannot be read", "error", m.unreadable)
			}
		}
	}()
	select {
	case <-ready:
		return ended, nil
	case err := <-ended:
		return nil, err
	case <-waiting.Done():
		return nil, fault.Ended(waiting)
	}
}

// say publishes a step of a request, and takes over its body. It ignores the loss of a message, because the protocol
// repeats it.
func (r *Room) say(ctx context.Context, kind, id string, body []byte, headers ...*v1.Header) error {
	return ignoreTransient(r.sendStep(ctx, kind, id, body, headers...))
}

func (r *Room) sendStep(ctx context.Context, kind, id string, body []byte, headers ...*v1.Header) error {
	return r.sendMessage(ctx, kind, id, &publish.Message{Body: body, Headers: headers})
}

// sendMessage publishes a message as a step of a request, and waits for the node's answer.
func (r *Room) sendMessage(ctx context.Context, kind, id string, m *publish.Message) error {
	if err := r.enqueueStep(ctx, kind, id, m); err != nil {
		return err
	}
	if !awaitClosed(ctx, m.Answered.Done()) {
		return r.publisher.Doubt(m, fault.Ended(ctx))
	}
	return m.Err
}

func (r *Room) enqueueStep(ctx context.Context, kind, id string, m *publish.Message) error {
	o := publishOptions{headers: append(slices.Clip(m.Headers), &v1.Header{Name: kind, Value: id})}
	if kind == requestHeader {
		r.trace(ctx, &o)
	}
	if err := r.check(m.Body, o); err != nil {
		return err
	}
	m.Headers = o.headers
	m.Traceparent = o.traceparent
	return r.publisher.Enqueue(ctx, m)
}

// sendQuestion publishes a copy of a call's question. It waits for the node's answer, or for the call's last message,
// which may come first.
func (l *line) sendQuestion(ctx context.Context, c *call, m *publish.Message) error {
	if err := l.room.enqueueStep(ctx, requestHeader, c.id, m); err != nil {
		return err
	}
	for {
		select {
		case c.last = <-c.heard:
			return nil
		case <-c.hasParts:
			l.showParts(c)
		case <-m.Answered.Done():
			return m.Err
		case <-ctx.Done():
			return l.room.publisher.Doubt(m, fault.Ended(ctx))
		}
	}
}

func ignoreTransient(err error) error {
	if err != nil && fault.IsTransient(err) {
		return nil
	}
	return err
}

// line is the subscription that all requests to a room share.
type line struct {
	life context.Context
	// room publishes the steps of the requests.
	room *Room
	// ready is closed once the subscription stands.
	ready     chan struct{}
	prefix    []byte
	counter   uint64
	checkedAt time.Time

	mu     sync.Mutex
	calls  map[string]*call
	usedAt time.Time
	// invitations has the newest last.
	invitations []invitation
}

// replier identifies a service.
type replier struct{ user, device, producer string }

func replierOf(m *Message) replier { return replier{m.User, m.device, string(m.producer)} }

// invitation allows one question without a search.
type invitation struct {
	from  replier
	until time.Time
	// rosterChanges is the count of the bus before the answered question.
	rosterChanges uint64
}

// call is an attempt at a request. It receives the first offer unless it has a replier, and then that replier's reply
// or refusal, or the notice that no copy of its question has reached anybody.
type call struct {
	id    string
	heard chan *Message
	// last is the call's last message if that has arrived before the acknowledgement of the question.
	last *Message
	// defersAck is true if the node may acknowledge the question late.
	defersAck bool
	// show is nil unless the requester wants the parts of the answer. hasParts is signalled when some are waiting.
	show       func(part []byte)
	hasParts   chan struct{}
	shownBytes int

	// The lock of the line guards these until the call has its last message.
	to *replier
	// copies counts the copies of the question that may reach the replier.
	copies     int
	parts      [][]byte
	heardBytes int
}

func (l *line) hear(kind, id string, m *Message) {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch c := l.calls[id]; {
	case c == nil:
	case kind == offerHeader && c.to == nil:
		c.to = new(replierOf(m))
		c.heard <- m
	case kind == undeliveredHeader && c.copies > 0:
		if c.copies--; c.copies == 0 {
			c.heard <- m
			delete(l.calls, id)
		}
	case c.to == nil || *c.to != replierOf(m):
	case kind == partHeader && c.show != nil && m.Header(offsetHeader) == strconv.Itoa(c.heardBytes):
		if len(m.body) > 0 && c.heardBytes+len(m.body) <= bodyBytesMax {
			c.parts = append(c.parts, m.body)
			c.heardBytes += len(m.body)
			select {
			case c.hasParts <- struct{}{}:
			default:
			}
		}
	case kind == replyHeader || kind == busyHeader:
		c.heard <- m
		delete(l.calls, id)
	}
}

// showParts passes the waiting parts on. It runs in the requester's goroutine, where a slow one holds up no other call.
func (l *line) showParts(c *call) {
	l.mu.Lock()
	parts := c.parts
	c.parts = nil
	l.mu.Unlock()
	for _, part := range parts {
		c.shownBytes += len(part)
		c.show(part)
	}
}

// addCopy counts a copy of a question before it is sent. It reports false if the call already has its last message.
func (l *line) addCopy(c *call) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.calls[c.id] == nil {
		return false
	}
	c.copies++
	return true
}

// dropCopy records that a copy of a question was sent nowhere, and reports whether that holds for all of them.
func (l *line) dropCopy(c *call) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	c.copies--
	return c.copies == 0
}

// useInvitation addresses a call to the sender of the newest valid invitation, and reports whether there was one.
func (l *line) useInvitation(c *call, rosterChanges uint64) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	for len(l.invitations) > 0 {
		newest := l.invitations[len(l.invitations)-1]
		l.invitations = l.invitations[:len(l.invitations)-1]
		if time.Now().Before(newest.until) && newest.rosterChanges == rosterChanges {
			c.to = &newest.from
			// Concurrent questions wait for each other's acknowledgements, and so share a signature.
			c.defersAck = len(l.calls) == 1
			return true
		}
	}
	return false
}

func (l *line) addInvitation(i invitation) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.invitations = append(l.invitations[max(0, len(l.invitations)+1-invitationsMax):], i)
}

func (l *line) dropInvitations(from replier) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.invitations = slices.DeleteFunc(l.invitations, func(i invitation) bool { return i.from == from })
}

// join registers a call on the room's line under a new id, and opens the line if there is none.
func (r *Room) join(ctx context.Context, c *call) (*line, error) {
	select {
	case r.opening <- struct{}{}:
		defer func() { <-r.opening }()
	case <-ctx.Done():
		return nil, fault.Ended(ctx)
	}
	if r.line == nil || r.line.life.Err() != nil {
		r.openLine()
	}
	l := r.line
	defer l.noteUse()
	select {
	case <-l.ready:
	case <-l.life.Done():
		return nil, fault.Ended(l.life)
	case <-ctx.Done():
		return nil, fault.Ended(ctx)
	}
	if r.info.Policy.Persist && time.Since(l.checkedAt) > consumersCheckEvery {
		if err := r.checkNoConsumers(ctx); err != nil {
			return nil, err
		}
		l.checkedAt = time.Now()
	}

	l.counter++
	var id [requestIDBytes]byte
	c.id = hex.EncodeToString(binary.BigEndian.AppendUint64(append(id[:0], l.prefix...), l.counter))
	l.mu.Lock()
	defer l.mu.Unlock()
	l.calls[c.id] = c
	return l, nil
}

func (l *line) noteUse() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.usedAt = time.Now()
}

func (l *line) leave(id string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.calls, id)
	l.usedAt = time.Now()
}

// openLine subscribes in the background, so that the next request profits even if this one times out.
func (r *Room) openLine() {
	life, end := context.WithCancelCause(r.bus.conn.Life())
	l := &line{life: life, ready: make(chan struct{}), prefix: signed.Random(prefixBytes), calls: map[string]*call{}}
	switch {
	case r.line != nil:
		l.room = r.line.room
	case r.info.Policy.Persist:
		l.room = r
	default:
		// This publisher changes its node with the subscription, which must not disturb the order of other messages.
		l.room = r.withOwnPublisher()
	}
	go func() {
		ended, err := l.room.listen(life, life, &v1.RequestSelector{Requester: l.prefix}, l.hear)
		if err == nil {
			close(l.ready)
			err = <-ended
		}
		end(err)
	}()

	go func() {
		for left := lineIdleMax; life.Err() == nil; left = r.closeIfIdle(l, end) {
			sleep(life, left)
		}
	}()
	r.line = l
}

// withOwnPublisher returns a handle for the steps of requests, which have a producer of their own.
func (r *Room) withOwnPublisher() *Room {
	publisher := r.bus.publishers.New(r.bus.keys, r.info, r.protection)
	return &Room{bus: r.bus, id: r.id, info: r.info, protection: r.protection, publisher: publisher}
}

// closeIfIdle ends a line that has had no call for lineIdleMax, and otherwise returns the time until that can be so.
func (r *Room) closeIfIdle(l *line, end context.CancelCauseFunc) time.Duration {
	r.opening <- struct{}{}
	defer func() { <-r.opening }()
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.calls) > 0 {
		return lineIdleMax
	}
	left := lineIdleMax - time.Since(l.usedAt)
	if left <= 0 {
		end(nil)
	}
	return left
}

func (r *Room) checkNoConsumers(ctx context.Context) error {
	request := &v1.ListConsumersRequest{Room: names.ByID(r.id)}
	listed, err := v1.NewConsumerServiceClient(r.bus.conn).ListConsumers(ctx, request)
	if err != nil || len(listed.Consumers) == 0 && listed.Others == 0 {
		return err
	}
	const problem = "request to %s: the room has consumers, which would get the request and its reply as jobs"
	const remedy = "use an ephemeral room, or one without consumers"
	return fault.Advise(fault.New(fault.Invalid, problem, r.Subject()), remedy)
}

// FailFast makes a request fail with [ErrNoReplier] as soon as nobody serves the room. By default, it waits for a
// service until its deadline, and so outlasts the restart of one. It waits for a busy service in any case.
func FailFast() PublishOption { return func(o *publishOptions) { o.failsFast = true } }

// Request asks one free service of the room, and waits for its answer until the context's deadline, or for 10 seconds
// if it has none. The options that apply are [WithHeader] and [FailFast].
//
// The error is [ErrNoReplier] if nobody serves the room, [ErrOverloaded] or [ErrUnreachable] if no service got the
// request in time for another reason, [ErrOutcomeUnknown] if one took it but did not answer in time, and a
// [ServiceError] if its handler failed. Consecutive requests skip the search for a free service; see [NoDirect].
func (r *Room) Request(ctx context.Context, body []byte, options ...PublishOption) (*Message, error) {
	return r.RequestInParts(ctx, body, nil, options...)
}

// RequestInParts is like [Room.Request], but passes each part of the answer to show as it arrives, in the caller's
// goroutine. The parts add up to the body of the reply. A service that fails may already have sent some.
func (r *Room) RequestInParts(
	ctx context.Context, body []byte, show func(part []byte), options ...PublishOption,
) (*Message, error) {
	r.bus.counters.requests.Add(1)
	ctx, end := r.bus.tracer.Start(ctx, Operation{Name: "request", Subject: r.Subject()})
	reply, err := r.request(ctx, body, show, publishOptionsOf(options))
	end(0, err)
	return reply, err
}

func (r *Room) request(ctx context.Context, body []byte, show func([]byte), o publishOptions) (*Message, error) {
	if o.id != nil || o.ttl != 0 || o.due != nil {
		return nil, fault.New(fault.Invalid, "request to %s: a request takes no ID, TTL or delay", r.Subject())
	}
	if err := r.check(body, o); err != nil {
		return nil, err
	}
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, defaultRequestTimeout)
		defer cancel()
	}

	// A caller in a hurry may have no time left to search after a refusal.
	deadline, _ := ctx.Deadline()
	maySkipSearch := time.Until(deadline) >= invitationStands && hasSpareHeaders(o.headers)
	for {
		reply, err := r.attempt(ctx, body, show, o, maySkipSearch)
		if err != errRefused {
			return reply, err
		}
		maySkipSearch = false
	}
}

// errRefused means that the addressed service will never handle the question, so another one may.
var errRefused = errors.New("refused")

// isTurnedAway reports whether a message was certainly sent nowhere, as is a question whose service is gone.
func isTurnedAway(err error) bool {
	return err != nil && fault.Of(err).Code == fault.Overloaded && fault.Of(err).Happened == fault.No
}

// attempt chooses a service, and sends it the question under a new id.
func (r *Room) attempt(
	ctx context.Context, body []byte, show func([]byte), o publishOptions, maySkipSearch bool,
) (*Message, error) {
	c := &call{heard: make(chan *Message, 2), show: show}
	if show != nil {
		c.hasParts = make(chan struct{}, 1)
	}
	retries := r.bus.conn.Retries()
	var hasAsked, isLastAskSent bool
	failure := func(err error) error {
		return r.searchFailure(err, hasAsked, !isLastAskSent && r.bus.conn.Retries() > retries)
	}
	l, err := r.join(ctx, c)
	if err != nil {
		return nil, failure(err)
	}
	defer l.leave(c.id)

	// The SDK adds two headers.
	o.headers = append(make([]*v1.Header, 0, len(o.headers)+2), o.headers...)
	ask := func(ctx context.Context) error {
		err := l.room.sendStep(ctx, askHeader, c.id, nil)
		isLastAskSent = err == nil
		hasAsked = hasAsked || isLastAskSent
		return ignoreTransient(err)
	}
	rosterChanges := r.bus.rosterChanges.Load()
	isDirect := maySkipSearch && l.useInvitation(c, rosterChanges)
	if isDirect {
		onlyHeader(directHeader, c.id)(&o)
	} else if err := r.search(ctx, l, c, o.failsFast, ask); err != nil {
		return nil, failure(err)
	}
	onlyHeader(toHeader, hex.EncodeToString([]byte(c.to.producer)))(&o)

	begun := time.Now()
	wasSent := false
	reply, err := l.repeat(ctx, c, time.Second, 30*time.Second, func() error {
		if !l.addCopy(c) {
			return nil
		}
		// The caller may change the body once a cancelled request has returned.
		err := l.sendQuestion(ctx, c, &publish.Message{Headers: o.headers, Body: bytes.Clone(body), DefersAck: c.defersAck})
		if isTurnedAway(err) && l.dropCopy(c) {
			return errRefused
		}
		err = ignoreTransient(err)
		wasSent = wasSent || err == nil || fault.Of(err).Happened == fault.Unknown
		return err
	})
	switch {
	case err == errRefused:
		l.dropInvitations(*c.to)
		return nil, err
	case err != nil && !wasSent:
		return nil, failure(err)
	case errors.Is(err, context.DeadlineExceeded) && isDirect:
		const problem = "request to %s: %s did not answer in time; its service was asked directly, and may be gone"
		const remedy = "check whether the work was done; allow more time, or give the service the option NoDirect"
		late := fault.New(fault.OutcomeUnknown, problem, r.Subject(), c.to.user)
		return nil, fault.Advise(fault.Because(late, err), remedy)
	case errors.Is(err, context.DeadlineExceeded):
		late := fault.New(fault.OutcomeUnknown, "request to %s: %s did not answer in time", r.Subject(), c.to.user)
		return nil, fault.Advise(fault.Because(late, err), "check whether the work was done, or allow more time")
	case err != nil:
		return nil, fault.Advise(fault.Unanswered(err), "check whether the work was done before you repeat the request")
	}

	if kind, _ := reply.step(); kind != replyHeader {
		l.dropInvitations(*c.to)
		return nil, errRefused
	}
	// An older service may pass on the invitation of another request.
	if reply.Header(inviteHeader) == c.id {
		l.addInvitation(invitation{*c.to, begun.Add(invitationStands), rosterChanges})
	}
	if show != nil {
		l.showParts(c)
	}
	if reply.Header(failedHeader) != "" {
		return nil, &ServiceError{reply.User, string(reply.body)}
	}
	if show != nil && c.shownBytes < len(reply.body) {
		show(slices.Clone(reply.body[c.shownBytes:]))
	}
	return reply, nil
}

// search repeats ask until a service offers to take the call. Meanwhile it finds out whether the room is served at all:
// from the start if the request fails fast, and otherwise just before the deadline.
func (r *Room) search(ctx context.Context, l *line, c *call, failsFast bool, ask func(context.Context) error) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var isUnserved atomic.Bool
	var delay time.Duration
	if deadline, _ := ctx.Deadline(); !failsFast {
		left := time.Until(deadline)
		delay = left - min(diagnosisLead, left/2)
	}
	defer time.AfterFunc(delay, func() {
		for pause := askPause; ctx.Err() == nil; pause = min(2*pause, askPauseMax) {
			request := &v1.FindReplierRequest{Room: names.ByID(r.id)}
			if found, err := v1.NewMessageServiceClient(r.bus.conn).FindReplier(ctx, request); err == nil {
				isUnserved.Store(!found.IsServed)
			}
			if failsFast && isUnserved.Load() {
				stop()
			}
			sleep(ctx, pause)
		}
	}).Stop()

	_, err := l.repeat(ctx, c, askPause, askPauseMax, func() error { return ask(ctx) })
	isLate := errors.Is(err, context.DeadlineExceeded)
	if err == nil || !isUnserved.Load() || !isLate && !failsFast {
		return err
	}
	unserved := fault.New(fault.NoReplier, "request to %s: no service runs in the room, so none got it", r.Subject())
	if isLate {
		return fault.Because(unserved, context.DeadlineExceeded)
	}
	return unserved
}

// searchFailure returns the error of a request that no service has taken. hasAsked says whether the nodes have passed
// on a search for a service, and isOutage whether calls to them fail now.
func (r *Room) searchFailure(err error, hasAsked, isOutage bool) error {
	switch {
	case !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, fault.NoReplier):
		return err
	case isOutage:
		const problem = "request to %s: calls to the nodes fail, so nothing was sent"
		return fault.Because(fault.New(fault.Unreachable, problem, r.Subject()), err)
	case !hasAsked:
		const problem = "request to %s: the nodes did not answer in time, so nothing was sent"
		slow := fault.New(fault.Overloaded, problem, r.Subject())
		return fault.Advise(fault.Because(slow, err), "allow more time, or check the nodes with `unibusctl status`")
	}
	busy := fault.New(fault.Overloaded, "request to %s: no service was free in time", r.Subject())
	return fault.Advise(fault.Because(busy, err), "start another service in the room, allow more time, or check the nodes")
}

// repeat sends a step at doubling intervals until its answer arrives.
func (l *line) repeat(
	ctx context.Context, c *call, pause, pauseMax time.Duration, send func() error,
) (*Message, error) {
	for ; ; pause = min(2*pause, pauseMax) {
		begun := time.Now()
		if err := send(); err != nil || c.last != nil {
			return c.last, err
		}
		latency := ackLatency(begun, c.defersAck)
		m, err := l.await(ctx, c, latency+pause+travelTime(latency)-time.Since(begun))
		if m != nil || err != nil {
			return m, err
		}
	}
}

// await returns the next message of a call, or nil after the timeout. It shows the parts that arrive meanwhile.
func (l *line) await(ctx context.Context, c *call, timeout time.Duration) (*Message, error) {
	late := time.After(timeout)
	for {
		select {
		case m := <-c.heard:
			return m, nil
		case <-c.hasParts:
			l.showParts(c)
		case <-late:
			return nil, nil
		case <-ctx.Done():
			return nil, fault.Ended(ctx)
		case <-l.life.Done():
			return nil, fault.Ended(l.life)
		}
	}
}

// travelTime estimates the time until a message is answered from the latency of publishing it.
func travelTime(latency time.Duration) time.Duration { return min(4*latency, 2*time.Second) }

// ackLatency returns the time since a message was sent, without that for which its acknowledgement may have been held.
func ackLatency(sentAt time.Time, defersAck bool) time.Duration {
	if defersAck {
		return max(0, time.Since(sentAt)-publish.DeferralMax)
	}
	return time.Since(sentAt)
}
