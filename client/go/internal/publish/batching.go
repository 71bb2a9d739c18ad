package publish

// This file decides which messages share a request, and when it leaves.

import (
	"math"
	"time"
)

const (
	batchMax         = 256
	batchBytesTarget = 256 << 10

	// These are the values of the Rust SDK. A second request leaves for a near node once it has this many messages or bytes.
	secondBatchMin      = 8
	secondBatchBytesMin = 16 << 10
	// A node is near once it has answered within this time. Waiting for a distant one would add noticeable latency.
	nearRoundTripMax = 15 * time.Millisecond
)

// batchLength returns how many of the first messages share a request.
func batchLength(messages []*Message) int {
	bytes := 0
	for i, m := range messages {
		if i == batchMax || bytes >= batchBytesTarget || m.TTL != messages[0].TTL {
			return i
		}
		bytes += m.size
	}
	return len(messages)
}

// requestLength is batchLength for messages that are encrypted already. A request ends with a run if it can, because
// the nodes store a record whole only if one request has all its messages.
func requestLength(messages []*Message) int {
	count := batchLength(messages)
	if count < len(messages) && int(messages[count].position) < count {
		return count - int(messages[count].position)
	}
	return count
}

// runLength returns how many of the first messages of a batch may share a run.
func runLength(batch []*Message) int {
	for i, m := range batch {
		if m.IsPart || m.Upload != nil {
			return max(i, 1)
		}
	}
	return len(batch)
}

// demand is what must join the waiting messages before they leave: a number of messages, a number of bytes, or a
// message with another time to live. Any message meets the zero value.
type demand struct {
	messages, bytes int
	ttl             time.Duration
}

// untilAnswer is the demand of a sender that cannot send before it has an answer.
func untilAnswer(waiting []*Message) demand { return demand{math.MaxInt, math.MaxInt, waiting[0].TTL} }

func (d demand) isMetBy(queue []*Message, bytes int) bool {
	return len(queue) >= d.messages || bytes >= d.bytes || queue[len(queue)-1].TTL != d.ttl
}

// shortfall returns what waiting messages lack to leave for a near node that has a number of unanswered requests. It is
// zero if they are worth sending.
//
// The first request leaves at once. Further ones with only a few messages would each cost a signature and a commit, which
// is more than the time that they save (Nagle, RFC 896). From the third on, requests must be full.
func shortfall(waiting []*Message, unanswered int) demand {
	if unanswered == 0 || batchLength(waiting) < len(waiting) {
		return demand{}
	}
	lacking := demand{batchMax, batchBytesTarget, waiting[0].TTL}
	if unanswered == 1 {
		lacking = demand{secondBatchMin, secondBatchBytesMin, waiting[0].TTL}
	}
	for _, m := range waiting {
		lacking.messages--
		lacking.bytes -= m.size
	}
	if lacking.messages <= 0 || lacking.bytes <= 0 {
		return demand{}
	}
	return lacking
}
