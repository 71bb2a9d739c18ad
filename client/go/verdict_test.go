package unibus

import (
	"fmt"
	"strings"
	"testing"
	"time"

	v1 "unibus/v1"
)

func TestEnqueuedDuplicatesEachGetTheirVerdict(t *testing.T) {
	ctx := limited(t)
	room := ok(connect(t).EnsureRoom(ctx, unique("verdicts.r")))
	publish := func(changed int) []Comparison {
		verdicts := make([]Comparison, 300)
		var pending []*Pending
		for i := range verdicts {
			body := fmt.Append(nil, i == changed)
			pending = append(pending, ok(room.Enqueue(ctx, body, ID(fmt.Sprint(i)), Verdict(&verdicts[i]))))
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

func TestANewIDIsInDoubtOnlyInARoomThatHasForgottenIDsEarly(t *testing.T) {
	same(t, "a day", verdictOnNewID(24*time.Hour), "")
	same(t, "not stated", verdictOnNewID(0), "")
	same(t, "ten minutes", verdictOnNewID(10*time.Minute), ContentUnknown)
}

func TestAFloodOfDuplicatesGivesOneWarningPerInterval(t *testing.T) {
	var g judge
	kind := warningKind{true, ContentDifferent}
	now := time.Now()
	for i := range 1000 {
		_, isDue := g.admit(kind, now)
		same(t, "due", isDue, i == 0)
	}
	leftOut, _ := g.admit(kind, now.Add(skippedInterval))
	same(t, "left out", leftOut, 999)
}
