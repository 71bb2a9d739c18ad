package e2e

// This file pins the room that each subject stands for.

import (
	"bytes"
	"context"
	"fmt"
	"path/filepath"
	"slices"

	"unibus/internal/fault"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// subjectPin is the encrypted or signed room that a subject stands for.
type subjectPin struct {
	Room     []byte
	IsSigned bool
	// Superseded is a room that the key store still pins, although a Go program has verified its replacement.
	Superseded []byte `json:",omitempty"`
}

// subjectRecord uses a hash, which fits into a file name, and keeps subjects apart where the file system ignores case.
func subjectRecord(subject string) string {
	return fmt.Sprintf("subject-%x", signed.Sum([]byte(subject)))
}

func redirected(subject string, pin subjectPin, id string) *fault.Error {
	const problem = "%s: this device knows it as the %s room %x, but a node reports room %x without that protection " +
		"or without the signature of an admin who replaced the room"
	return fault.New(fault.Corrupt, problem, subject, kindOf(pin.IsSigned), pin.Room, id)
}

// claim is the room that a node has named for a subject.
type claim struct {
	subject string
	id      string
	// roster is nil for an unsigned plaintext room.
	roster *roster
}

func (c claim) isEncrypted() bool { return c.roster != nil && c.roster.policy.Encrypt }

// pinSource says whether unibusctl or a Go program has made a pin.
type pinSource int

const (
	goPins pinSource = iota
	keyStorePins
)

func (k *Keys) loadRoom(source pinSource, room string) (pin roomPin, err error) {
	if source == keyStorePins {
		stored, err := k.store.room(room)
		return stored.roomPin, err
	}
	_, err = k.pins.load(roomRecord(room), &pin)
	return pin, err
}

// releaseRemedy says how a person drops the pin of a subject. The command is the one that does it in the key store.
func (k *Keys) releaseRemedy(source pinSource, subject, command string) string {
	switch {
	case source == keyStorePins:
		return fmt.Sprintf("run `unibusctl room %s %s` with this program's credentials and key store", command, subject)
	case k.pins.dir == "":
		return "restart this program"
	}
	return "delete " + filepath.Join(k.pins.dir, subjectRecord(subject)) + ", or without that file restart this program"
}

// pinsRoom reports whether this device has pinned a room under its subject. Unreadable pins count as none.
func (k *Keys) pinsRoom(subject, id string) bool {
	var own subjectPin
	_, ownErr := k.pins.load(subjectRecord(subject), &own)
	stored, _, storedErr := k.store.subject(subject)
	return ownErr == nil && string(own.Room) == id || storedErr == nil && string(stored.Room) == id
}

func (k *Keys) pinSubject(ctx context.Context, c claim) error {
	record := subjectRecord(c.subject)
	for range AttemptsMax {
		var pin subjectPin
		before, err := k.pins.load(record, &pin)
		if err != nil {
			return err
		}
		superseded, err := k.checkStoredSubject(ctx, c, pin.Superseded)
		if err != nil {
			return err
		}
		if err := k.checkSubject(ctx, c, goPins, pin); err != nil {
			return err
		}

		pin = subjectPin{Superseded: superseded}
		if c.roster != nil {
			pin.Room = []byte(c.id)
			pin.IsSigned = c.roster.policy.Sign
		} else if before == nil && superseded == nil {
			return nil
		}
		if isSaved, err := k.pins.swap(record, before, pin); isSaved || err != nil {
			return err
		}
	}
	return keepsChanging(c.id)
}

// pinCreatedSubject pins the subject of this device's new encrypted or signed room. An encrypted one has no other
// reader, so it may take the place of any earlier room.
func (k *Keys) pinCreatedSubject(e *v1.RosterEvent) error {
	stored, _, err := k.store.subject(e.Subject)
	if err != nil {
		return err
	}
	var earlier subjectPin
	before, err := k.pins.load(subjectRecord(e.Subject), &earlier)
	if err != nil || e.Policy.Sign && (earlier.Room != nil || stored.Room != nil) {
		return err
	}
	_, err = k.pins.swap(subjectRecord(e.Subject), before, subjectPin{e.RoomId, e.Policy.Sign, stored.Room})
	return err
}

// latestCreationMs returns the latest signed time of creation among the rooms that this device pins, or has pinned, under
// a subject. It is 0 if there is none.
func (k *Keys) latestCreationMs(subject string) (uint64, error) {
	stored, former, err := k.store.subject(subject)
	if err != nil {
		return 0, err
	}
	var own subjectPin
	if _, err := k.pins.load(subjectRecord(subject), &own); err != nil {
		return 0, err
	}

	var latestMs uint64
	if former != nil {
		latestMs = former.CreatedMs
	}
	for source, pin := range []subjectPin{goPins: own, keyStorePins: stored} {
		if pin.Room == nil {
			continue
		}
		known, err := k.loadRoom(pinSource(source), string(pin.Room))
		if err != nil {
			return 0, err
		}
		latestMs = max(latestMs, known.Lineage.CreatedMs)
	}
	for _, pinned := range k.trust.Rooms {
		if pinned.Subject == subject {
			latestMs = max(latestMs, pinned.CreatedMs)
		}
	}
	return latestMs, nil
}

// checkStoredSubject compares a claim with the key store, and returns the room there that the claim supersedes.
func (k *Keys) checkStoredSubject(ctx context.Context, c claim, superseded []byte) ([]byte, error) {
	pin, former, err := k.store.subject(c.subject)
	if err != nil {
		return nil, err
	}
	if former != nil && !c.isEncrypted() && (pin.Room == nil || pin.IsSigned) {
		if err := k.checkPlaintext(ctx, c, keyStorePins, former.lineage()); err != nil {
			return nil, err
		}
	}
	switch {
	case string(pin.Room) == c.id:
		return nil, k.checkSubject(ctx, c, keyStorePins, pin)
	case bytes.Equal(pin.Room, superseded):
		return superseded, nil
	}
	return pin.Room, k.checkSubject(ctx, c, keyStorePins, pin)
}

// checkSubject refuses a room that is neither the pinned one nor its proven replacement.
func (k *Keys) checkSubject(ctx context.Context, c claim, source pinSource, pin subjectPin) error {
	switch {
	case pin.Room == nil, string(pin.Room) == c.id && c.roster != nil:
		return nil
	case string(pin.Room) == c.id:
		return redirected(c.subject, pin, c.id)
	}

	old, err := k.prove(ctx, string(pin.Room))
	if err != nil {
		return err
	}
	known, err := k.loadRoom(source, string(pin.Room))
	if err != nil {
		return err
	}
	if old != nil {
		known.Lineage = old.lineage()
	}
	if old == nil || !old.isClosed {
		if isReplaced, err := k.isReplaced(ctx, c, known); err != nil {
			return err
		} else if !isReplaced {
			const ask = "tell the cluster's admins; only if they have freed the subject and confirm the new room, "
			return fault.Advise(redirected(c.subject, pin, c.id), ask+k.releaseRemedy(source, c.subject, "accept-new"))
		}
	}

	// The proof may have shown that a successor which nodes call plaintext was signed as something else.
	proven := k.state(c.id).roster.Load()
	switch {
	case c.roster == nil && proven != nil && (proven.policy.Encrypt || proven.policy.Sign):
		return redirected(c.subject, pin, c.id)
	case pin.IsSigned || c.isEncrypted():
		return nil
	}
	return k.checkPlaintext(ctx, c, source, known.Lineage)
}

// prove returns a room's roster, or nil if nodes show none that is valid.
func (k *Keys) prove(ctx context.Context, room string) (*roster, error) {
	r, err := k.refresh(ctx, room, nil)
	if err != nil && (fault.IsTransient(err) || ctx.Err() != nil) {
		return nil, err
	}
	return r, nil
}

// isSuccessor reports whether a room was created later than a pinned one, by one of that room's admins. Pins know only
// the admins of their day, and a program cannot ask a person, so it also accepts a certificate of the room itself.
func (k *Keys) isSuccessor(ctx context.Context, subject string, r *roster, earlier lineage) (bool, error) {
	switch {
	case r == nil || r.subject != subject || r.createdMs <= earlier.CreatedMs:
		return false, nil
	case slices.Contains(earlier.Admins, r.creator):
		return true, nil
	case k.root == nil || k.isPerson():
		return false, nil
	}
	created, err := k.fetchCreation(ctx, subject, r.room)
	if err != nil || created.hash != r.events[0].hash || created.certifiedHash() != created.hash {
		return false, err
	}
	c, err := k.verifyCertificate(ctx, created.hash, created.certificates)
	return c.User == created.ActorUser && c.MayCreate(subject), err
}

// isReplaced reports whether a pinned room has a successor, or a signed notice says that a restore has lost the
// room. A former member needs this, because nodes do not show them the removal.
func (k *Keys) isReplaced(ctx context.Context, c claim, pin roomPin) (bool, error) {
	r, err := k.prove(ctx, c.id)
	if err != nil {
		return false, err
	}
	if isSuccessor, err := k.isSuccessor(ctx, c.subject, r, pin.Lineage); isSuccessor || err != nil {
		return isSuccessor, err
	}
	notices, err := k.notices(ctx)
	isUnrelated := func(notice *v1.RestoreNotice) bool { return !isInPeriod(notice, pin.Lineage.CreatedMs) }
	notices = slices.DeleteFunc(notices, isUnrelated)
	return len(pin.Anchors) > 0 && len(pin.Anchors.release(notices)) == 0, err
}

// checkPlaintext refuses a plaintext room in the place of an encrypted one, unless this user or an admin of that room
// has created it. Anybody may take the subject of a removed room.
func (k *Keys) checkPlaintext(ctx context.Context, c claim, source pinSource, former lineage) error {
	created, err := k.fetchCreation(ctx, c.subject, c.id)
	switch {
	case fault.IsGone(err):
		// Without a creation, nothing proves who has made the room.
	case err != nil:
		return err
	case created.Policy.Encrypt:
		return roomLie(c.subject, "was created encrypted, but is reported as plaintext")
	case created.CreatedMs <= former.CreatedMs:
		// A restore that has lost the encrypted room brings back the one before it.
		notices, err := k.notices(ctx)
		hasLost := func(notice *v1.RestoreNotice) bool { return isInPeriod(notice, former.CreatedMs) }
		if err != nil || slices.ContainsFunc(notices, hasLost) {
			return err
		}
	case created.creator() == k.ownKey() || slices.Contains(former.Admins, created.creator()):
		return nil
	}

	const problem = "%s: " + fault.PhraseWasEncrypted + ", but found a plaintext room, and no proof that an " +
		"admin of the encrypted room has created it; nothing was sent"
	remedy := "if that admin confirms the new room, " + k.releaseRemedy(source, c.subject, "accept-plaintext")
	return fault.Advise(fault.New(fault.Corrupt, problem, c.subject), remedy)
}
