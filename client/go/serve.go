package unibus

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"unibus/internal/fault"
	"unibus/internal/publish"
	v1 "unibus/v1"
)

const (
	// A requester that has not taken an offer within this time has taken another one, or is gone.
	offerStands = 200 * time.Millisecond
	// A service remembers this many waiting requesters. Forgotten ones ask again.
	askedMax = 256
	// A service can repeat its newest answers, and knows of many more requests that it has answered them.
	answersKept = 32
	doneKept    = 65_536

	// A stopping service outwaits its invitations with a margin, and the questions that follow a lapsed offer.
	invitationWait  = invitationStands * 3 / 2
	lapsedOfferWait = time.Second

	// Behind a handler this quick, waiting costs less than a search, so direct questions are held for a while.
	quickHandler = 10 * time.Millisecond
	holdMax      = 100 * time.Millisecond
	// After this many held questions, a requester that searches gets its turn.
	heldInARowMax = 8
	// While questions are held, one in this many replies has no invitation, which spreads requesters over services.
	spreadEvery = 32

	// A waiting requester repeats its ask each second, so one that is silent for this time is probably gone.
	askStands = 1500 * time.Millisecond
	// A lapsed offer shows that requesters give up, so the newest ones are preferred for this time.
	newestFirstFor = 5 * time.Second
)

// NoDirect makes every request to a service begin with a search. By default, a requester may ask the same service
// directly for a second, which halves the number of messages. If the service crashes within that second, the request
// may end with [ErrOutcomeUnknown], although a search could have found another service.
func NoDirect() WorkOption { return func(o *workOptions) { o.noDirect = true } }

// Serve answers the requests of the room. Any number of services share the work, and each request goes to one of
// them. If the handler fails, the requester gets a [ServiceError] with the text of the error. To stream an
// answer, the handler calls [Message.WritePart].
//
// When the context ends, Serve answers the requests that it has accepted and returns nil. Until about two seconds
// after its last answer, it stays to send requesters that ask it directly to other services. [Bus.Close] stops
// it in the same way, but the error is then [ErrInvalid], as for every call that a closed bus ends.
func (r *Room) Serve(
	ctx context.Context, handler func(context.Context, *Message) ([]byte, error), options ...WorkOption,
) error {
	o, err := workOptionsOf(options)
	if err != nil {
		return err
	}
	if o.untilEmpty || o.inOrder {
		return fault.New(fault.Invalid, "serve %s: UntilEmpty and InOrder apply only to a worker", r.Subject())
	}
	working, done, err := r.bus.addWorker(ctx)
	if err != nil {
		return err
	}
	defer done()
	life, end := r.bus.conn.Bind(context.WithoutCancel(ctx))
	defer end(nil)

	// A requester addresses a service by its producer, so each service needs a publisher of its own.
	own := r.withOwnPublisher()
	own.publisher.KeepProducer()
	defer own.publisher.Close(life)
	s := &service{
		workOptions: o,
		room:        own,
		handler:     handler,
		life:        life,
		changed:     make(chan struct{}, 1),
		offered:     map[string]*time.Time{},
		accepted:    map[string]bool{},
		answers:     map[string]outcome{},
		refused:     map[string]bool{},
	}
	hear := func(kind, id string, m *Message) { s.post(func() { s.hear(kind, id, m) }) }
	// No handler runs before the service is ready, nor at all if it fails to subscribe.
	s.mu.Lock()
	ended, err := own.listen(working, life, &v1.RequestSelector{Replier: own.publisher.Producer()}, hear)
	if s.hasEnded = err != nil; err == nil {
		o.onReady()
	}
	s.mu.Unlock()
	if err == nil {
		err = s.run(working, ended, done)
	}
	if !r.bus.isClosing() || ctx.Err() != nil || s.failure != nil {
		return err
	}
	// The program may exit when Serve returns, so Close must be over by then.
	done()
	return r.bus.stoppedByClose(ctx)
}

