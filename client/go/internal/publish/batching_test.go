package publish

import (
	"slices"
	"testing"
	"time"

	v1 "unibus/v1"
)

func TestARepeatedRequestEndsWithARun(t *testing.T) {
	var flight []*Message
	for i := range 10 + batchMax + 64 {
		flight = append(flight, &Message{position: uint32(i % 64)})
	}
	for skipped, expected := range map[int]int{0: batchMax, 10: batchMax - 10, 200: len(flight) - 200} {
		if found := requestLength(flight[skipped:]); found != expected {
			t.Errorf("from message %d: found %d messages, expected %d", skipped, found, expected)
		}
	}
}

func TestTheMessageOfAFileSharesNoRun(t *testing.T) {
	batch := []*Message{{}, {}, {IsPart: true}, {}, {Upload: &v1.Upload{}}, {}, {}}
	for first, expected := range map[int]int{0: 2, 3: 1, 4: 1, 5: 2} {
		if found := runLength(batch[first:]); found != expected {
			t.Errorf("from message %d: found a run of %d, expected %d", first, found, expected)
		}
	}
}

func TestTheSenderWakesWhenARequestIsWorthSending(t *testing.T) {
	waiting := []*Message{{size: 1}, {size: 1}}
	for _, next := range []*Message{{size: 1}, {size: 5 << 10}, {size: 1, TTL: time.Second}} {
		for unanswered := 1; unanswered <= 2; unanswered++ {
			wanted := shortfall(waiting, unanswered)
			for count := 1; count <= batchMax; count++ {
				queue := slices.Repeat([]*Message{next}, count)
				leaves := shortfall(slices.Concat(waiting, queue), unanswered) == demand{}
				if wakes := wanted.isMetBy(queue, count*next.size); wakes != leaves {
					t.Errorf("%d messages of %d bytes: found %v, expected %v", count, next.size, wakes, leaves)
				}
			}
		}
	}
}

func TestFurtherRequestsWaitUntilTheyAreWorthIt(t *testing.T) {
	small := func(count int) []*Message { return slices.Repeat([]*Message{{size: 1}}, count) }
	for name, c := range map[string]struct {
		waiting    []*Message
		unanswered int
		leaves     bool
	}{
		"the first":                      {small(1), 0, true},
		"a small second":                 {small(secondBatchMin - 1), 1, false},
		"a second with many messages":    {small(secondBatchMin), 1, true},
		"a second with many bytes":       {[]*Message{{size: secondBatchBytesMin}}, 1, true},
		"a third that is not full":       {small(batchMax - 1), 2, false},
		"a third with all messages":      {small(batchMax), 2, true},
		"a third with all bytes":         {[]*Message{{size: batchBytesTarget}}, 2, true},
		"one that no message could join": {append(small(1), &Message{TTL: time.Second}), 2, true},
	} {
		if found := shortfall(c.waiting, c.unanswered) == (demand{}); found != c.leaves {
			t.Errorf("%s: found %v, expected %v", name, found, c.leaves)
		}
	}
}
