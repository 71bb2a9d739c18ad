package unibus

import v1 "unibus/v1"

// After a change of node, this many ephemeral messages are recognised if the new node delivers them again.
const recentMax = 1024

// ephemeralName identifies a message of an ephemeral room.
type ephemeralName struct {
	producer       [producerBytes]byte
	number, timeMs uint64
}

func nameOf(delivery *v1.Delivery) ephemeralName {
	name := ephemeralName{number: delivery.GetMessage().GetNumber(), timeMs: delivery.TimeMs}
	copy(name.producer[:], delivery.GetMessage().GetProducerId())
	return name
}

// repeats recognises the ephemeral messages that a subscription has already got from another node.
type repeats struct {
	recent []ephemeralName
	// earlier has the messages that were recent at the last change of node.
	earlier map[ephemeralName]bool

	// While two streams overlap, unmatched collects the messages that only one of them has delivered so far.
	isOverlapping bool
	unmatched     map[ephemeralName]bool
	hasMatched    bool
}

func (r *repeats) noteNodeChange() {
	r.earlier = make(map[ephemeralName]bool, len(r.recent))
	for _, name := range r.recent {
		r.earlier[name] = true
	}
}

func (r *repeats) beginOverlap() {
	r.noteNodeChange()
	r.isOverlapping = true
	r.unmatched = map[ephemeralName]bool{}
	r.hasMatched = false
}

// endOverlap records that one stream is left. If that is the new one, it may still repeat messages of the old.
func (r *repeats) endOverlap(hasMoved bool) {
	r.isOverlapping = false
	if !hasMoved {
		r.unmatched = nil
	}
}

// isRepeat reports whether another node has delivered a message.
func (r *repeats) isRepeat(name ephemeralName) bool {
	if r.unmatched[name] {
		delete(r.unmatched, name)
		r.hasMatched = true
		return true
	}
	return r.earlier[name]
}

// add records a delivered message.
func (r *repeats) add(name ephemeralName) {
	r.recent = append(r.recent[max(0, len(r.recent)+1-recentMax):], name)
	if r.isOverlapping {
		r.unmatched[name] = true
	}
}
