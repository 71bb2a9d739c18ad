package publish

import (
	"errors"
	"io"
	"slices"
	"time"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/signed"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

const (
	producerBytes = 8
	// The nodes remember the answers to this many messages of a producer.
	flightMax   = 1024
	requestsMax = 16
	// The nodes remember a producer for this time after its last message, beyond the time for retries.
	producerKept = time.Hour
	idleTimeout  = 10 * time.Second
	// The nodes continue this many traces of a request.
	tracesMax = 16

	// DeferralMax is the longest time for which a node holds back the acknowledgement of a message with DefersAck.
	DeferralMax = 100 * time.Millisecond
	// A node holds back fewer than 64 answers. With requests of this size, they take half of pendingBytesMax at most.
	deferredBatchBytesMax = 64 << 10
	deferredRequestsMax   = 128
)

// sender is the state of a publisher's goroutine. A message moves from waiting to flight, and from there to its
// result, or through stale back to waiting.
type sender struct {
	*Publisher
	keys        *e2e.Keys
	room        *v1.Room
	isEncrypted bool
	writer      *e2e.Writer
	// namer is nil until a message of the writer needs it. All later runs state its key, so that the nodes reject them
	// along with an earlier one, and none overtakes it.
	namer  *e2e.Namer
	signer *e2e.Signer

	waiting []*Message
	// flight holds the numbered messages without a final answer. The first has the producer number `number`.
	flight []*Message
	number uint64
	// stale holds messages that must be encrypted again once all in flight are answered.
	stale    []*Message
	openedMs uint64

	backoff    transport.Backoff
	progressAt time.Time
}

// exchange is the state of one stream.
type exchange struct {
	*transport.Stream
	answers chan *v1.PublishResponse
	// err is set before answers is closed.
	err error
	// requests holds the unanswered requests. Their messages are the first `sent` in flight.
	requests []sentRequest
	sent     int
	// isDeferred is true if the node may hold back the answer to the newest request.
	isDeferred bool
	tag        uint64
	unguard    func()
	// isNear is true once the node has answered a request quickly.
	isNear bool
	// outgoing holds the messages of the last request, and is used again for the next, since gRPC encodes a request at once.
	outgoing []*v1.OutgoingMessage
}

type sentRequest struct {
	messages int
	at       time.Time
}

func (s *sender) run() {
	life := s.conn.Life()
	for !s.rest() {
		s.progressAt = time.Now()
		for {
			err := s.stream()
			if err == nil {
				break
			}
			if s.mayRetry(err) {
				if err = s.backoff.Pause(life, err); err == nil {
					continue
				}
			}
			s.failAll(err)
			break
		}
	}
}

func (s *sender) mayRetry(err error) bool {
	isMisnumbered := errors.Is(err, fault.OutOfOrder) || errors.Is(err, fault.UnknownProducer)
	return (isMisnumbered || s.backoff.Allows(err)) && time.Since(s.progressAt) < s.conn.Patience
}

// failAll ends all messages, so that none is stored behind one that was given up.
func (s *sender) failAll(err error) {
	certain := fault.Harmless(err)
	if e := fault.Of(err); e.Retry == fault.SameID && !fault.IsRefusal(e) {
		certain = fault.New(fault.Unreachable, "%s", e.Message)
	}
	for _, m := range s.take(slices.Concat(s.stale, s.flight, s.waiting)) {
		if m.isInDoubt {
			s.finish(s.unanswered(err), m)
		} else {
			s.finish(certain, m)
		}
	}
	if len(s.flight) > 0 && s.room.Policy.Persist {
		s.newProducer()
	}
	s.stale = nil
	s.flight = nil
	s.waiting = nil
	s.writer = nil
	s.backoff = transport.Backoff{}
}

// unanswered returns the error of a message that may be stored.
func (s *sender) unanswered(err error) error {
	return fault.New(fault.OutcomeUnknown, "publish to %s: %s", s.room.Subject, fault.Unanswered(err).Message)
}

func (s *sender) newProducer() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.replaceProducer()
}