// run serves until the context or the subscription has ended, and no more questions can come. It calls onDrained when it
// has stopped, and has answered all accepted requests.
func (s *service) run(ctx context.Context, ended <-chan error, onDrained func()) error {
	for stop := ctx.Done(); ; {
		s.mu.Lock()
		s.advance()
		isDrained := s.isDrained()
		s.hasEnded = !s.isNeeded() || s.life.Err() != nil
		s.hasAlarm = len(s.held) > 0
		alarm := s.alarm()
		s.mu.Unlock()

		switch {
		case s.hasEnded && isDrained:
			return s.failure
		case s.hasEnded:
			return fault.Ended(s.life)
		case isDrained:
			onDrained()
		}
		select {
		case <-s.changed:
		case <-alarm:
		case <-s.life.Done():
		case err := <-ended:
			s.post(func() {
				s.fail(err)
				s.expectsUntil = time.Time{}
			})
		case <-stop:
			stop = nil
			s.post(func() { s.isStopping = true })
		}
	}
}

// AddReplyHeader adds a header to the answer to this request. Only the handler of [Room.Serve] may call it.
func (m *Message) AddReplyHeader(name, value string) {
	m.replyHeaders = append(m.replyHeaders, &v1.Header{Name: name, Value: value})
}

// service is the state of Serve. Other goroutines change it only through post.
type service struct {
	workOptions
	room    *Room
	handler func(context.Context, *Message) ([]byte, error)
	life    context.Context
	// changed wakes run, which only keeps the deadlines and waits for the end.
	changed chan struct{}

	// mu guards all further fields.
	mu sync.Mutex
	// hasAlarm is true if run wakes up in time for the oldest held question.
	hasAlarm bool
	hasEnded bool

	// asked holds the requests that wait for an offer, in the order of their first asks.
	asked    []ask
	lapsedAt time.Time
	// offered holds the standing offers. The pointer tells a repeated offer from a lapsed one.
	offered map[string]*time.Time
	// accepted holds the requests without a published answer. Of those that wait for a handler, held has the direct
	// ones, which may still be refused, and queue the others.
	accepted map[string]bool
	queue    []*Message
	held     []heldQuestion
	running  int
	answers  map[string]outcome
	answered []string
	// forgotten covers the requests that have left answers or refused.
	forgotten forgotten

	// refused holds the requests that must never run, and refusals their order.
	refused  map[string]bool
	refusals []string
	// refusing counts the refusals that are being published.
	refusing int

	isQuick          bool
	heldInARow       int
	contendedReplies int
	// expectsUntil is the latest time at which an invitation or a lapsed offer may bring a question.
	expectsUntil time.Time

	isStopping bool
	failure    error
}

type ask struct {
	id      string
	heardAt time.Time
}

type heldQuestion struct {
	message *Message
	until   time.Time
}

func (s *service) isDrained() bool { return s.isStopping && len(s.accepted)+len(s.offered) == 0 }

// isNeeded reports whether the service has work, or may get questions to refuse. In a closing bus, Close decides that.
func (s *service) isNeeded() bool {
	return !s.isDrained() || s.refusing > 0 || time.Now().Before(s.expectsUntil) || s.room.bus.isClosing()
}

// isOpen reports whether the service takes new requests.
func (s *service) isOpen() bool { return !s.isStopping && !s.room.bus.isClosing() }

// alarm returns a channel for the next deadline, or nil if only an event can bring progress.
func (s *service) alarm() <-chan time.Time {
	switch {
	case len(s.held) > 0:
		return time.After(time.Until(s.held[0].until))
	case s.isDrained() && s.refusing == 0 && !s.room.bus.isClosing():
		return time.After(time.Until(s.expectsUntil))
	}
	return nil
}

func (s *service) expectQuestions(within time.Duration) {
	if until := time.Now().Add(within); until.After(s.expectsUntil) {
		s.expectsUntil = until
	}
}

// post applies an event and its consequences in the caller's goroutine, unless the service has ended.
func (s *service) post(event func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.hasEnded || s.life.Err() != nil {
		return
	}
	event()
	s.advance()
	if s.isStopping || len(s.held) > 0 && !s.hasAlarm {
		select {
		case s.changed <- struct{}{}:
		default:
		}
	}
}

func (s *service) fail(err error) {
	// A service that only outwaits its invitations has done its work.
	if err != nil && s.failure == nil && !s.isDrained() {
		s.failure = err
		s.isStopping = true
	}
}

func (s *service) hear(kind, id string, m *Message) {
	switch place := slices.IndexFunc(s.asked, func(a ask) bool { return a.id == id }); {
	case place >= 0 && kind == askHeader:
		s.asked[place].heardAt = time.Now()
	case place >= 0:
		// A requester that has an offer from any service needs no other one.
		s.asked = slices.Delete(s.asked, place, place+1)
	case kind == askHeader && s.offered[id] == nil && !s.forgotten.mayContain(id):
		s.asked = append(s.asked[max(0, len(s.asked)+1-askedMax):], ask{id, time.Now()})
	}
	if kind == requestHeader {
		s.hearQuestion(id, m)
	}
}

