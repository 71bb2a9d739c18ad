package e2e

// This file fetches certificates, and decides with which key a user is added to a room.

import (
	"cmp"
	"context"
	"errors"

	"unibus/internal/fault"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// ErrNotCertified is the cause of every refusal for a missing certificate.
var ErrNotCertified = errors.New("not certified")

// certificate is the verified answer about one key. It has no User if the key is not certified.
type certificate struct {
	signed.Certified
	// root is the one against which the answer was verified.
	root hash
	// clusterRoot is unsigned, and serves only to explain a refusal.
	clusterRoot *v1.ClusterRoot
}

func (k *Keys) fetchCertificate(ctx context.Context, key hash) (certificate, error) {
	root, err := k.root(ctx)
	if err != nil {
		return certificate{}, err
	}
	request := &v1.GetCertificatesRequest{Root: root[:], KeyFingerprint: key[:]}
	answer, err := v1.NewTrustServiceClient(k.conn).GetCertificates(ctx, request)
	if err != nil {
		return certificate{}, fault.Harmless(err)
	}
	return k.verifyCertificate(ctx, key, answer)
}

func (k *Keys) verifyCertificate(ctx context.Context, key hash, answer *v1.GetCertificatesResponse) (certificate, error) {
	root, err := k.root(ctx)
	if err != nil {
		return certificate{}, err
	}
	if err := k.noticeEnds(ctx, answer.GetRoot().GetKeyEnds()); err != nil {
		return certificate{}, err
	}
	paths, err := k.unendedPaths(ctx, answer.GetPaths())
	if err != nil {
		return certificate{}, fault.Harmless(err)
	}
	certified, err := k.cluster.Certificates(root, key, paths)
	if err != nil && !errors.Is(err, signed.ErrMissing) {
		const problem = "certificates of the key %x: %v, so " + fault.PhraseNodeLies + "; nothing was signed or sent"
		const remedy = "use another node, and ask an admin of the cluster to run `unibusctl status` and to check this one"
		return certificate{}, fault.Advise(fault.New(fault.Corrupt, problem, key, err), remedy)
	}
	return certificate{certified, root, answer.GetRoot()}, nil
}

func notCertified(problem, remedy string) error {
	return fault.Because(fault.Advise(fault.New(fault.Forbidden, "%s", problem), remedy), ErrNotCertified)
}

// checkSameRoot refuses a cluster that reports another root. The error leaves that root out, so that nobody replaces
// theirs on a node's word.
func (c certificate) checkSameRoot() error {
	const problem = "the root of these credentials is not certified in this cluster, which reports "
	switch {
	case c.clusterRoot == nil:
		return notCertified(problem+"no root", "if a restore has lost it, an admin must run `unibusctl trust init` "+
			"with the root's bundle as --out; otherwise these credentials belong to another cluster")
	case signed.HashOf(c.clusterRoot.Fingerprint) != c.root:
		return notCertified(problem+"another root", "ask an admin of the cluster for its fingerprint, and run `unibusctl "+
			"trust root FINGERPRINT --replace`; a service needs a new bundle, or that fingerprint in UNIBUS_TRUST_ROOT")
	}
	return nil
}

// refuse returns the error for a certificate that lacks something, unless the cause is another root.
func (c certificate) refuse(problem, remedy string) error {
	if err := c.checkSameRoot(); err != nil {
		return err
	}
	return notCertified(problem, remedy)
}

// SpareAdmin returns the event that adds the root to a new room of this user, without its place in the roster. It
// returns nil if the room is to have no spare admin.
func (k *Keys) SpareAdmin(ctx context.Context, subject string) (*v1.RosterEvent, error) {
	root, err := k.FindRoot(ctx)
	if root == nil || *root == k.ownKey() || signed.IsForAnswers(subject) {
		return nil, err
	}
	c, err := k.fetchCertificate(ctx, *root)
	if err == nil {
		err = c.checkSameRoot()
	}
	switch {
	case err != nil:
		return nil, err
	case c.User == "":
		return nil, fault.New(fault.Corrupt, "a node reports the root %x, but not its certificate, so it lies", *root)
	case !c.IsSpareAdmin:
		return nil, nil
	}
	return &v1.RosterEvent{
		Op:                    v1.RosterOp_ROSTER_OP_ADD,
		SubjectUser:           c.User,
		SubjectKeyFingerprint: root[:],
		Role:                  adminRole,
	}, nil
}

func (k *Keys) ownKey() hash { return signed.HashOf(k.identity.Device.UserKeyFingerprint) }

// Fingerprint returns the key with which to add a user to a room. The key was compared, is certified, or has accepted
// this device's invitation. A cluster without a root has only plaintext rooms to change. The nodes' word counts there,
// unless the device has a reason to doubt it.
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
	err = k.checkCertified(ctx, user, key, pin)
	if errors.Is(err, ErrNotCertified) && pin.invitationKey != nil {
		return k.invitedKey(ctx, user, pin)
	}
	return key, err
}

