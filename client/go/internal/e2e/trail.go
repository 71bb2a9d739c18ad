package e2e

import (
	"context"
	"crypto/ecdsa"
	"crypto/x509"
	"encoding/binary"
	"slices"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	// skewMs is the largest accepted difference between this device's clock and another one.
	skewMs = 5 * 60 * 1000
	// A trail keeps its first value and the newest ones.
	stepsMax = 8
)

// step is one value of a pin: the anchor of a roster, or a device list with its version.
type step struct {
	Hash    hash
	Version uint64
	// LearntMs is by this device's clock. Otherwise a node could date a new pin into the period of an old notice.
	LearntMs uint64
	// History is the newest history of the cluster in which nodes have shown the value.
	History uint64
}

// trail holds the values that a pin has had, oldest first. See docs/internals/restores.md.
type trail []step

func (t trail) pin() step {
	if len(t) == 0 {
		return step{}
	}
	return t[len(t)-1]
}

func (t trail) learn(value hash, version, history uint64) trail {
	t = slices.Clone(t)
	if len(t) == 0 || t.pin().Hash != value {
		t = append(t, step{value, version, nowMs(), t.pin().History})
	}
	t[len(t)-1].History = max(t.pin().History, history)
	if len(t) > stepsMax {
		return slices.Delete(t, 1, 2)
	}
	return t
}

// release drops the newest values as far as verified notices say that a restore has lost them.
func (t trail) release(notices []*v1.RestoreNotice) trail {
	releases := func(notice *v1.RestoreNotice) bool {
		return t.pin().History < notice.History && isInPeriod(notice, t.pin().LearntMs)
	}
	for len(t) > 0 && slices.ContainsFunc(notices, releases) {
		t = t[:len(t)-1]
	}
	return t
}

func isInPeriod(notice *v1.RestoreNotice, timeMs uint64) bool {
	return notice.LostFromMs <= timeMs+skewMs && timeMs <= notice.LostUntilMs+skewMs
}

// notices returns the notices of restores that the cluster's client authority has signed.
func (k *Keys) notices(ctx context.Context) ([]*v1.RestoreNotice, error) {
	listed, err := v1.NewRestoreServiceClient(k.conn).ListRestores(ctx, &v1.ListRestoresRequest{})
	if err != nil {
		return nil, err
	}
	isForged := func(notice *v1.RestoreNotice) bool { return !isSignedNotice(notice, k.cluster, k.authorities) }
	return slices.DeleteFunc(listed.GetNotices(), isForged), nil
}

func isSignedNotice(notice *v1.RestoreNotice, cluster signed.Cluster, authorities []*x509.Certificate) bool {
	covered := append([]byte("unibus/restore-notice/v1\x00"), cluster...)
	for _, number := range []uint64{notice.History, notice.LostFromMs, notice.LostUntilMs} {
		covered = binary.BigEndian.AppendUint64(covered, number)
	}
	if head := notice.Access; head != nil {
		covered = append(binary.BigEndian.AppendUint64(covered, head.Height), head.Hash...)
	}
	digest := signed.Sum(covered)
	for _, authority := range authorities {
		for _, signature := range notice.Signatures {
			if key, ok := authority.PublicKey.(*ecdsa.PublicKey); ok && ecdsa.VerifyASN1(key, digest[:], signature) {
				return true
			}
		}
	}
	return false
}
