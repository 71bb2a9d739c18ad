package e2e

// This file finds the root to which the access log must lead.

import (
	"context"
	"math"

	"unibus/internal/fault"
	"unibus/internal/pinfile"
	v1 "unibus/v1"
)

// rootRecord is the name of the record in the pins.
const rootRecord = "root"

// FindRoot returns the root of the credentials, or else the one that this device has adopted. Without either, it adopts
// the cluster's. It returns nil if the cluster has none, and then asks again at the next call.
func (k *Keys) FindRoot(ctx context.Context) (*hash, error) {
	if root := k.knownRoot.Load(); root != nil {
		return root, nil
	}

	var kept *[32]byte
	err := k.pins.read(func(r *pinfile.Records) { r.Get(rootRecord, &kept) })
	if err == nil && kept == nil {
		kept, err = k.adoptRoot(ctx)
	}
	if err != nil || kept == nil {
		return nil, err
	}
	k.knownRoot.CompareAndSwap(nil, (*hash)(kept))
	return k.knownRoot.Load(), nil
}

// adoptRoot pins the root that a node reports, unless another program of this device has pinned one meanwhile. It returns
// the pinned root, or nil.
func (k *Keys) adoptRoot(ctx context.Context) (kept *[32]byte, err error) {
	// A page beyond the head has the root, and no records.
	answer, err := v1.NewAccessServiceClient(k.conn).ReadAccess(ctx, &v1.ReadAccessRequest{FromHeight: math.MaxInt64})
	if err != nil {
		return nil, fault.Harmless(err)
	}
	if answer.Root == nil {
		return nil, nil
	}
	reported := answer.Root.Fingerprint
	if len(reported) != len(hash{}) {
		const problem = "adopt the cluster's root: found a fingerprint of %d bytes, expected 32"
		return nil, fault.New(fault.VersionSkew, problem, len(reported))
	}

	err = k.pins.change(func(r *pinfile.Records) {
		if !r.Get(rootRecord, &kept) {
			kept = (*[32]byte)(reported)
			r.Put(rootRecord, kept)
		}
	})
	return kept, err
}

// root is FindRoot for a step that cannot do without one.
func (k *Keys) root(ctx context.Context) (hash, error) {
	switch root, err := k.FindRoot(ctx); {
	case err != nil:
		return hash{}, err
	case root == nil:
		return hash{}, noRoot("")
	default:
		return *root, nil
	}
}

// rootFor is FindRoot for the use of a room. Only an unsigned plaintext room can do without a root.
func (k *Keys) rootFor(ctx context.Context, subject string, policy *v1.RoomPolicy) (*hash, error) {
	root, err := k.FindRoot(ctx)
	if err == nil && root == nil && (policy.GetEncrypt() || policy.GetSign()) {
		return nil, noRoot(subject + ": ")
	}
	return root, err
}

func noRoot(prefix string) error {
	const problem = "the cluster has no root of trust, so every key " + fault.PhraseNotCertified + "; nothing was changed"
	return notCertified(prefix+problem, "an admin of the cluster must run: unibusctl trust init")
}