// replaceProducer is newProducer for a caller who holds the lock.
func (s *sender) replaceProducer() {
	s.number = 1
	s.openedMs = 0
	s.isOpened = false
	s.producer = signed.Random(producerBytes)
}

func (s *sender) openProducer() {
	s.openedMs = s.conn.NowMs()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.isOpened = s.room.Policy.Persist
}

// stream works over one stream until that fails or the publisher is idle.
func (s *sender) stream() (err error) {
	opened, err := s.conn.Open(s.conn.Life(), v1.MessageService_PublishStream_FullMethodName, s.preferred.Load())
	if err != nil {
		return err
	}
	x := &exchange{Stream: opened, answers: make(chan *v1.PublishResponse, deferredRequestsMax), unguard: func() {}}
	go x.receive()
	defer func() {
		x.unguard()
		x.Close()
		s.abandon(x.sent, err)
	}()

	idle := time.NewTimer(idleTimeout)
	defer idle.Stop()
	for {
		// The next message opens a stream to the preferred node.
		if s.isEmpty() && x.tag > 0 && x.IsAvoidable(s.preferred.Load()) {
			return nil
		}
		if err := s.fill(x); err != nil {
			return err
		}
		if s.isEmpty() && s.isDismissed.Load() {
			return nil
		}

		idle.Reset(min(idleTimeout, s.group.IdleMax))
		select {
		case <-s.wake:
		case <-idle.C:
			if len(s.flight) == 0 {
				return nil
			}
		case answer, isOpen := <-x.answers:
			if !isOpen && len(s.flight) == 0 {
				return nil
			}
			if isOpen {
				err = s.settle(x, answer)
			} else if err = x.err; x.WasRefused(err) {
				x.sent = 0
			}
			if err != nil {
				x.Note(err)
				return err
			}
		}
	}
}

func (s *sender) isEmpty() bool { return len(s.waiting)+len(s.flight)+len(s.stale) == 0 }

func (x *exchange) receive() {
	defer close(x.answers)
	for {
		answer := &v1.PublishResponse{}
		if x.err = x.Receive(answer); x.err == io.EOF {
			x.err = fault.New(fault.OutcomeUnknown, "the node has ended the stream")
		}
		if x.err != nil {
			return
		}
		// An answer without a tag only reports progress.
		if answer.Request == 0 {
			continue
		}
		select {
		case x.answers <- answer:
		default:
			x.err = fault.New(fault.OutcomeUnknown, "the node has sent more answers than requests")
			return
		}
	}
}

// abandon notes that the first messages in flight were sent on a stream that has ended.
func (s *sender) abandon(sent int, err error) {
	for _, m := range s.flight[:sent] {
		m.isInDoubt = true
	}
	// An ephemeral room recognises no repetition, so its messages are sent at most once.
	if !s.room.Policy.Persist && sent > 0 {
		s.finish(s.unanswered(err), s.advance(sent)...)
	}
}

func (s *sender) advance(count int) []*Message {
	answered := s.flight[:count]
	s.flight = s.flight[count:]
	s.number += uint64(count)
	return answered
}

// fill sends requests until the window is full or no message is left.
func (s *sender) fill(x *exchange) error {
	for s.maySend(x) {
		if x.sent == len(s.flight) {
			if err := s.admit(x); err != nil || x.sent == len(s.flight) {
				return err
			}
		}
		token, err := x.NewToken()
		if err != nil {
			return err
		}
		if s.openedMs == 0 {
			s.openProducer()
		}

		batch := s.flight[x.sent:]
		batch = batch[:requestLength(batch)]
		x.tag++
		x.isDeferred = s.mayDefer(x, batch)
		request := &v1.PublishRequest{
			Request:     x.tag,
			RoomId:      s.room.RoomId,
			ProducerId:  s.Producer(),
			OpenedMs:    s.openedMs,
			FirstNumber: s.number + uint64(x.sent),
			KeptMs:      uint64(min(producerKept+s.conn.Patience, 24*time.Hour).Milliseconds()),
			Token:       token,
			Messages:    x.describe(batch),
			TtlMs:       uint64(batch[0].TTL.Milliseconds()),

			DeferAcceptance: x.isDeferred,
		}
		for _, m := range batch {
			if m.Traceparent != "" && len(request.Traceparents) < tracesMax {
				request.Traceparents = append(request.Traceparents, m.Traceparent)
			}
		}
		if len(x.requests) == 0 {
			x.unguard = x.Guard()
		}
		x.requests = append(x.requests, sentRequest{len(batch), time.Now()})
		x.sent += len(batch)
		x.Send(request)
		for _, sent := range request.Messages {
			*sent = v1.OutgoingMessage{}
		}
	}
	return nil
}

