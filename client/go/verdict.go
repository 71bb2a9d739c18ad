package unibus

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/publish"
	v1 "unibus/v1"
)

const (
	// The nodes look up this many ids in one call.
	lookUpIDsMax = 256
	// A room warns of skipped messages at most at this interval.
	skippedInterval = 10 * time.Second
)

// Comparison is the verdict on a message or file with an [ID]. It is empty if the id is new.
type Comparison string

// The verdicts.
const (
	// ContentSame means that the room has skipped a true repetition.
	ContentSame Comparison = "same"
	// ContentDifferent means that the room has skipped other content, as [KeepFirst] allows.
	ContentDifferent Comparison = "different"
	// ContentUnknown means that a duplicate was not compared, because the first message is deleted or unreadable. The
	// SDK logs that, unless the message has [KeepFirst].
	ContentUnknown Comparison = "unknown"
)

// Verdict has [Room.Publish], [Pending.Wait], [Message.Reply] or [Room.PutFile] write the verdict to content when it
// succeeds.
func Verdict(content *Comparison) PublishOption {
	return func(o *publishOptions) { o.verdict = content }
}

// judgement is the verdict on one message with an id.
type judgement struct {
	id *v1.MessageId
	// hash is set for a file, and in an encrypted room.
	hash       contentHash
	isFile     bool
	keepsFirst bool
	// wantsVerdict is true if the program has passed [Verdict].
	wantsVerdict bool
	// pending is nil for a file that was not sent.
	pending *Pending
	// release ends the wait of [Bus.Close] for a comparison.
	release func()

	// The result is set before given.
	given     publish.Signal
	sequence  uint64
	isSkipped bool
	content   Comparison
	err       error
}

// judge gives the messages of a room their verdicts. Its goroutine runs only while duplicates wait to be compared.
type judge struct {
	mu        sync.Mutex
	waiting   []*judgement
	isRunning bool
	// quiet limits the warnings about duplicates that cannot be compared.
	quiet quietPeriod
}

type quietPeriod struct {
	until   time.Time
	leftOut int
}

// newJudgement prepares the verdict on a message with an id. The id gets a digest unless the nodes can compare the
// message itself.
func (r *Room) newJudgement(body []byte, o publishOptions, pending *Pending) *judgement {
	j := &judgement{
		id:           o.id,
		isFile:       o.fileHash != nil,
		keepsFirst:   o.keepsFirst,
		wantsVerdict: o.verdict != nil,
		pending:      pending,
	}
	switch {
	case j.isFile:
		j.hash = *o.fileHash
	case r.Encrypted():
		j.hash = hashMessage(o.headers, body)
	default:
		return j
	}
	j.id.Digest = r.digest(j.id.Text, j.hash)
	return j
}

// judgeAnswer begins the verdict on a message that the nodes have answered. It does not wait.
func (r *Room) judgeAnswer(j *judgement, m *publish.Message) {
	isKept := j.keepsFirst && errors.Is(m.Err, fault.IDReused)
	j.sequence = m.Sequence
	j.isSkipped = m.IsDuplicate || isKept

	switch {
	case m.Err != nil && !isKept:
		j.finish(m.Err)
	case !j.isSkipped:
		j.finish(nil)
	case !isKept && !r.Encrypted():
		// The nodes would have refused different content.
		r.conclude(j, ContentSame)
	case !isKept && j.keepsFirst && !j.wantsVerdict:
		// No verdict could change the result.
		j.finish(nil)
	default:
		r.queueComparison(j)
	}
}

func (r *Room) queueComparison(j *judgement) {
	j.release = r.publisher.Hold()
	r.judge.mu.Lock()
	defer r.judge.mu.Unlock()
	r.judge.waiting = append(r.judge.waiting, j)
	if !r.judge.isRunning {
		r.judge.isRunning = true
		go r.compareWaiting(r.bus.conn.Life())
	}
}

// compareSkipped gives the verdict on a file that was not sent, because the message at a sequence has its id.
func (r *Room) compareSkipped(ctx context.Context, sequence uint64, o publishOptions) error {
	j := r.newJudgement(nil, o, nil)
	j.sequence, j.isSkipped = sequence, true
	r.queueComparison(j)
	if !awaitClosed(ctx, j.given.Done()) {
		return fault.Ended(ctx)
	}
	if j.err == nil && o.verdict != nil {
		*o.verdict = j.content
	}
	return j.err
}

// take returns the next duplicates. If there are none, the goroutine must end.
func (g *judge) take() []*judgement {
	g.mu.Lock()
	defer g.mu.Unlock()
	count := min(len(g.waiting), lookUpIDsMax)
	taken := g.waiting[:count]
	g.waiting = g.waiting[count:]
	g.isRunning = count > 0
	return taken
}

// compareWaiting asks the nodes to compare digests, and reads the first messages for which they cannot.
func (r *Room) compareWaiting(ctx context.Context) {
	for duplicates := r.judge.take(); len(duplicates) > 0; duplicates = r.judge.take() {
		found, err := r.findIDs(ctx, duplicates)
		stored := storedMessages{room: r, reader: r.newReader(), pageSize: uint32(len(duplicates))}
		for i, j := range duplicates {
			var known *v1.FoundId
			if i < len(found) {
				known = found[i]
			}
			// A refusal does not name the first message.
			if runs := known.GetRuns(); j.sequence == 0 && len(runs) > 0 {
				j.sequence = runs[0].FirstSequence
			}

			content := ContentUnknown
			switch match := known.GetContent(); {
			case !r.Encrypted() && !j.isFile:
				// Only a message that the nodes have refused as different gets here.
				if err == nil || !isOutage(ctx, err) {
					content = ContentDifferent
				}
			case match == v1.ContentMatch_CONTENT_MATCH_SAME:
				content = ContentSame
			case match == v1.ContentMatch_CONTENT_MATCH_DIFFERENT:
				content = ContentDifferent
			case err == nil:
				// After a failure, each further message would wait out the same outage.
				content, err = stored.compare(ctx, j)
			}

			if content == ContentUnknown && err != nil && isOutage(ctx, err) {
				j.finish(r.notCompared(err))
			} else {
				r.conclude(j, content)
			}
			j.release()
		}
	}
}