func (s *service) hearQuestion(id string, m *Message) {
	wasOffered := s.offered[id] != nil
	delete(s.offered, id)
	answer, isAnswered := s.answers[id]
	switch {
	case !m.isAddressedTo(s.room.publisher.Producer()) || s.accepted[id]:
	case isAnswered:
		go func() {
			_, err := s.reply(id, answer, false)
			s.post(func() { s.fail(err) })
		}()
	case !s.refused[id] && s.forgotten.mayContain(id):
		// Only silence is true both of a request that ran and of one that did not.
	case s.refused[id] || !s.isOpen() && !wasOffered:
		s.refuse(id)
	case m.Header(directHeader) == id:
		s.accepted[id] = true
		s.held = append(s.held, heldQuestion{m, time.Now().Add(holdMax)})
	case wasOffered || len(s.queue) < askedMax:
		s.accepted[id] = true
		s.queue = append(s.queue, m)
	}
}

// advance gives each free handler a question or makes an offer for it, and refuses the questions that cannot wait.
func (s *service) advance() {
	for len(s.queue) > 0 && s.running < s.parallel {
		s.start(s.queue[0])
		s.queue = s.queue[1:]
	}

	for s.isOpen() && len(s.held)+len(s.asked) > 0 && s.running+len(s.offered) < s.parallel {
		if len(s.asked) == 0 || len(s.held) > 0 && s.heldInARow < heldInARowMax {
			s.heldInARow++
			s.start(s.held[0].message)
			s.held = s.held[1:]
			continue
		}
		s.heldInARow = 0
		id := s.takeAsk()
		s.offered[id] = new(time.Now())
		go s.offer(id, s.offered[id])
	}

	for len(s.held) > 0 && (!s.isOpen() || !s.isQuick || len(s.held) > askedMax || !time.Now().Before(s.held[0].until)) {
		_, id := s.held[0].message.step()
		s.held = s.held[1:]
		delete(s.accepted, id)
		s.refuse(id)
	}
}

// takeAsk removes the oldest ask whose requester probably still waits, or else the newest, and returns its id.
func (s *service) takeAsk() string {
	place := slices.IndexFunc(s.asked, func(a ask) bool { return time.Since(a.heardAt) < askStands })
	if place < 0 || time.Since(s.lapsedAt) < newestFirstFor {
		place = len(s.asked) - 1
	}
	id := s.asked[place].id
	s.asked = slices.Delete(s.asked, place, place+1)
	return id
}

// refuse promises the requester that no copy of a question will run here.
func (s *service) refuse(id string) {
	if !s.refused[id] {
		s.refused[id] = true
		s.refusals = append(s.refusals, id)
	}
	if len(s.refusals) > doneKept {
		s.forgotten.add(s.refusals[0])
		delete(s.refused, s.refusals[0])
		s.refusals = s.refusals[1:]
	}

	s.refusing++
	go func() {
		err := s.room.say(s.life, busyHeader, id, nil)
		s.post(func() {
			s.fail(err)
			s.refusing--
		})
	}()
}

func (s *service) offer(id string, begun *time.Time) {
	err := s.room.say(s.life, offerHeader, id, nil)
	sleep(s.life, offerStands+travelTime(time.Since(*begun)))
	s.post(func() {
		s.fail(err)
		if s.offered[id] == begun {
			delete(s.offered, id)
			s.lapsedAt = time.Now()
			s.expectQuestions(lapsedOfferWait)
		}
	})
}

// start runs the handler in a goroutine, which also sends the reply.
func (s *service) start(request *Message) {
	_, id := request.step()
	request.parts = newParts(s.life, s.room, id)
	s.running++
	s.room.bus.unfinished.Add(1)
	go func() {
		begun := time.Now()
		// A service that is stopped finishes its work, so its life ends only with the bus.
		ctx, end := s.room.bus.tracer.Start(s.life, Operation{Name: "serve", Subject: request.Subject, Message: request})
		ctx, cancel := context.WithTimeout(ctx, s.timeout)
		sequence := request.Sequence
		keep := context.AfterFunc(ctx, func() {
			end(sequence, context.Cause(ctx))
			s.finish(id, request.parts, abandoned(request, context.Cause(ctx), s.timeout), time.Since(begun))
		})

		var result outcome
		defer func() {
			isAwaited := keep()
			cancel()
			if isAwaited {
				end(sequence, result.err)
				s.finish(id, request.parts, result, time.Since(begun))
			}
		}()
		callHandler(ctx, request, s.handler, &result)
	}()
}

