package access

// This file decides who must seal an entry, and checks the seal.

import (
	"bytes"
	"errors"
	"slices"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	idBytes  = 16
	keyBytes = 32
)

// authority is the reason why a signer may make an entry.
type authority int

const (
	byAdmin authority = iota
	// byOwner is a user key that revokes its own devices.
	byOwner
	byInvitee
	// byTakeover names a root without being an admin, as the first root does.
	byTakeover
	// byCertificate begins the log of a cluster whose root has certified the signer in release 0.3 or 0.4.
	byCertificate
)

// step is an entry while it is applied.
type step struct {
	*v1.AccessEntry
	height    uint64
	authority authority
	// signer has the key that must have sealed.
	signer user
	// device is the id of the device that must have sealed, or the zero value.
	device signed.KeyID
	// invitation is the fingerprint of the key that must have sealed too, for byInvitee.
	invitation signed.Hash
	// isDoubted says that the entry gives no rights. See [Departure].
	isDoubted      bool
	changesSealers bool
}

// deviceCache spares a hash for each entry in a run of one device.
type deviceCache struct {
	owner  signed.Hash
	device []byte
	id     signed.KeyID
}

func (c *deviceCache) idOf(owner signed.Hash, device []byte) signed.KeyID {
	if owner != c.owner || !bytes.Equal(device, c.device) {
		*c = deviceCache{owner, device, signed.IDOfDevice(owner, device)}
	}
	return c.id
}

// authorize finds the authority of an entry, by the state before it.
func (st *state) authorize(entry *v1.AccessEntry, height uint64) (step, error) {
	s := step{AccessEntry: entry, height: height, signer: st.users[entry.Signer]}
	var root *v1.AccessRoot
	for _, change := range entry.Changes {
		switch change := change.GetChange().(type) {
		case nil:
			return s, ErrUnknownChange
		case *v1.AccessChange_Root:
			if root != nil {
				return s, errors.New("it names two roots")
			}
			root = change.Root
		}
	}

	isByUserKey := len(entry.SignerDevice) == 0
	switch {
	case len(entry.Changes) == 0:
		return s, errors.New("it has no change")
	case height == 1 && root == nil:
		return s, errors.New("the first entry names no root")
	case isByUserKey && len(entry.Changes) > 1:
		return s, errors.New("a user key seals only one change")
	case isByUserKey && entry.Changes[0].GetAccept() != nil && entry.Changes[0].GetAccept().User == entry.Signer:
		s.authority = byInvitee
		s.signer = userWith(entry.Changes[0].GetAccept().UserKey)
	case isByUserKey && entry.Changes[0].GetDevice().GetUser() == entry.Signer && s.signer.isActive():
		s.authority = byOwner
	case len(entry.SignerDevice) != idBytes:
		return s, errors.New("it names no device of an admin")
	case s.signer.isActiveAdmin():
		s.authority = byAdmin
	case root == nil || s.signer.isRevoked:
		return s, errors.New("its signer is no admin")
	case height == 1 && root.User != entry.Signer:
		s.authority = byCertificate
	default:
		s.authority = byTakeover
	}

	if s.authority == byTakeover || s.authority == byCertificate {
		var stated *v1.AccessUser
		for _, change := range entry.Changes {
			if it := change.GetUser(); it != nil && it.Name == entry.Signer {
				stated = it
			}
		}
		if !stated.GetIsAdmin() || stated.IsRevoked {
			return s, errors.New("its signer does not become an admin")
		}
		s.signer = userWith(stated.UserKey)
	}
	if isByUserKey {
		return s, nil
	}
	if s.device = st.lastDevice.idOf(s.signer.fingerprint, entry.SignerDevice); st.keys[s.device].hasEnded {
		return s, errors.New("its device had been revoked")
	}
	return s, nil
}

func (l *Log) checkSeal(s *step, seal *v1.AccessSeal, head Head) error {
	sealed := &v1.AccessHead{}
	if err := signed.Peek(seal.Head, sealed); err != nil {
		return err
	}
	if HeadOf(sealed) != head {
		return errors.New("its seal is for another log")
	}
	if (seal.Actor != nil) != (len(s.SignerDevice) > 0) || (seal.Path != nil) != (s.authority == byCertificate) {
		return errors.New("its seal lacks a proof of the signer, or has one too many")
	}

	switch s.authority {
	case byOwner:
		return l.cluster.Verify(seal.Head, sealed, s.signer.key)
	case byInvitee:
		signatures := seal.Head.Signatures
		at := slices.IndexFunc(signatures, func(it *v1.Signature) bool { return signed.Sum(it.PublicKey) == s.invitation })
		if at < 0 {
			return errors.New("the invitation's key has not sealed it")
		}
		return errors.Join(
			l.cluster.Verify(seal.Head, sealed, signatures[at].PublicKey),
			l.cluster.Verify(seal.Head, sealed, s.signer.key),
		)
	}

	if !bytes.Equal(seal.Actor.GetUserKey(), s.signer.key) {
		return errors.New("it is sealed with another key than its signer's")
	}
	if _, err := l.cluster.ByDevice(seal.Head, sealed, seal.Actor, s.Signer, s.SignerDevice); err != nil {
		return err
	}
	if s.authority == byCertificate {
		return l.checkPath(s, seal.Path)
	}
	return nil
}

// checkPath checks that the root of release 0.3 or 0.4 has made the signer of the first entry an admin.
func (l *Log) checkPath(s *step, path *v1.CertificatePath) error {
	certificate, err := l.cluster.Certificate(l.root.Fingerprint, s.signer.fingerprint, path)
	switch {
	case err != nil:
		return err
	case certificate.User != s.Signer || !certificate.IsAdmin:
		return errors.New("its signer is no certified admin")
	case l.oldEnds.Voids(path) || l.oldEnds[s.device].EndsAccess():
		return errors.New("its signer's certificates or device had ended")
	}
	return nil
}

// Seal returns the record with which an admin's device continues a log. Only tests and their kit change access.
func Seal(
	cluster signed.Cluster, after Head, admin *signed.Identity, createdMs uint64, changes ...*v1.AccessChange,
) *v1.AccessRecord {
	own := admin.Device
	entry := signed.Encode(&v1.AccessEntry{CreatedMs: createdMs, Signer: own.User, SignerDevice: own.DeviceId, Changes: changes})
	head := after.Next(entry)
	document := cluster.Sign(&v1.AccessHead{Height: head.Height, Hash: head.Hash[:]}, admin.Signer)
	return &v1.AccessRecord{Entry: entry, Seal: &v1.AccessSeal{Head: document, Actor: admin.Proof(cluster)}}
}
