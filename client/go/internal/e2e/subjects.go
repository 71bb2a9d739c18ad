package e2e

// This file pins the room that each subject stands for.

import (
	"context"
	"slices"

	"unibus/internal/fault"
	"unibus/internal/pinfile"
	v1 "unibus/v1"
)

func redirected(subject string, pin subjectPin, id string) *fault.Error {
	const problem = "%s: this device knows it as the %s room %x, but a node reports room %x without that protection " +
		"or without the signature of an admin who replaced the room"
	return fault.New(fault.Corrupt, problem, subject, kindOf(pin.isSigned), pin.room, id)
}

// claim is the room that a node has named for a subject.
type claim struct {
	subject string
	id      string
	// roster is nil for an unsigned plaintext room.
	roster *roster
}

func (c claim) isEncrypted() bool { return c.roster != nil && c.roster.policy.Encrypt }

func (k *Keys) pinSubject(ctx context.Context, c claim) error {
	for range AttemptsMax {
		before, err := k.pins.loadSubject(c.subject)
		if err != nil {
			return err
		}
		if before.former != nil && (before.room == "" || before.isSigned) {
			if err := k.checkAfterEncrypted(ctx, c, before.former.lineage()); err != nil {
				return err
			}
		}
		if err := k.checkSubject(ctx, c, before); err != nil {
			return err
		}

		var pin subjectPin
		if c.roster != nil {
			pin = subjectPin{room: c.id, isSigned: c.roster.policy.Sign}
		}
		// A plaintext room has just been proven to be the successor of the former one, which is thus settled.
		if c.isEncrypted() {
			pin.former = before.former
		}
		if isSaved, err := k.pins.swapSubject(c.subject, before, pin); isSaved || err != nil {
			return err
		}
	}
	return keepsChanging(c.id)
}

// pinCreatedSubject pins the subject of this device's new encrypted or signed room. An encrypted one has no other
// reader, so it may take the place of any earlier room.
func (k *Keys) pinCreatedSubject(e *v1.RosterEvent) error {
	return k.pins.change(func(r *pinfile.Records) {
		key := subjectKey(e.Subject)
		if earlier := getSubject(r, key); earlier.room == "" || !e.Policy.Sign {
			putSubject(r, key, subjectPin{string(e.RoomId), e.Policy.Sign, earlier.former})
		}
	})
}

// latestCreationMs returns the latest signed time of creation among the rooms that this device pins, or has pinned, under
// a subject. It is 0 if there is none.
func (k *Keys) latestCreationMs(subject string) (latestMs uint64, err error) {
	err = k.pins.read(func(r *pinfile.Records) {
		pin := getSubject(r, subjectKey(subject))
		latestMs = max(pin.former.lineage().CreatedMs, getRoom(r, pin.room).Lineage.CreatedMs)
	})
	for _, pinned := range k.trust.Rooms {
		if pinned.Subject == subject {
			latestMs = max(latestMs, pinned.CreatedMs)
		}
	}
	return latestMs, err
}

// checkSubject refuses a room that is neither the pinned one nor its proven replacement.
func (k *Keys) checkSubject(ctx context.Context, c claim, pin subjectPin) error {
	switch {
	case pin.room == "", pin.room == c.id && c.roster != nil:
		return nil
	case pin.room == c.id:
		return redirected(c.subject, pin, c.id)
	}

	old, err := k.prove(ctx, pin.room)
	if err != nil {
		return err
	}
	known, err := k.pins.loadRoom(pin.room)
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
			return fault.Advise(redirected(c.subject, pin, c.id), ask+k.pins.acceptRemedy("accept-new", c.subject))
		}
	}

	// The proof may have shown that a successor which nodes call plaintext was signed as something else.
	proven := k.state(c.id).roster.Load()
	switch {
	case c.roster == nil && proven != nil && (proven.policy.Encrypt || proven.policy.Sign):
		return redirected(c.subject, pin, c.id)
	case pin.isSigned:
		return nil
	}
	return k.checkAfterEncrypted(ctx, c, known.Lineage)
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
// the admins of their day, and a program cannot ask a person, so it also accepts a room that an admin has listed.
func (k *Keys) isSuccessor(ctx context.Context, subject string, r *roster, earlier lineage) (bool, error) {
	switch {
	case r == nil || r.subject != subject || r.createdMs <= earlier.CreatedMs:
		return false, nil
	case slices.Contains(earlier.Admins, r.creator):
		return true, nil
	case k.isPerson():
		return false, nil
	}
	created, err := k.fetchCreation(ctx, subject, r.room)
	if err != nil || created.hash != r.events[0].hash {
		return false, err
	}
	v, err := k.judgeCreator(ctx, created)
	return err == nil && v.IsListed && v.IsEntitled, err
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

// checkAfterEncrypted checks a room under the subject of a removed encrypted room, which anybody may take.
func (k *Keys) checkAfterEncrypted(ctx context.Context, c claim, former lineage) error {
	switch {
	case !c.isEncrypted():
		return k.checkPlaintext(ctx, c, former)
	case !k.isPerson() || k.trust.pinsSubject(c.subject):
		// The room has passed a stricter check already.
		return nil
	}

	created, err := k.fetchCreation(ctx, c.subject, c.id)
	if err != nil {
		return err
	}
	if created.hash != c.roster.events[0].hash {
		return roomLie(c.subject, "is shown with two different creations")
	}
	v, err := k.judgeCreator(ctx, created)
	if err != nil || v.maySucceed(former) {
		return err
	}
	if isBack, err := k.isBackAfterRestore(ctx, created, former); isBack || err != nil {
		return err
	}
	return v.checkAdoption()
}

// isBackAfterRestore reports whether a restore has lost an encrypted room, and has brought back the one before it.
func (k *Keys) isBackAfterRestore(ctx context.Context, created *creation, lost lineage) (bool, error) {
	if created.CreatedMs > lost.CreatedMs {
		return false, nil
	}
	notices, err := k.notices(ctx)
	hasLost := func(notice *v1.RestoreNotice) bool { return isInPeriod(notice, lost.CreatedMs) }
	return slices.ContainsFunc(notices, hasLost), err
}

// checkPlaintext refuses a plaintext room in the place of an encrypted one, unless this user or an admin of that room
// has created it.
func (k *Keys) checkPlaintext(ctx context.Context, c claim, former lineage) error {
	created, err := k.fetchCreation(ctx, c.subject, c.id)
	switch {
	case fault.IsGone(err):
		// Without a creation, nothing proves who has made the room.
	case err != nil:
		return err
	case created.Policy.Encrypt:
		return roomLie(c.subject, "was created encrypted, but is reported as plaintext")
	case created.CreatedMs <= former.CreatedMs:
		if isBack, err := k.isBackAfterRestore(ctx, created, former); isBack || err != nil {
			return err
		}
	case created.creator() == k.ownKey() || slices.Contains(former.Admins, created.creator()):
		return nil
	}

	const problem = "%s: " + fault.PhraseWasEncrypted + ", but found a plaintext room, and no proof that an " +
		"admin of the encrypted room has created it; nothing was sent"
	remedy := "if that admin confirms the new room, " + k.pins.acceptRemedy("accept-plaintext", c.subject)
	return fault.Advise(fault.New(fault.Corrupt, problem, c.subject), remedy)
}
