package access

import "cmp"

// KnownHead is a head that a device has verified, as credentials carry it.
type KnownHead struct {
	Head
	// LearntMs is the time at which a device first saw the head.
	LearntMs uint64 `json:"learnt_ms"`
	// History is the newest history of the cluster in which nodes have shown it.
	History uint64 `json:"history"`
}

// Pin is a device's place in the log, as docs/internals/pins.md describes its record. The zero value is that of a device
// which has seen no entry.
type Pin struct {
	KnownHead
	Departure Departure `json:"departure,omitzero"`
	// DepartedMs is the time of the departure, or 0.
	DepartedMs uint64 `json:"departed_ms,omitzero"`
}

// Merged returns the later of two pins of a device. A head that was learnt before a departure may belong to the abandoned
// branch, so it loses however high it is. Otherwise the height decides, because nodes do not sign their history.
func (p Pin) Merged(other Pin) Pin {
	if other.DepartedMs > p.DepartedMs {
		p, other = other, p
	}
	isAbandoned := other.DepartedMs < p.DepartedMs && other.LearntMs <= p.DepartedMs
	if !isAbandoned && cmp.Or(cmp.Compare(other.Height, p.Height), cmp.Compare(other.History, p.History)) > 0 {
		p.KnownHead = other.KnownHead
	}
	return p
}

// MovedTo returns the pin at a head that nodes have shown in a history.
func (p Pin) MovedTo(head Head, history, nowMs uint64) Pin {
	if head != p.Head {
		p.Head = head
		p.LearntMs = nowMs
	}
	p.History = max(p.History, history)
	return p
}

// Equals reports whether two pins are the same.
func (p Pin) Equals(other Pin) bool {
	return p.KnownHead == other.KnownHead && p.DepartedMs == other.DepartedMs
}
