package e2e

// This file remembers the ends of keys, and withholds room keys from what has ended.

import (
	"bytes"
	"context"
	"encoding/json"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"unibus/internal/access"
	"unibus/internal/fault"
	"unibus/internal/pinfile"
	"unibus/internal/signed"
)

// endsRecord is the name of the record in the pins.
const endsRecord = "ended-keys"

// knownEnds holds the ends of keys that this program knows.
type knownEnds struct {
	mu sync.Mutex
	// keys is replaced, and never changed.
	keys signed.EndedKeys
	// changes counts the replacements. A list of readers that was verified before the last one is outdated.
	changes atomic.Uint64
	// pinned is the record's text when it last had exactly the ends of pinnedAt changes. It spares decoding a large set.
	pinned   []byte
	pinnedAt uint64
}

// merge adds ends, and returns all that are known.
func (e *knownEnds) merge(other signed.EndedKeys) signed.EndedKeys {
	e.mu.Lock()
	defer e.mu.Unlock()
	if len(other) > 0 {
		e.replace(e.keys.With(other))
	}
	return e.keys
}

// update adds the ends of a log, and lifts the revocations that it has undone.
func (e *knownEnds) update(log *access.Log) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.replace(log.UpdateEnds(e.keys))
}

func (e *knownEnds) replace(keys signed.EndedKeys) {
	if !maps.Equal(keys, e.keys) {
		e.keys = keys
		e.changes.Add(1)
	}
}

func (e *knownEnds) isPinnedAs(text []byte) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.pinnedAt == e.changes.Load() && bytes.Equal(e.pinned, text)
}

func (e *knownEnds) notePinned(text []byte, changes uint64) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.pinned = text
	e.pinnedAt = changes
}

func (k *Keys) ended() signed.EndedKeys { return k.ends.merge(nil) }

func (k *Keys) hasEndedForGood(key hash) bool { return k.ended()[signed.IDOf(key)].IsPermanent() }

// exchangeEnds takes the ends that other programs of this device have learnt, and pins those of this one.
func (k *Keys) exchangeEnds() error {
	if !k.pins.hasKeyStore() {
		return nil
	}
	var text json.RawMessage
	var pinned signed.EndedKeys
	isKnown := false
	err := k.pins.read(func(r *pinfile.Records) {
		r.Get(endsRecord, &text)
		if isKnown = k.ends.isPinnedAs(text); !isKnown {
			r.Get(endsRecord, &pinned)
		}
	})
	if err != nil || isKnown {
		return err
	}
	if changes := k.ends.changes.Load(); maps.Equal(k.ends.merge(pinned), pinned) {
		k.ends.notePinned(text, changes)
		return nil
	}
	return k.pins.change(func(r *pinfile.Records) {
		r.Get(endsRecord, &pinned)
		r.Put(endsRecord, k.ends.merge(pinned))
	})
}

// checkInvitations refuses a roster with a member whose invitation was withdrawn, or accepted with another key.
func (k *Keys) checkInvitations(r *roster) error {
	ended := k.ended()
	log := k.access.log.Load()
	for user := range r.invited {
		member := r.current(user)
		if ended[member.invitation].EndsAccess() || log != nil && log.IsInvitationSpent(member.invitation, member.fingerprint) {
			err := roomLie(r.subject, "has the member "+user+", who has joined with a spent or withdrawn invitation")
			return fault.Advise(fault.Of(err), "an admin of the room runs: unibusctl room member remove "+r.subject+" "+user)
		}
	}
	return nil
}

// dropEnded takes the devices that have ended out of those that the nodes report for a member. It reports false if
// the member's key itself has ended.
func (k *Keys) dropEnded(ctx context.Context, r *roster, d *devices) (bool, error) {
	ended := k.ended()
	d.recipients = slices.DeleteFunc(d.recipients, func(to recipient) bool {
		return r.hasEndedDevice(to.name.DeviceId, len(r.events)) ||
			ended[signed.IDOfDevice(d.fingerprint, to.name.DeviceId)].EndsAccess()
	})

	id := signed.IDOf(d.fingerprint)
	if end := ended[id]; end.EndsAccess() && !end.IsPermanent() {
		// The user may have been reinstated a moment ago.
		if _, err := k.currentAccess(ctx); err != nil {
			return false, err
		}
	}
	end := k.ended()[id]
	if !end.EndsAccess() {
		return true, nil
	}

	remedy := "an admin runs `unibusctl user reinstate " + d.user + "`, or `unibusctl user revoke " + d.user + "`"
	if end.IsPermanent() {
		remedy = "if a restore has lost the user's new key, an admin must repeat `unibusctl user rekey " + d.user + "`"
	}
	fault.Warn("KEYS_NOT_SHARED", "a member is given no keys, because an admin has ended the key that the nodes report",
		"room", r.subject, "user", d.user, "remedy", remedy)
	return false, nil
}
