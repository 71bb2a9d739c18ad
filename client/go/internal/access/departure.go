package access

// This file keeps the losses that a device has seen in force when a restore has lost their entries.

import (
	"math"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

// Departure is the place at which a device has left its own branch of the log for that of the nodes. The device follows
// later entries, but honours no gain from a signer whom its own branch had ended or demoted. The zero value is that of
// a device which has left no branch.
type Departure struct {
	// Height is the last one that both branches share. Only a reinstatement above it lifts a remembered revocation.
	Height uint64 `json:"height"`
	// Doubted has the keys and devices of those signers, each with the height above which it is doubted.
	Doubted map[signed.KeyID]uint64 `json:"doubted"`
}

// leave returns the departure after one more branch is left at a height, without that branch's losses.
func (d Departure) leave(height uint64) Departure {
	next := Departure{height, map[signed.KeyID]uint64{}}
	for id, above := range d.Doubted {
		next.Doubted[id] = min(above, height)
	}
	return next
}

func (d Departure) doubt(id signed.KeyID) {
	if _, isDoubted := d.Doubted[id]; !isDoubted {
		d.Doubted[id] = d.Height
	}
}

// LeaveHead returns the departure from a branch of which the device has kept only the head and the ends.
func (d Departure) LeaveHead(height uint64, ended signed.EndedKeys) Departure {
	next := d.leave(height)
	for id, end := range ended {
		if end.EndsAccess() {
			next.doubt(id)
		}
	}
	return next
}

// LeaveLog returns the departure from the log own to another branch.
func (d Departure) LeaveLog(own, other *Log) Departure {
	common := 0
	for common < min(len(own.hashes), len(other.hashes)) && own.hashes[common] == other.hashes[common] {
		common++
	}
	next := d.leave(uint64(common))
	for id, k := range own.keys {
		if max(k.lostAt, k.demotedAt) > next.Height {
			next.doubt(id)
		}
	}
	return next
}

// Departed returns the log as a device with another departure reads it.
func (l *Log) Departed(departure Departure) (*Log, error) {
	again, err := New(l.cluster, l.anchor, nil, departure).Extend(l.records)
	if err == nil {
		again.isTakenOver = l.isTakenOver
	}
	return again, err
}

// doubts reports whether the gains in an entry are not to be honoured.
func (st *state) doubts(s *step) bool {
	if !st.hasDeparted {
		return false
	}
	return st.doubtsKey(s.signer.id(), s.height) || st.doubtsKey(s.device, s.height)
}

func (st *state) doubtsKey(id signed.KeyID, height uint64) bool {
	above, isDoubted := st.doubted[id]
	return isDoubted && height > above || st.keys[id].isUnhonoured || st.keys[id].isWronglyPromoted
}

// UpdateEnds returns the remembered ends together with the log's, without the revocations that the log has lifted.
// Sets of ends merge by their times, so each new state is dated after the one that it replaces.
func (l *Log) UpdateEnds(remembered signed.EndedKeys) signed.EndedKeys {
	ends := signed.EndedKeys(grown(remembered, max(0, len(l.keys)-len(remembered))))
	for id, k := range l.keys {
		known := ends[id]
		// The cap leaves room for later states, whatever a signer's clock says.
		end := signed.End{CreatedMs: min(k.endedMs, math.MaxUint64>>11)}
		switch {
		case known.IsPermanent():
			continue
		case k.hasEnded:
			end.Extent = v1.KeyEndExtent_KEY_END_EXTENT_PERMANENT
		case k.isRevoked && !known.EndsAccess():
			end.Extent = v1.KeyEndExtent_KEY_END_EXTENT_ACCESS
		case !k.isRevoked && known.EndsAccess() && k.reinstatedAt > l.departure.Height:
			end = signed.End{Extent: v1.KeyEndExtent_KEY_END_EXTENT_CERTIFICATES}
		default:
			continue
		}
		if known != (signed.End{}) {
			end.CreatedMs = max(end.CreatedMs, min(known.CreatedMs, math.MaxUint64-1)+1)
		}
		ends[id] = end
	}
	return ends
}
