package e2e

// This file learns the ends of keys, remembers them, and withholds room keys from what has ended.

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"unibus/internal/fault"
	"unibus/internal/pinfile"
	"unibus/internal/signed"
	v1 "unibus/v1"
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
	// fetchedMarks are the nodes' combined marks when their ends were last fetched.
	fetchedMarks atomic.Uint64
}

// merge adds ends, and returns all that are known.
func (e *knownEnds) merge(other signed.EndedKeys) signed.EndedKeys {
	e.mu.Lock()
	defer e.mu.Unlock()
	if len(other) == 0 {
		return e.keys
	}
	if both := e.keys.With(other); !maps.Equal(both, e.keys) {
		e.keys = both
		e.changes.Add(1)
	}
	return e.keys
}

func (k *Keys) ended() signed.EndedKeys { return k.ends.merge(nil) }

func (k *Keys) hasEndedForGood(key hash) bool { return k.ended()[signed.IDOf(key)].IsPermanent() }

// exchangeEnds takes the ends that other programs of this device have learnt, and pins those of this one.
func (k *Keys) exchangeEnds() error {
	var pinned signed.EndedKeys
	err := k.pins.read(func(r *pinfile.Records) { r.Get(endsRecord, &pinned) })
	if err != nil || maps.Equal(k.ends.merge(pinned), pinned) {
		return err
	}
	return k.pins.change(func(r *pinfile.Records) {
		r.Get(endsRecord, &pinned)
		r.Put(endsRecord, k.ends.merge(pinned))
	})
}

// noticeEnds fetches the new ends if the marks that a node has reported show that there are some.
func (k *Keys) noticeEnds(ctx context.Context, marks uint64) error {
	if err := k.exchangeEnds(); err != nil || marks == 0 || marks == k.ends.fetchedMarks.Load() {
		return err
	}
	if _, known := k.ended().Marks(); known != marks {
		if err := k.fetchEnds(ctx); err != nil {
			return fault.Harmless(err)
		}
	}
	k.ends.fetchedMarks.Store(marks)
	return k.exchangeEnds()
}

func (k *Keys) fetchEnds(ctx context.Context) error {
	root, err := k.root(ctx)
	if err != nil {
		return err
	}
	known := k.ended()
	request := &v1.ListKeyEndsRequest{}
	request.Known, _ = known.Marks()
	var proofs []*v1.KeyEndProof
	for {
		page, err := v1.NewTrustServiceClient(k.conn).ListKeyEnds(ctx, request)
		if err != nil {
			return err
		}
		proofs = append(proofs, page.Ends...)
		if page.NextPageToken <= request.PageToken {
			k.ends.merge(k.cluster.LearnEnds(root, known, proofs))
			return nil
		}
		request.PageToken = page.NextPageToken
	}
}

// unendedPaths leaves out the paths through a key that has ended.
func (k *Keys) unendedPaths(ctx context.Context, paths []*v1.CertificatePath) ([]*v1.CertificatePath, error) {
	ended := k.ended()
	if !slices.ContainsFunc(paths, ended.Voids) {
		return paths, nil
	}

	// Honest nodes show such a path only if a restore has lost the end, and the certificates that replaced the path.
	notices, err := k.notices(ctx)
	ended = maps.Clone(ended)
	maps.DeleteFunc(ended, func(_ signed.KeyID, end signed.End) bool {
		return !end.IsPermanent() && slices.ContainsFunc(notices, func(notice *v1.RestoreNotice) bool {
			return notice.LostFromMs <= end.CreatedMs && end.CreatedMs <= notice.LostUntilMs
		})
	})
	return slices.DeleteFunc(slices.Clone(paths), ended.Voids), err
}

// checkInvitations refuses a roster in which somebody has joined with an invitation that an admin has withdrawn.
func (k *Keys) checkInvitations(r *roster) error {
	ended := k.ended()
	if slices.ContainsFunc(r.invitationKeys, func(id signed.KeyID) bool { return ended[id].EndsAccess() }) {
		return roomLie(r.subject, "has a member who has joined with a withdrawn invitation")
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
		if err := k.fetchEnds(ctx); err != nil {
			return false, err
		}
	}
	end := k.ended()[id]
	if !end.EndsAccess() {
		return true, nil
	}

	remedy := "a certified admin runs `unibusctl user reinstate " + d.user + "`, or `unibusctl user revoke " + d.user + "`"
	if end.IsPermanent() {
		remedy = "if a restore has lost the user's new key, an admin must repeat `unibusctl user rekey " + d.user + "`"
	}
	fault.Warn("KEYS_NOT_SHARED", "a member is given no keys, because an admin has ended the key that the nodes report",
		"room", r.subject, "user", d.user, "remedy", remedy)
	return false, nil
}
