package unibus

import (
	"context"
	"crypto/sha256"
	"errors"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/feature"
	v1 "unibus/v1"
)

const (
	// A room remembers ids for a day. A node may understate that a little, because its clock differs from the log's.
	fullIDsReach = 24*time.Hour - time.Minute
	// The nodes look up this many ids in one call.
	lookUpIDsMax = 256
	// A room logs each kind of warning about skipped messages at most at this interval.
	skippedInterval = 10 * time.Second
	// A busy room forgets ids early all day, so that warning is rarer.
	forgottenInterval = time.Hour
)

// Comparison is the verdict on a message or file with an [ID]. It is empty if the id is new.
type Comparison string

// The SDK logs a warning for the verdicts other than ContentSame.
const (
	// ContentSame means that the room has skipped a true repetition.
	ContentSame Comparison = "same"
	// ContentDifferent means that an encrypted room has dropped other content. Other rooms return [ErrIDReused].
	ContentDifferent Comparison = "different"
	// ContentUnknown means that nothing was checked. A duplicate's first message is deleted or unreadable. A message
	// that was stored may be a repetition, because its room has forgotten ids early.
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
	hash     contentHash
	isFile   bool
	sequence uint64
	// release ends the wait of [Bus.Close] for a comparison.
	release func()

	// content is set when done is closed.
	done    chan struct{}
	content Comparison
}

// judge gives the messages of a room their verdicts. Its goroutine runs only while duplicates wait to be compared.
type judge struct {
	mu        sync.Mutex
	waiting   []*judgement
	isRunning bool
	quiet     map[warningKind]*quietPeriod
}

type warningKind struct {
	isSkipped bool
	content   Comparison
}

type quietPeriod struct {
	until   time.Time
	leftOut int
}

// newJudgement prepares the verdict on a message with an id. The id gets a digest unless the nodes can compare the
// message itself.
func (r *Room) newJudgement(body []byte, o publishOptions) *judgement {
	j := &judgement{id: &v1.MessageId{Text: o.id.Text}, isFile: o.fileHash != nil, done: make(chan struct{})}
	switch {
	case j.isFile:
		j.hash = *o.fileHash
	case r.Encrypted():
		j.hash = hashMessage(o.headers, body)
	default:
		return j
	}
	if r.level.Load() >= feature.BatchIDs {
		j.id.Digest = r.digest(j.id.Text, j.hash)
	}
	return j
}

// verdictOnNewID returns the verdict on a stored message, in a room that remembers every id for the time reach. That
// time is 0 if no node has stated it.
func verdictOnNewID(reach time.Duration) Comparison {
	if reach > 0 && reach < fullIDsReach {
		return ContentUnknown
	}
	return ""
}

// judgeAnswer begins the verdict on a message that the nodes have answered. It does not wait.
func (r *Room) judgeAnswer(j *judgement, isDuplicate bool) {
	switch {
	case !isDuplicate:
		r.conclude(j, false, verdictOnNewID(r.publisher.IDsReach()))
	case !r.Encrypted():
		// The nodes would have refused different content.
		r.conclude(j, true, ContentSame)
	default:
		j.release = r.publisher.Hold()
		r.judge.mu.Lock()
		defer r.judge.mu.Unlock()
		r.judge.waiting = append(r.judge.waiting, j)
		if !r.judge.isRunning {
			r.judge.isRunning = true
			go r.compareWaiting(r.bus.conn.Life())
		}
	}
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
			match := v1.ContentMatch_CONTENT_MATCH_UNSPECIFIED
			if i < len(found) {
				match = found[i].GetContent()
			}
			content := ContentUnknown
			switch {
			case match == v1.ContentMatch_CONTENT_MATCH_SAME:
				content = ContentSame
			case match == v1.ContentMatch_CONTENT_MATCH_DIFFERENT:
				content = ContentDifferent
			case err == nil:
				// After a failure, each further message would wait out the same outage.
				content, err = stored.compare(ctx, j)
			}
			r.conclude(j, true, content)
			j.release()
		}
	}
}

// findIDs returns what the room remembers about the ids, or nothing if the nodes are too old to tell.
func (r *Room) findIDs(ctx context.Context, duplicates []*judgement) ([]*v1.FoundId, error) {
	if r.level.Load() < feature.BatchIDs {
		return nil, nil
	}
	request := &v1.PublishRequest{RoomId: []byte(r.id)}
	for _, j := range duplicates {
		request.FindIds = append(request.FindIds, j.id)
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
		if s.room.getParts(ctx, blob, sum) != nil {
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

// conclude warns of a verdict, and passes it to the waiting callers.
func (r *Room) conclude(j *judgement, isSkipped bool, content Comparison) {
	j.content = content
	defer close(j.done)
	if content == "" || content == ContentSame {
		return
	}
	leftOut, isDue := r.judge.admit(warningKind{isSkipped, content}, time.Now())
	if !isDue {
		return
	}

	const dropped = "a message was dropped, because its id was already used for "
	details := []any{"room", r.Subject(), "sequence", j.sequence, "more_since_last_warning", leftOut}
	switch {
	case content == ContentDifferent:
		fault.Warn("DUPLICATE_DIFFERS", dropped+"different content; publish it with another id", details...)
	case isSkipped:
		const problem = "content that this device cannot compare; if it differs, publish it with another id"
		fault.Warn("DUPLICATE_UNCHECKED", dropped+problem, details...)
	default:
		const problem = "a message was stored, but may be a repetition, because the room has more ids than it can " +
			"remember for a day; if it was published before, readers get it twice; spread the ids over more rooms"
		fault.Warn("DUPLICATE_UNCHECKED", problem, details...)
	}
}

// admit reports whether a warning is due, and how many of its kind were left out since the last one.
func (g *judge) admit(kind warningKind, now time.Time) (leftOut int, isDue bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if period := g.quiet[kind]; period != nil && now.Before(period.until) {
		period.leftOut++
		return 0, false
	} else if period != nil {
		leftOut = period.leftOut
	}

	interval := forgottenInterval
	if kind.isSkipped {
		interval = skippedInterval
	}
	if g.quiet == nil {
		g.quiet = map[warningKind]*quietPeriod{}
	}
	g.quiet[kind] = &quietPeriod{until: now.Add(interval)}
	return leftOut, true
}
