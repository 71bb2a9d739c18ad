package unibus

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"time"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/signed"
	"unibus/internal/timetable"
	v1 "unibus/v1"
)

// firingHeaders are set by the nodes. A worker that delays a received message again passes them on.
var firingHeaders = []string{"unibus-schedule", "unibus-due", "unibus-missed"}

// Delay has the cluster hold a message, and publish it after this time. The [Ack] says that a majority of the nodes
// holds it, and has its name and due time in place of a sequence.
//
// With an [ID], a repeat has no effect, even if the message was published or cancelled since. The ids of delayed
// messages are separate from those of other messages. A delayed message has at most 64 KiB and no [TTL], and keeps no
// order with other messages.
func Delay(delay time.Duration) PublishOption { return dueAt(After(delay)) }

// DelayUntil is like [Delay], until a time. A time in the past publishes the message at once. The zero time is refused.
func DelayUntil(at time.Time) PublishOption { return dueAt(At(at)) }

func dueAt(when When) PublishOption { return func(o *publishOptions) { o.due = &when } }

// delayedMessage is a message that waits as a schedule. Its result is set when it is answered.
type delayedMessage struct {
	write
	keepsFirst bool

	due         time.Time
	isDuplicate bool
	content     Comparison
}

// submitDelayed begins the put of the schedule as which the message of p waits.
func (r *Room) submitDelayed(ctx context.Context, p *Pending, o publishOptions) error {
	m := &p.message
	d, err := r.newDelayed(m.Body, o)
	if err != nil {
		return err
	}
	s := r.state.Load()
	if s == nil {
		if s, err = r.State(ctx); err != nil {
			return fault.Harmless(err)
		}
	}

	p.delayed = d
	if o.id != nil {
		p.judgement = &judgement{keepsFirst: o.keepsFirst, pending: p}
		m.ID = d.id
	}
	return r.publisher.Bypass(ctx, m, func(ctx context.Context) error {
		err := s.putDelayed(ctx, d)
		m.TimeMs = r.bus.conn.NowMs()
		return err
	})
}

// judgeDelayed gives the verdict on a delayed message with an id, whose put has ended.
func (r *Room) judgeDelayed(j *judgement, d *delayedMessage, err error) {
	if j.isSkipped = d.isDuplicate; err != nil {
		j.finish(err)
	} else {
		r.conclude(j, d.content)
	}
}

// newDelayed checks a delayed message, and gives it the name and the digest that client/src/state/ gives it. The name
// comes from the id, so that a repeat finds the waiting message even after the room has forgotten that id. In an
// encrypted room, the write replaces the name with a keyed one, which the digest does not depend on.
func (r *Room) newDelayed(body []byte, o publishOptions) (*delayedMessage, error) {
	d := &delayedMessage{write: write{kind: scheduleKind, body: body, times: o.due.times}, keepsFirst: o.keepsFirst}
	d.headers = slices.DeleteFunc(slices.Clone(o.headers), func(header *v1.Header) bool {
		return slices.Contains(firingHeaders, header.Name)
	})
	if err := timetable.Check(d.times); err != nil {
		return nil, err
	}
	if o.id == nil {
		d.name = "pub-" + hex.EncodeToString(signed.Random(e2e.DelayedTagBytes))
		return d, d.check()
	}

	d.name = r.unkeyedDelayedName(o.id.Text)
	// The length of a delay may depend on the moment of the call, so it is not compared.
	times := "after"
	if at, isFixed := d.times.Times.(*v1.Timetable_AtMs); isFixed {
		times = fmt.Sprint("at ", at.AtMs)
	}
	hash := hashFields([]string{"", d.name, "", times}, d.headers, body)
	d.id = &v1.MessageId{Text: o.id.Text, Digest: r.digest(o.id.Text, hash)}
	d.messageID = o.id.Text
	IfAbsent()(&d.writeOptions)
	return d, d.check()
}

// unkeyedDelayedName returns the name under which a delayed message with an id waits in a plaintext room.
func (r *Room) unkeyedDelayedName(id string) string {
	tag := sha256.Sum256([]byte(r.bus.User() + "\x00" + id))
	return "pub-" + hex.EncodeToString(tag[:e2e.DelayedTagBytes])
}

// putDelayed writes a delayed message, and records the result in it.
func (s *State) putDelayed(ctx context.Context, d *delayedMessage) error {
	answer, err := s.decide(ctx, &d.write)
	isRefused := d.id != nil && errors.Is(err, fault.IDReused)
	if isRefused && d.keepsFirst {
		// Without a digest, the nodes have nothing to compare, and repeat their answer to the first put.
		d.id = &v1.MessageId{Text: d.id.Text}
		answer, err = s.decide(ctx, &d.write)
	}
	switch {
	case err != nil:
		return err
	case answer.Outcome == v1.WriteOutcome_WRITE_OUTCOME_CONDITION_FAILED:
		return s.compareWithWaiting(ctx, d)
	case answer.Outcome != v1.WriteOutcome_WRITE_OUTCOME_DONE:
		return unexpected(answer)
	}

	d.due = dueTime(answer.DueMs)
	d.isDuplicate = answer.Duplicate != nil
	switch match := answer.GetDuplicate(); {
	case !d.isDuplicate:
		// A new id has no verdict.
	case isRefused || match == v1.ContentMatch_CONTENT_MATCH_DIFFERENT:
		d.content = ContentDifferent
	case match == v1.ContentMatch_CONTENT_MATCH_SAME:
		d.content = ContentSame
	default:
		d.content = ContentUnknown
	}
	return nil
}

// compareWithWaiting gives the verdict on the repeat of a message that still waits, and whose id the room has forgotten.
// Times are not compared, because signing a message again changes their form.
func (s *State) compareWithWaiting(ctx context.Context, d *delayedMessage) error {
	d.isDuplicate = true
	d.content = ContentUnknown
	first, err := s.get(ctx, scheduleKind, d.name)
	if errors.Is(err, ErrNotFound) {
		return nil
	} else if err != nil {
		return err
	}

	d.due = first.Due
	switch {
	case first.unreadable != nil:
	case hashMessage(first.content.Headers, first.content.Body) == hashMessage(d.headers, d.body):
		d.content = ContentSame
	default:
		d.content = ContentDifferent
	}
	return nil
}