// describe returns the messages of a request.
func (x *exchange) describe(batch []*Message) []*v1.OutgoingMessage {
	for len(x.outgoing) < len(batch) {
		x.outgoing = append(x.outgoing, &v1.OutgoingMessage{})
	}
	for i, m := range batch {
		out := x.outgoing[i]
		out.ReplyTo = m.ReplyTo
		out.Upload = m.Upload
		if m.run == nil {
			out.Id = m.ID
			out.Headers = m.Headers
			out.Body = m.Body
			out.Part = m.IsPart
			continue
		}

		out.Id = m.hiddenID
		if m.run.Count > 1 {
			out.RunPosition = &m.position
		}
		// A request that repeats messages may begin inside a run.
		if i == 0 || m.position == 0 {
			out.Headers = m.run.Headers
			out.Body = m.run.Body
		}
	}
	return x.outgoing[:len(batch)]
}

// maySend reports whether the window has space for another request. An ephemeral room gets one at a time, so that a
// failure leaves no other message in doubt, and the waiting messages share a signature. Deferred requests do not count.
func (s *sender) maySend(x *exchange) bool {
	if s.room.Policy.Persist {
		return len(x.requests) < requestsMax
	}
	return len(x.requests) == 0 || x.isDeferred && len(x.requests) < deferredRequestsMax
}

// mayDefer reports whether the node may hold back the acknowledgement of a batch.
func (s *sender) mayDefer(x *exchange, batch []*Message) bool {
	bytes := 0
	for _, m := range batch {
		if bytes += m.size; !m.DefersAck || bytes > deferredBatchBytesMax {
			return false
		}
	}
	// A change of the session or of the node waits for all answers.
	keepsSession := !s.isEncrypted || s.writer != nil && s.writer.IsCurrent()
	return !s.room.Policy.Persist && keepsSession && !x.IsAvoidable(s.preferred.Load())
}

// admit encrypts or signs the next batch, and puts it in flight, unless it should wait for more messages or an answer.
func (s *sender) admit(x *exchange) error {
	if len(s.flight) == 0 {
		if s.isEmpty() {
			s.progressAt = time.Now()
		}
		s.waiting = append(s.stale, s.waiting...)
		s.stale = nil
	}
	s.waiting = s.take(s.waiting)
	if len(s.waiting) == 0 {
		return nil
	}
	if x.isNear && s.room.Policy.Persist {
		if lacking := shortfall(s.waiting, len(x.requests)); lacking != (demand{}) {
			s.want(lacking)
			return nil
		}
	}

	batch := s.waiting[:batchLength(s.waiting)]
	needsKeys := s.isEncrypted && (s.writer == nil || !s.writer.IsCurrent() || s.lacksNamer(batch))
	// Messages under the old keys may still be rejected, and later ones must not overtake them.
	if len(s.stale) > 0 || needsKeys && len(s.flight) > 0 || len(s.flight)+len(batch) > flightMax {
		s.want(untilAnswer(s.waiting))
		return nil
	}
	if needsKeys {
		if err := s.fetchKeys(batch); err != nil {
			return err
		}
	}

	if err := s.protect(batch); err != nil {
		return err
	}
	s.flight = append(s.flight, batch...)
	s.waiting = s.waiting[len(batch):]
	return nil
}

