package unibus

import (
	"slices"
	"strings"

	"unibus/internal/fault"
)

// A job that had to wait for an earlier handler of the same job or key is delivered again after this time.
const blockedDelayMs = 1000

// claims keeps a worker from running a job beside its own earlier run of that job, or of another one with the same key.
// The consumer delivers such a job only after the earlier delivery is over, but a handler may outlive its delivery.
//
// The keys are the scopes of the running handlers. A value is true once its handler has held up another job.
type claims map[scope]bool

// scope is the part of a room's jobs of which a worker runs one at a time: all with [InOrder], those with a key, or
// else a single job.
type scope struct {
	room     string
	key      string
	sequence uint64
}

// scopeOf finds the key of a job as the nodes do: they prefer the exact name of the header, and otherwise ignore case.
func scopeOf(m *Message, keyHeader string) scope {
	at := slices.IndexFunc(m.Headers, func(header Header) bool { return header.Name == keyHeader })
	if at < 0 {
		at = slices.IndexFunc(m.Headers, func(header Header) bool { return strings.EqualFold(header.Name, keyHeader) })
	}
	if at < 0 || keyHeader == "" {
		return scope{room: m.room, sequence: m.Sequence}
	}
	return scope{room: m.room, key: m.Headers[at].Value}
}

// claim reserves a scope, unless another handler has it. isFirst is true if that handler has held up no job before.
func (c claims) claim(wanted scope) (isClaimed, isFirst bool) {
	hasHeldUp, isTaken := c[wanted]
	c[wanted] = isTaken
	return !isTaken, !hasHeldUp
}

func (c claims) release(claimed scope) { delete(c, claimed) }

func warnBlocked(m *Message) {
	fault.Warn("JOB_BLOCKED",
		"a job waits, because an earlier handler of the same job or key still runs in this worker",
		"message", m.String(), "remedy", "make the handler return when its context ends")
}