// invitedKey returns the key that has accepted the invitation which unibusctl has made on this device.
func (k *Keys) invitedKey(ctx context.Context, user string, pin loadedPin) (hash, error) {
	answer, err := v1.NewInvitationServiceClient(k.conn).GetInvitation(ctx, &v1.GetInvitationRequest{User: user})
	if err != nil {
		return hash{}, err
	}
	invitation := signed.Sum(pin.invitationKey[:])
	key, err := k.cluster.AcceptedKey(answer.Invitation.GetAcceptance(), user, invitation)
	if err != nil {
		const problem = "%s " + fault.PhraseInvitationPending + " that this device made, so nothing was signed"
		remedy := "if they have become a user in another way, " + verifyRemedy(user)
		return hash{}, fault.Advise(fault.New(fault.Forbidden, problem, user), remedy)
	}
	return key, nil
}

// checkCertified refuses a key that is not certified for a user. A node can hide the end of a replaced key, so the key
// takes the place of a known one only if an admin has signed the change, or the known key's end.
func (k *Keys) checkCertified(ctx context.Context, user string, key hash, pin loadedPin) error {
	c, err := k.fetchCertificate(ctx, key)
	switch {
	case err != nil:
		return err
	case c.User != user:
		return c.refuse("the key that the nodes report for "+user+" is not certified, so nothing was signed",
			"an admin of the cluster must confirm the key's fingerprint with "+user+", and run: unibusctl trust init")
	case pin.known == hash{} || pin.known == key || k.hasEndedForGood(pin.known):
		return nil
	}

	answer, err := v1.NewUserServiceClient(k.conn).GetUser(ctx, &v1.GetUserRequest{Handle: user})
	if err != nil {
		return err
	}
	change := k.keyChange(answer.User)
	if change.GetUser() != user || signed.Sum(change.UserKey) != key || change.CreatedMs < pin.replaced.AtMs {
		err := deviceLie(user, "their key differs from the one that was seen before, and no admin has signed the change")
		return fault.Advise(fault.Of(err), verifyRemedy(user))
	}
	return k.checkSigner(ctx, change, answer.User.KeyChange.Actor)
}

// checkChange refuses a new key that a room's admin has signed, unless the key or the signer of the change is certified.
func (k *Keys) checkChange(ctx context.Context, change *v1.KeyChange, signer *v1.ActorProof) error {
	c, err := k.fetchCertificate(ctx, signed.Sum(change.UserKey))
	if err != nil || c.User == change.User {
		return err
	}
	return k.checkSigner(ctx, change, signer)
}

// checkSigner refuses a verified change of a user's key, unless its signer is a certified admin.
func (k *Keys) checkSigner(ctx context.Context, change *v1.KeyChange, signer *v1.ActorProof) error {
	c, err := k.fetchCertificate(ctx, signed.Sum(signer.UserKey))
	if err != nil || c.IsAdmin && c.User == change.ActorUser {
		return err
	}
	return c.refuse("the key of "+change.User+" was replaced by "+change.ActorUser+", who is not certified as an admin",
		"a certified admin must run `unibusctl trust init`, or replace the key again with `unibusctl user rekey`; "+
			"after a replacement of the root, a bundle needs `unibusctl service refresh FILE`")
}