// lacksNamer reports whether a batch of an encrypted room needs the naming key, and the sender has no current one.
func (s *sender) lacksNamer(batch []*Message) bool {
	needsName := func(m *Message) bool { return m.ID != nil || e2e.HasHidden(m.Headers) }
	return s.room.Policy.Persist && slices.ContainsFunc(batch, needsName) && !s.namer.IsCurrent()
}

// fetchKeys gets the writer and the namer with which to encrypt a batch.
func (s *sender) fetchKeys(batch []*Message) (err error) {
	ctx := s.conn.Life()
	room := string(s.room.RoomId)
	switch {
	case s.writer == nil:
		s.namer = nil
		s.writer, err = s.keys.NewWriter(ctx, room)
	case !s.writer.IsCurrent():
		s.writer, err = s.writer.Renew(ctx)
	}
	if err == nil && s.lacksNamer(batch) {
		s.namer, err = s.keys.Namer(ctx, room)
	}
	if err != nil {
		s.writer = nil
	}
	return err
}

// protect encrypts or signs a batch, as its room requires. The parts of files are encrypted already.
func (s *sender) protect(batch []*Message) error {
	for len(batch) > 0 && (s.isEncrypted || s.signer != nil) {
		count := 1
		switch m := batch[0]; {
		case m.IsPart:
		case s.isEncrypted:
			var err error
			if count, err = s.sealRun(batch); err != nil {
				return err
			}
		default:
			m.Headers = s.signer.Sign(m.Headers, m.Body)
		}
		batch = batch[count:]
	}
	return nil
}

// sealRun encrypts the first messages of a batch as one run, and returns their number.
func (s *sender) sealRun(batch []*Message) (int, error) {
	batch = batch[:min(len(batch), e2e.RunMessagesMax)]
	envelopes := make([]e2e.Envelope, 0, e2e.RunMessagesMax)
	for _, m := range batch[:runLength(batch)] {
		envelopes = append(envelopes, e2e.Envelope{Headers: m.Headers, ID: m.ID.GetText(), Body: m.Body})
	}
	run, err := s.writer.Seal(envelopes, s.namer)
	if err != nil {
		return 0, err
	}

	for i, m := range batch[:run.Count] {
		m.seals++
		m.run = run
		m.position = uint32(i)
		if m.ID != nil {
			m.hiddenID = s.namer.HideID(m.ID, e2e.MessageID)
		}
	}
	return run.Count, nil
}

// settle applies the answer to the oldest request. After an error, the rest is sent again on another stream.
func (s *sender) settle(x *exchange, answer *v1.PublishResponse) error {
	if len(x.requests) == 0 || answer.Request != x.tag-uint64(len(x.requests))+1 {
		return fault.New(fault.OutcomeUnknown, "the node has answered another request than the oldest")
	}
	left := x.requests[0].messages
	x.isNear = x.isNear || time.Since(x.requests[0].at) < nearRoundTripMax
	x.requests = x.requests[1:]
	if x.unguard(); len(x.requests) > 0 {
		x.unguard = x.Guard()
	}
	if answer.Leader != 0 {
		s.Prefer(answer.Leader)
	}

	if failure := answer.Failure; failure != nil {
		err := transport.Failure(failure.Code, failure.Cause, failure.Message, failure.Outcome)
		err.RetryAfter = transport.Duration(failure.RetryAfterMs)
		if err.Code == fault.EpochStale && !s.room.Policy.Persist {
			x.sent -= left
			s.reject(s.advance(left), err)
			return nil
		}
		needsCertainty := err.Code == fault.DiskFull || !s.room.Policy.Persist
		if err.Happened == fault.No && (len(x.requests) == 0 || needsCertainty && x.isRestRefused()) {
			x.sent = 0
		}
		return err
	}

	for _, outcome := range answer.Outcomes {
		count := int(outcome.Count)
		if outcome.FirstNumber != s.number || count > left || outcome.Outcome == nil {
			break
		}
		if reject := outcome.GetReject(); reject != nil {
			err := transport.Failure(reject.Code, "", reject.Message, "")
			if err.Code == fault.OutOfOrder || err.Code == fault.UnknownProducer {
				s.renumber(x, answer, reject)
				return err
			}
			if fault.HasLostParts(err) {
				err = fault.Advise(err, "repeat the upload")
			} else if err.Code == fault.OutOfRange {
				err = LostQuestion(err)
			}
			rejected := s.advance(count)
			for _, m := range rejected {
				m.TimeMs = answer.TimeMs
			}
			s.reject(rejected, err)
		} else {
			s.accept(s.advance(count), outcome, answer)
		}
		left -= count
		x.sent -= count
		s.progressAt = time.Now()
		s.backoff = transport.Backoff{}
	}
	if left > 0 {
		return fault.New(fault.OutcomeUnknown, "the node's answer does not cover the request")
	}
	return nil
}

