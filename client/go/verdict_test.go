package unibus

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"unibus/internal/fault"
	v1 "unibus/v1"
)

func TestOtherContentUnderAKnownIDFailsUnlessTheFirstIsKept(t *testing.T) {
	logged := warnings(t)
	for _, options := range [][]RoomOption{{}, {Plaintext()}, {Plaintext(), Signed()}} {
		s := newScene(t, options...)
		first := ok(s.room.Publish(s.ctx, []byte("paid"), ID("order-7")))
		reused := ok(s.room.Enqueue(s.ctx, []byte("refunded"), ID("order-7")))
		ok(s.room.Publish(s.ctx, []byte("later")))

		err := errorOf(reused.Wait(s.ctx))
		fails(t, err, ErrIDReused, "KeepFirst")
		same(t, "happened", fault.Of(err).Happened, HappenedNone)
		var verdict Comparison
		for _, wanted := range []*Comparison{nil, &verdict} {
			kept := ok(s.room.Publish(s.ctx, []byte("refunded"), ID("order-7"), KeepFirst(), Verdict(wanted)))
			same(t, "kept", kept, Ack{Sequence: first.Sequence, Time: kept.Time, Duplicate: true})
		}
		same(t, "verdict", verdict, ContentDifferent)
		fails(t, errorOf(s.room.Publish(s.ctx, nil, KeepFirst())), ErrInvalid, "without an ID")
		same(t, "stored", texts(t, s.room), "paid later")
	}
	same(t, "warnings", logged.count("DUPLICATE"), 0)
}

func TestADuplicateWhoseComparisonIsGivenUpIsNoSuccess(t *testing.T) {
	s := newScene(t)
	room := ok(s.diskless().Room(s.ctx, s.room.Subject()))
	ok(room.Publish(s.ctx, []byte("paid"), ID("order-7")))
	brief, cancel := context.WithCancel(s.ctx)
	resume := make(chan struct{})
	tell(&s.liar, func(*v1.PublishResponse) {
		cancel()
		<-resume
	})
	pending := ok(room.Enqueue(s.ctx, []byte("refunded"), ID("order-7")))

	fails(t, errorOf(pending.Wait(brief)), ErrCancelled, "only with the same ID")
	close(resume)
	fails(t, errorOf(pending.Wait(s.ctx)), ErrIDReused, "")
}

func TestACancelledPublishWithoutAnIDIsNotToldToRepeat(t *testing.T) {
	s := newScene(t)
	room := ok(s.diskless().Room(s.ctx, s.room.Subject()))
	brief, cancel := context.WithCancel(s.ctx)
	resume := make(chan struct{})
	defer close(resume)
	tell(&s.liar, func(*v1.GetAudienceResponse) {
		cancel()
		<-resume
	})

	fails(t, errorOf(room.Publish(brief, nil)), ErrCancelled, "read the room before you publish it again")
}

func TestEnqueuedDuplicatesEachGetTheirVerdict(t *testing.T) {
	ctx := limited(t)
	room := ok(connect(t).EnsureRoom(ctx, unique("verdicts.r")))
	publish := func(changed int) []Comparison {
		verdicts := make([]Comparison, 300)
		var pending []*Pending
		for i := range verdicts {
			body := fmt.Append(nil, i == changed)
			pending = append(pending, ok(room.Enqueue(ctx, body, ID(fmt.Sprint(i)), KeepFirst(), Verdict(&verdicts[i]))))
		}
		for _, p := range pending {
			ok(p.Wait(ctx))
		}
		return verdicts
	}

	same(t, "a new id", publish(-1)[0], "")
	for i, verdict := range publish(280) {
		same(t, "a repetition", verdict == ContentSame, i != 280)
		same(t, "other content", verdict == ContentDifferent, i == 280)
	}
}

func TestADuplicateWithoutAComparableDigestIsRead(t *testing.T) {
	ctx := limited(t)
	room := ok(connect(t).EnsureRoom(ctx, unique("verdicts.r")))
	message := ok(room.Publish(ctx, []byte("paid"), WithHeader("a", "1")))
	file := ok(room.PutFile(ctx, "report", strings.NewReader("May")))
	headers := []*v1.Header{{Name: "a", Value: "1"}}
	compare := func(j judgement) Comparison {
		stored := storedMessages{room: room, reader: room.newReader(), pageSize: 1}
		return ok(stored.compare(ctx, &j))
	}

	paid := func(headers []*v1.Header) judgement {
		return judgement{sequence: message.Sequence, hash: hashMessage(headers, []byte("paid"))}
	}
	same(t, "same", compare(paid(headers)), ContentSame)
	same(t, "headers", compare(paid(nil)), ContentDifferent)
	same(t, "file", compare(judgement{sequence: file.Sequence, isFile: true}), ContentDifferent)
}

func TestAFloodOfDuplicatesGivesOneWarningPerInterval(t *testing.T) {
	var quiet quietPeriod
	now := time.Now()
	for i := range 1000 {
		_, isDue := quiet.admit(now, skippedInterval)
		same(t, "due", isDue, i == 0)
	}
	leftOut, _ := quiet.admit(now.Add(skippedInterval), skippedInterval)
	same(t, "left out", leftOut, 999)
}
