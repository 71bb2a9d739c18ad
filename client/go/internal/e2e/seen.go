package e2e

import "slices"

// Slot is the place of a message in its session.
type Slot struct {
	index uint32
	// position is 0 for a message of the format without runs.
	position uint32
}

// seenMessages records the messages of a session that have passed all checks.
type seenMessages struct {
	byIndex map[uint32]seenIndex
	count   int
}

// seenIndex holds the messages that were read under one Megolm message.
type seenIndex struct {
	mark      [16]byte
	sightings []sighting
}

type sighting struct {
	position uint32
	place    uint64
}

// placeOf returns the place at which a message was read.
func (s *seenMessages) placeOf(slot Slot) (place uint64, wasSeen bool) {
	for _, seen := range s.byIndex[slot.index].sightings {
		if seen.position == slot.position {
			return seen.place, true
		}
	}
	return 0, false
}

// admit records a message unless it contradicts an earlier one. The mark identifies its Megolm message.
func (s *seenMessages) admit(slot Slot, mark [16]byte, e Entry) Refusal {
	known, isKnown := s.byIndex[slot.index]
	place, wasSeen := s.placeOf(slot)
	isMisordered := func(other sighting) bool {
		return other.place == e.place() || (other.position < slot.position) != (other.place < e.place())
	}
	switch {
	case isKnown && known.mark != mark:
		return Rollback
	case wasSeen && (place != e.place() || e.IsEphemeral):
		return Replay
	case wasSeen:
		return ""
	case !e.IsEphemeral && slices.ContainsFunc(known.sightings, isMisordered):
		return Forked
	}
	s.byIndex[slot.index] = seenIndex{mark, append(known.sightings, sighting{slot.position, e.place()})}
	s.count++
	return ""
}
