package publish

import (
	"slices"
	"testing"
	"time"
)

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
		if found := isWorthSending(c.waiting, c.unanswered); found != c.leaves {
			t.Errorf("%s: found %v, expected %v", name, found, c.leaves)
		}
	}
}
