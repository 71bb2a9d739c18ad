package e2e

import (
	"crypto/ecdsa"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"slices"
	"testing"

	"unibus/internal/access"
	"unibus/internal/credentials"
	"unibus/internal/fault"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

func stated(user *Keys, isAdmin, isRevoked bool) *v1.AccessChange {
	state := &v1.AccessUser{Name: user.identity.Device.User, UserKey: user.identity.UserKey, IsAdmin: isAdmin, IsRevoked: isRevoked}
	return &v1.AccessChange{Change: &v1.AccessChange_User{User: state}}
}

func (w *world) accessHead() *v1.AccessHead {
	var head access.Head
	for _, record := range w.access {
		head = head.Next(record.Entry)
	}
	return &v1.AccessHead{Height: head.Height, Hash: head.Hash[:]}
}

// seal appends an entry to the access log.
func (w *world) seal(admin *Keys, changes ...*v1.AccessChange) {
	record := access.Seal(cluster, access.HeadOf(w.accessHead()), admin.identity, nowMs(), changes...)
	w.access = append(slices.Clip(w.access), record)
}

// restoreAccess cuts the access log, and opens the cluster with a notice for a period that began some time ago.
func (w *world) restoreAccess(height int, periodMs uint64) {
	w.access = w.access[:height]
	w.history++
	notice := &v1.RestoreNotice{History: w.history, LostFromMs: nowMs() - periodMs, LostUntilMs: nowMs(), Access: w.accessHead()}
	w.notices = append(w.notices, signNotice(w.authority, cluster, notice))
}

func signNotice(authority *ecdsa.PrivateKey, cluster signed.Cluster, notice *v1.RestoreNotice) *v1.RestoreNotice {
	covered := append([]byte("unibus/restore-notice/v1\x00"), cluster...)
	for _, number := range []uint64{notice.History, notice.LostFromMs, notice.LostUntilMs} {
		covered = binary.BigEndian.AppendUint64(covered, number)
	}
	if head := notice.Access; head != nil {
		covered = append(binary.BigEndian.AppendUint64(covered, head.Height), head.Hash...)
	}
	digest := signed.Sum(covered)
	notice.Signatures = [][]byte{must(ecdsa.SignASN1(rand.Reader, authority, digest[:]))}
	return notice
}

// program starts another program of a device. It has only its credentials, and the key store if that is not empty.
func (w *world) program(device *Keys, keyStore string, head access.KnownHead) *Keys {
	given := &credentials.Credentials{Identity: device.identity, Authorities: device.authorities, KeyStore: keyStore, Access: head}
	return must(New(w, cluster, given, &Trust{}))
}

func (w *world) certifies(device, user *Keys) bool {
	return device.isCertified(must(device.currentAccess(w.Context())), user.identity.Device.User, user.ownKey())
}

func (w *world) refusesAccess(device *Keys, code fault.Code) {
	w.Helper()
	if _, err := device.currentAccess(w.Context()); !errors.Is(err, code) {
		w.Errorf("found %v, expected %s", err, code)
	}
}

func TestANodeThatIsBehindTakesNoEntryAway(t *testing.T) {
	w := newWorld(t, stored())
	keyStore := t.TempDir()
	running := w.program(w.bob, keyStore, access.KnownHead{})
	w.seal(w.alice, stated(w.eve, false, false))
	w.seal(w.alice, stated(w.eve, false, true))
	must(running.currentAccess(t.Context()))

	w.access = w.access[:2]
	if w.certifies(running, w.eve) {
		t.Error("a running program has forgotten the revocation")
	}
	w.refusesAccess(w.program(w.bob, keyStore, access.KnownHead{}), fault.Unreachable)

	w.seal(w.alice, stated(w.bob, false, false))
	w.refusesAccess(running, fault.Corrupt)
	w.refusesAccess(w.program(w.bob, keyStore, access.KnownHead{}), fault.Corrupt)
}

func TestAfterARestoreAnAdminWhoseEndWasLostGivesNoRights(t *testing.T) {
	for _, keepsRunning := range []bool{true, false} {
		w := newWorld(t, stored())
		keyStore := t.TempDir()
		device := w.program(w.bob, keyStore, access.KnownHead{})
		accomplice := w.user("mallory")
		w.seal(w.alice, stated(w.eve, true, false))
		w.seal(w.alice, stated(w.eve, true, true))
		must(device.currentAccess(t.Context()))

		w.restoreAccess(2, 60_000)
		w.seal(w.eve, stated(accomplice, true, false))
		w.seal(w.alice, stated(w.bob, false, false))
		if !keepsRunning {
			device = w.program(w.bob, keyStore, access.KnownHead{})
		}
		for _, program := range []*Keys{device, w.program(w.bob, keyStore, access.KnownHead{})} {
			if w.certifies(program, w.eve) || w.certifies(program, accomplice) || !w.certifies(program, w.bob) {
				t.Error("expected that only bob is certified")
			}
		}

		w.seal(w.alice, stated(w.eve, true, true))
		w.seal(w.alice, stated(w.eve, true, false))
		if !w.certifies(device, w.eve) {
			t.Error("a reinstatement in the new branch has not lifted the revocation")
		}
	}
}

func TestANoticeReleasesOnlyAHeadOfItsPeriod(t *testing.T) {
	w := newWorld(t, stored())
	w.seal(w.alice, stated(w.eve, false, false))
	lost := access.KnownHead{Head: access.HeadOf(w.accessHead()), LearntMs: nowMs()}
	w.restoreAccess(1, 60_000)
	must(w.program(w.bob, "", lost).currentAccess(t.Context()))

	older := lost
	older.LearntMs -= 3_600_000
	w.refusesAccess(w.program(w.bob, "", older), fault.Unreachable)
	confirmed := lost
	confirmed.History = w.history
	w.refusesAccess(w.program(w.bob, "", confirmed), fault.Unreachable)

	w.notices[0].Access.Height = 0
	w.refusesAccess(w.program(w.bob, "", lost), fault.Unreachable)
	w.notices[0].Access = nil
	signNotice(w.authority, cluster, w.notices[0])
	w.refusesAccess(w.program(w.bob, "", lost), fault.Unreachable)
}

func TestTheJournalHasWhatTheBackupLacks(t *testing.T) {
	w := newWorld(t, stored())
	w.seal(w.alice, stated(w.eve, false, true))
	w.add(w.alice, about(v1.RosterOp_ROSTER_OP_REMOVE, w.bob, noRole))
	must(0, w.rosterError())

	w.restoreAccess(1, 60_000)
	must(0, w.alice.HandIn(t.Context(), w))
	journal := &v1.Journal{}
	must(cluster.ByDevice(w.handedIn.Journal, journal, w.handedIn.Actor, "alice", w.alice.identity.Device.DeviceId))
	if journal.History != w.history || journal.AccessFromHeight != 2 || len(journal.Access) != 1 {
		t.Errorf("found %d records from %d in history %d", len(journal.Access), journal.AccessFromHeight, journal.History)
	}
	membership := membershipID(signed.Sum(w.entries[1].Event.Payload))
	if len(journal.Events) != 1 || journal.Events[0].Membership != membership || journal.Events[0].Subject != subject {
		t.Errorf("found the events %v, expected bob's removal", journal.Events)
	}
}