// finish sends the result of a handler. Its slot is free before that, since the next question may follow at once.
func (s *service) finish(id string, written *parts, result outcome, took time.Duration) {
	// The next handler may reuse the buffer.
	result.answer = written.end(result.answer)
	var isServing, invites, isAlone bool
	s.post(func() {
		isServing = true
		s.running--
		s.isQuick = took <= quickHandler
		if len(s.held) > 0 {
			s.contendedReplies++
		}
		invites = took < invitationStands && s.mayInvite() && hasSpareHeaders(result.headers) && s.room.bus.invited.add()
		isAlone = s.running+len(s.held) == 0
	})
	if isServing {
		// Concurrent replies wait for each other's acknowledgements, and so share a signature.
		s.answer(id, result, invites, invites && isAlone)
	}
}

func (s *service) mayInvite() bool {
	switch {
	case s.noDirect || s.isStopping || s.room.info.Policy.Persist:
		return false
	case !s.isQuick:
		return len(s.asked)+len(s.queue)+len(s.held) == 0
	}
	return len(s.held) == 0 || s.contendedReplies%spreadEvery != 0
}

// answer sends the first reply to a request, and keeps it for repetitions.
func (s *service) answer(id string, result outcome, invites, defersAck bool) {
	var own []*v1.Header
	if invites {
		own = append(own, &v1.Header{Name: inviteHeader, Value: id})
	}
	begun := time.Now()
	sent, err := s.reply(id, result, defersAck, own...)
	latency := ackLatency(begun, defersAck)
	s.room.bus.unfinished.Add(-1)
	s.post(func() {
		s.fail(err)
		if invites {
			s.expectQuestions(invitationWait + travelTime(latency) + latency - time.Since(begun))
		}
		delete(s.accepted, id)
		s.keep(id, sent)
	})
}

// keep remembers an answer. Older answers leave only their id, and the oldest only their counter.
func (s *service) keep(id string, sent outcome) {
	s.answers[id] = sent
	s.answered = append(s.answered, id)
	if old := len(s.answered) - 1 - answersKept - s.parallel; old >= 0 {
		s.answers[s.answered[old]] = outcome{reason: "it was answered, but the answer is no longer kept"}
	}
	if len(s.answered) > doneKept {
		s.forgotten.add(s.answered[0])
		delete(s.answers, s.answered[0])
		s.answered = s.answered[1:]
	}
}

// reply sends the result of a handler, or a failure if the answer exceeds a limit. It returns what it has sent.
func (s *service) reply(id string, result outcome, defersAck bool, own ...*v1.Header) (outcome, error) {
	if result.reason == "" {
		m := &publish.Message{Headers: slices.Concat(result.headers, own), Body: result.answer, DefersAck: defersAck}
		err := ignoreTransient(s.room.sendMessage(s.life, replyHeader, id, m))
		if !errors.Is(err, fault.Invalid) {
			return result, err
		}
		result = outcome{reason: "the answer cannot be sent: " + fault.Of(err).Message}
	}
	failed := &v1.Header{Name: failedHeader, Value: "true"}
	return result, s.room.say(s.life, replyHeader, id, []byte(result.reason), append(own, failed)...)
}

// invited tracks the invitations of all services of a bus.
type invited struct {
	mu       sync.Mutex
	until    time.Time
	hasEnded bool
}

// add records an invitation, and reports whether it may be sent.
func (i *invited) add() bool {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.until = time.Now().Add(invitationWait)
	return !i.hasEnded
}

// end forbids further invitations, and waits until the standing ones have ended. It leaves half of the context's time
// for messages and locks.
func (i *invited) end(ctx context.Context) {
	i.mu.Lock()
	i.hasEnded = true
	left := time.Until(i.until)
	i.mu.Unlock()

	if deadline, hasDeadline := ctx.Deadline(); hasDeadline {
		left = min(left, time.Until(deadline)/2)
	}
	if left > 0 {
		sleep(ctx, left)
	}
}