// isRestRefused waits for the answers to the requests behind a refused one, and reports whether they have stored nothing.
// Without those answers, a publisher that gives up on a full room could not say that its messages are not stored,
// and one of an ephemeral room could not send them through another node.
func (x *exchange) isRestRefused() bool {
	mayBeStored := func(outcome *v1.PublishOutcome) bool { return outcome.GetReject() == nil }
	for range x.requests {
		answer, isOpen := <-x.answers
		if !isOpen || slices.ContainsFunc(answer.Outcomes, mayBeStored) {
			return false
		}
		if f := answer.Failure; f != nil && transport.Failure(f.Code, f.Cause, f.Message, f.Outcome).Happened != fault.No {
			return false
		}
	}
	return true
}

// LostQuestion completes the error of a reply to a message that a restore has lost.
func LostQuestion(err *fault.Error) *fault.Error {
	return fault.Advise(fault.ForbidRetry(err), "drop the answer, or publish it as a message that is no reply")
}

// renumber moves the messages in flight to a new producer if the nodes have forgotten this one or lost its newest
// messages in a restore. Only a stream's first answer proves that, since a later request may have overtaken another.
func (s *sender) renumber(x *exchange, answer *v1.PublishResponse, reject *v1.Reject) {
	isLost := fault.Code(reject.Code) == fault.UnknownProducer || reject.Expected < s.number
	if answer.Request != 1 || !isLost {
		return
	}
	if answer.TimeMs > 0 {
		s.conn.SetClock(answer.TimeMs)
	}
	// Encrypted messages state the sequence of an earlier one, which a rollback of all disks may have lost.
	if s.isEncrypted && s.number > 1 {
		s.stale = append(s.stale, s.flight...)
		s.flight = nil
		s.writer = nil
	}
	s.newProducer()
	x.sent = 0
}

func (s *sender) reject(messages []*Message, err *fault.Error) {
	for _, m := range messages {
		if err.Code == fault.EpochStale && s.isEncrypted && m.seals < e2e.AttemptsMax {
			// The nodes look for a duplicate before they check the epoch, so no earlier attempt was stored.
			m.isInDoubt = false
			s.stale = append(s.stale, m)
			s.writer = nil
			s.namer.NoteRefusal()
		} else {
			// If an earlier attempt had been stored, the id would have this content.
			m.isInDoubt = m.isInDoubt && err.Code != fault.IDReused
			s.finish(err, m)
		}
	}
}

func (s *sender) accept(messages []*Message, outcome *v1.PublishOutcome, answer *v1.PublishResponse) {
	first := max(outcome.GetStored().GetFirstSequence(), outcome.GetDuplicate().GetFirstSequence())
	for i, m := range messages {
		if first > 0 {
			m.Sequence = first + uint64(i)
		}
		m.TimeMs = answer.TimeMs
		// Without an id, a duplicate is merely this publisher's own repetition.
		m.IsDuplicate = outcome.GetDuplicate() != nil && m.ID != nil
		if m.run == nil {
			continue
		}
		// Later readers do not see a message whose time to live is over, so no other message may refer to it.
		if s.writer != nil && outcome.GetStored() != nil && m.TTL == 0 {
			s.writer.NoteStored(m.run.Slot(m.position), m.Sequence)
		}
		// Messages are answered in order, so no other one of the run is in flight.
		if int(m.position) == m.run.Count-1 {
			m.run.Recycle()
		}
	}
	s.finish(nil, messages...)
}