// isOutage reports whether a comparison that has failed with err may succeed when the message is published again.
func isOutage(ctx context.Context, err error) bool { return fault.IsTransient(err) || ctx.Err() != nil }

func (r *Room) notCompared(cause error) error {
	const problem = "publish to %s: the room has a message with this id, but the two could not be compared: %s"
	err := fault.New(fault.OutcomeUnknown, problem, r.Subject(), fault.Of(cause).Message)
	return fault.Advise(err, "publish it again with the same ID")
}

// findIDs returns what the room remembers about the ids.
func (r *Room) findIDs(ctx context.Context, duplicates []*judgement) ([]*v1.FoundId, error) {
	var namer *e2e.Namer
	if r.Encrypted() {
		var err error
		if namer, err = r.bus.keys.Namer(ctx, r.id); err != nil {
			return nil, err
		}
	}

	request := &v1.PublishRequest{RoomId: []byte(r.id)}
	for _, j := range duplicates {
		id := j.id
		if namer != nil {
			id = namer.HideID(id, e2e.MessageID)
		}
		request.FindIds = append(request.FindIds, id)
	}
	answer, err := v1.NewMessageServiceClient(r.bus.conn).Publish(ctx, request)
	return answer.GetFoundIds(), err
}

// storedMessages reads messages by sequence. It reads ahead, because most requested sequences are consecutive.
type storedMessages struct {
	room     *Room
	reader   *e2e.Reader
	pageSize uint32
	page     []*v1.Delivery
}

// read returns nil if the message is deleted.
func (s *storedMessages) read(ctx context.Context, sequence uint64) (*v1.StoredMessage, error) {
	if len(s.page) == 0 || sequence < s.page[0].Sequence || sequence > s.page[len(s.page)-1].Sequence {
		var err error
		s.page, err = s.room.bus.fetchRange(ctx, s.room.id, sequence, s.pageSize)
		if err != nil && !errors.Is(err, fault.OutOfRange) {
			return nil, err
		}
	}
	for _, delivery := range s.page {
		if delivery.Sequence == sequence {
			return delivery.GetMessage(), nil
		}
	}
	return nil, nil
}

// compare compares a duplicate with the message or file that was first stored under its id.
func (s *storedMessages) compare(ctx context.Context, j *judgement) (Comparison, error) {
	stored, err := s.read(ctx, j.sequence)
	if stored == nil {
		return ContentUnknown, err
	}
	entry := e2e.Entry{Room: s.room.id, Subject: s.room.Subject(), Sequence: j.sequence, Message: stored}
	opened, err := s.reader.Open(ctx, entry)
	if err != nil || opened.Unreadable != nil {
		return ContentUnknown, err
	}

	hash := hashMessage(opened.Headers, opened.Body)
	if blob := (&v1.Blob{}); j.isFile && namesFile(opened.Headers) && proto.Unmarshal(opened.Body, blob) == nil {
		sum := sha256.New()
		if err := s.room.getParts(ctx, blob, sum); err != nil && isOutage(ctx, err) {
			return ContentUnknown, err
		} else if err != nil {
			return ContentUnknown, nil
		}
		hash = hashFile(blob.Name, opened.Headers, sum.Sum(nil))
	}
	if hash != j.hash {
		return ContentDifferent, nil
	}
	return ContentSame, nil
}

func namesFile(headers []*v1.Header) (isFile bool) {
	for _, header := range headers {
		if header.Name == typeHeader {
			isFile = header.Value == fileType
		}
	}
	return isFile
}

// conclude gives a message the result that follows from its verdict.
func (r *Room) conclude(j *judgement, content Comparison) {
	j.content = content
	switch {
	case content == ContentDifferent && !j.keepsFirst:
		const problem = "publish to %s: the message was not stored, because its id was already used for different content"
		err := fault.New(fault.IDReused, problem, r.Subject())
		if j.sequence > 0 {
			err.Message += fmt.Sprint(", at sequence ", j.sequence)
		}
		j.finish(err)
		return
	case content == ContentUnknown && !j.keepsFirst:
		r.warnUnchecked(j)
	}
	j.finish(nil)
}

// finish passes the result to the waiting callers.
func (j *judgement) finish(err error) {
	j.err = err
	if j.pending != nil {
		j.pending.end(j.sequence, err)
	}
	j.given.Set()
}

func (r *Room) warnUnchecked(j *judgement) {
	const problem = "a message was dropped, because its id was already used for content that this device cannot " +
		"compare; if it differs, publish it with another id"
	r.judge.mu.Lock()
	leftOut, isDue := r.judge.quiet.admit(time.Now(), skippedInterval)
	r.judge.mu.Unlock()
	if isDue {
		fault.Warn("DUPLICATE_UNCHECKED", problem,
			"room", r.Subject(), "sequence", j.sequence, "more_since_last_warning", leftOut)
	}
}

// admit reports whether a warning is due, and how many were left out since the last one.
func (q *quietPeriod) admit(now time.Time, interval time.Duration) (leftOut int, isDue bool) {
	if now.Before(q.until) {
		q.leftOut++
		return 0, false
	}
	leftOut = q.leftOut
	*q = quietPeriod{until: now.Add(interval)}
	return leftOut, true
}
