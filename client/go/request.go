package unibus

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// The headers of request.proto.
const (
	askHeader     = "unibus-ask"
	offerHeader   = "unibus-offer"
	requestHeader = "unibus-request"
	replyHeader   = "unibus-reply"
	toHeader      = "unibus-to"
	failedHeader  = "unibus-failed"
	inviteHeader  = "unibus-invite"
	directHeader  = "unibus-direct"
	busyHeader    = "unibus-busy"
)

const (
	defaultRequestTimeout = 10 * time.Second
	requestIDBytes        = 16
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
		isStep := slices.Contains([]string{askHeader, offerHeader, requestHeader, replyHeader, busyHeader}, header.Name)
		if isStep && len(header.Value) == 2*requestIDBytes {
			return header.Name, header.Value
		}
	}
	return "", ""
}

func (m *Message) isAddressedTo(producer []byte) bool {
	return slices.Contains(m.Headers, Header{toHeader, hex.EncodeToString(producer)})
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
	return len(headers)+spare <= headersMax && size+spareBytes <= headersBytesMax
}

// listen subscribes to the room, and passes on the readable messages that belong to requests. It returns once the
// subscription stands. The channel gets the error that ends it.
func (r *Room) listen(
	waiting, life context.Context, selector *v1.RequestSelector, hear func(kind, id string, m *Message),
) (<-chan error, error) {
	selected := func(o *readOptions) { o.selector = selector }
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

// say publishes a step of a request. It ignores the loss of a message, because the protocol repeats it.
func (r *Room) say(ctx context.Context, kind, id string, body []byte, headers ...*v1.Header) error {
	return ignoreTransient(r.sendStep(ctx, kind, id, body, headers...))
}

func (r *Room) sendStep(ctx context.Context, kind, id string, body []byte, headers ...*v1.Header) error {
	o := publishOptions{headers: append(slices.Clip(headers), &v1.Header{Name: kind, Value: id})}
	if kind == requestHeader {
		r.trace(ctx, &o)
	}
	_, err := r.send(ctx, body, o)
	return err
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
	// ready is closed once the subscription stands.
	ready     chan struct{}
	prefix    []byte
	counter   uint64
	idle      *time.Timer
	checkedAt time.Time

	mu    sync.Mutex
	calls map[string]*call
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
// or refusal.
type call struct {
	id    string
	to    *replier
	heard chan *Message
}

func (l *line) hear(kind, id string, m *Message) {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch c := l.calls[id]; {
	case c == nil:
	case kind == offerHeader && c.to == nil:
		c.to = new(replierOf(m))
		c.heard <- m
	case c.to == nil || *c.to != replierOf(m):
	case kind == replyHeader || kind == busyHeader:
		c.heard <- m
		delete(l.calls, id)
	}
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
	l.idle.Reset(lineIdleMax)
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
	c.id = fmt.Sprintf("%x%016x", l.prefix, l.counter)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.calls[c.id] = c
	l.idle.Reset(lineIdleMax)
	return l, nil
}

func (l *line) leave(id string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.calls, id)
	l.idle.Reset(lineIdleMax)
}

// openLine subscribes in the background, so that the next request profits even if this one times out.
func (r *Room) openLine() {
	life, end := context.WithCancelCause(r.bus.conn.Life())
	l := &line{life: life, ready: make(chan struct{}), prefix: signed.Random(prefixBytes), calls: map[string]*call{}}
	go func() {
		ended, err := r.listen(life, life, &v1.RequestSelector{Requester: l.prefix}, l.hear)
		if err == nil {
			close(l.ready)
			err = <-ended
		}
		end(err)
	}()

	l.idle = time.AfterFunc(lineIdleMax, func() {
		r.opening <- struct{}{}
		defer func() { <-r.opening }()
		l.mu.Lock()
		defer l.mu.Unlock()
		if len(l.calls) == 0 {
			end(nil)
		}
	})
	r.line = l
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

// Request asks one free service of the room, and waits for its answer until the context's deadline, or for 10 seconds
// if it has none. The only option that applies is [WithHeader].
//
// The error is [ErrOverloaded] or [ErrUnreachable] if no service got the request in time, [ErrOutcomeUnknown] if one
// took it but did not answer in time, and a [ServiceError] if its handler failed. Consecutive requests skip the search
// for a free service; see [NoDirect].
func (r *Room) Request(ctx context.Context, body []byte, options ...PublishOption) (*Message, error) {
	r.bus.counters.requests.Add(1)
	ctx, end := r.bus.tracer.Start(ctx, Operation{Name: "request", Subject: r.Subject()})
	reply, err := r.request(ctx, body, publishOptionsOf(options))
	end(0, err)
	return reply, err
}

func (r *Room) request(ctx context.Context, body []byte, o publishOptions) (*Message, error) {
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
		reply, err := r.attempt(ctx, body, o, maySkipSearch)
		if err != errRefused {
			return reply, err
		}
		maySkipSearch = false
	}
}

// errRefused means that the addressed service will never handle the question, so another one may.
var errRefused = errors.New("refused")

// isTurnedAway reports whether a message was certainly sent nowhere, as is a direct question whose service is gone.
func isTurnedAway(err error) bool {
	return err != nil && fault.Of(err).Code == fault.Overloaded && fault.Of(err).Happened == fault.No
}

// attempt chooses a service, and sends it the question under a new id.
func (r *Room) attempt(ctx context.Context, body []byte, o publishOptions, maySkipSearch bool) (*Message, error) {
	c := &call{heard: make(chan *Message, 2)}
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

	o.headers = slices.Clone(o.headers)
	ask := func() error {
		err := r.sendStep(ctx, askHeader, c.id, nil)
		isLastAskSent = err == nil
		hasAsked = hasAsked || isLastAskSent
		return ignoreTransient(err)
	}
	rosterChanges := r.bus.rosterChanges.Load()
	isDirect := maySkipSearch && l.useInvitation(c, rosterChanges)
	if isDirect {
		onlyHeader(directHeader, c.id)(&o)
	} else if _, err := l.repeat(ctx, c, 250*time.Millisecond, time.Second, ask); err != nil {
		return nil, failure(err)
	}
	onlyHeader(toHeader, hex.EncodeToString([]byte(c.to.producer)))(&o)

	begun := time.Now()
	wasSent := false
	reply, err := l.repeat(ctx, c, time.Second, 30*time.Second, func() error {
		err := r.sendStep(ctx, requestHeader, c.id, body, o.headers...)
		if isDirect && !wasSent && isTurnedAway(err) {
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

	if kind, _ := reply.step(); kind == busyHeader {
		l.dropInvitations(*c.to)
		return nil, errRefused
	}
	// An older service may pass on the invitation of another request.
	if reply.Header(inviteHeader) == c.id {
		l.addInvitation(invitation{*c.to, begun.Add(invitationStands), rosterChanges})
	}
	if reply.Header(failedHeader) != "" {
		return nil, &ServiceError{reply.User, string(reply.body)}
	}
	return reply, nil
}

// searchFailure returns the error of a request that no service has taken. hasAsked says whether the nodes have passed
// on a search for a service, and isOutage whether calls to them fail now.
func (r *Room) searchFailure(err error, hasAsked, isOutage bool) error {
	switch {
	case !errors.Is(err, context.DeadlineExceeded):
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
	return fault.Advise(fault.Because(busy, err), "start a service in the room, allow more time, or check the nodes")
}

// repeat sends a step at doubling intervals until its answer arrives.
func (l *line) repeat(
	ctx context.Context, c *call, pause, pauseMax time.Duration, send func() error,
) (*Message, error) {
	for ; ; pause = min(2*pause, pauseMax) {
		begun := time.Now()
		if err := send(); err != nil {
			return nil, err
		}
		select {
		case m := <-c.heard:
			return m, nil
		case <-time.After(pause + travelTime(time.Since(begun))):
		case <-ctx.Done():
			return nil, fault.Ended(ctx)
		case <-l.life.Done():
			return nil, fault.Ended(l.life)
		}
	}
}

// travelTime estimates the time until a message is answered from the latency of publishing it.
func travelTime(latency time.Duration) time.Duration { return min(4*latency, 2*time.Second) }
