package e2e

// This file decides with which key a user is added to a room.

import (
	"cmp"
	"context"
	"errors"

	"unibus/internal/access"
	"unibus/internal/fault"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// ErrNotCertified is the cause of every refusal of a key that the access log lacks.
var ErrNotCertified = errors.New("not certified")

func notCertified(problem, remedy string) error {
	return fault.Because(fault.Advise(fault.New(fault.Forbidden, "%s", problem), remedy), ErrNotCertified)
}

// lacking returns the error for a right that a log lacks, unless the cause may be another root.
func lacking(log *access.Log, problem, remedy string) error {
	if log.IsTakenOver() {
		return notCertified(problem+"; the cluster has another root than these credentials", otherRootRemedy)
	}
	return notCertified(problem, remedy)
}

// isCertified reports whether a key is the current one of an active user, by a log and the remembered ends.
func (k *Keys) isCertified(log *access.Log, user string, key hash) bool {
	return log.Rights(key).User == user && user != "" && !k.ended()[signed.IDOf(key)].EndsAccess()
}

// SpareAdmin returns the event that adds the root to a new room of this user, without its place in the roster. It
// returns nil if the room is to have no spare admin.
func (k *Keys) SpareAdmin(ctx context.Context, subject string) (*v1.RosterEvent, error) {
	root, err := k.FindRoot(ctx)
	if root == nil || *root == k.ownKey() || access.IsForAnswers(subject) {
		return nil, err
	}
	log, err := k.currentAccess(ctx)
	switch {
	case err != nil:
		return nil, err
	case log.IsTakenOver() || log.Root().Fingerprint != *root:
		k.warnOfFormerRoot()
		return nil, nil
	case log.SpareAdmin() == "":
		return nil, nil
	}
	return &v1.RosterEvent{
		Op:                    v1.RosterOp_ROSTER_OP_ADD,
		SubjectUser:           log.SpareAdmin(),
		SubjectKeyFingerprint: root[:],
		Role:                  adminRole,
	}, nil
}

func (k *Keys) ownKey() hash { return signed.HashOf(k.identity.Device.UserKeyFingerprint) }

// Fingerprint returns the key with which to add a user to a room. The key was compared, or is certified. A cluster
// without a root has only plaintext rooms to change. The nodes' word counts there, unless the device has a reason to
// doubt it.
func (k *Keys) Fingerprint(ctx context.Context, user string) (hash, error) {
	pin, err := k.loadUser(user)
	switch err = cmp.Or(err, k.exchangeEnds()); {
	case err != nil:
		return hash{}, err
	case user == k.identity.Device.User:
		return k.ownKey(), nil
	case pin.compared.Fingerprint != hash{} && !k.hasEndedForGood(pin.known):
		return pin.known, nil
	}

	shown, err := v1.NewDeviceServiceClient(k.conn).GetDeviceList(ctx, &v1.GetDeviceListRequest{User: user})
	if err != nil {
		return hash{}, err
	}
	key := signed.Sum(shown.UserKey)
	isDoubted := pin.known != hash{} && pin.known != key || pin.unproven == key
	if root, err := k.FindRoot(ctx); err != nil || root == nil && !isDoubted {
		return key, err
	}
	return key, k.checkCertified(ctx, user, key, pin)
}

// checkCertified refuses a key that is not certified for a user, or that may be older than a known one.
func (k *Keys) checkCertified(ctx context.Context, user string, key hash, pin loadedPin) error {
	log, err := k.currentAccess(ctx)
	switch {
	case err != nil:
		return err
	case !k.isCertified(log, user, key):
		return lacking(log, "the key that the nodes report for "+user+" is not certified, so nothing was signed",
			"an admin of the cluster must confirm the key's fingerprint with "+user+", and run: unibusctl trust init")
	case pin.known == hash{} || pin.known == key || k.supersedes(log, user, key, pin):
		return nil
	}
	err = deviceLie(user, "their key differs from the one that was seen before, and no admin has signed the change")
	return fault.Advise(fault.Of(err), verifyRemedy(user))
}

// supersedes reports whether a certified key takes the place of the one that the device knows for a user. A device without
// a head may be shown an old log, so the certificate alone does not suffice.
func (k *Keys) supersedes(log *access.Log, user string, key hash, pin loadedPin) bool {
	change := log.Replacement(user)
	return k.hasEndedForGood(pin.known) || change.Fingerprint == key && change.AtMs >= pin.replaced.AtMs
}
