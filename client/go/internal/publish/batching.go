package publish

// This file decides which messages share a request, and when it leaves.

import "time"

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

// isWorthSending reports whether waiting messages leave for a near node that has a number of unanswered requests.
//
// The first request leaves at once. Further ones with only a few messages would each cost a signature and a commit, which
// is more than the time that they save (Nagle, RFC 896). From the third on, requests must be full.
func isWorthSending(waiting []*Message, unanswered int) bool {
	if unanswered == 0 || batchLength(waiting) < len(waiting) {
		return true
	}
	bytes := 0
	for _, m := range waiting {
		bytes += m.size
	}
	if unanswered == 1 {
		return len(waiting) >= secondBatchMin || bytes >= secondBatchBytesMin
	}
	return len(waiting) >= batchMax || bytes >= batchBytesTarget
}
