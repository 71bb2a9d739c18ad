package e2e

import (
	"bytes"
	"crypto/ed25519"
	"encoding/hex"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"unibus/internal/fault"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// orderingKey returns the hash that a device sends for one header.
func (w *world) orderingKey(keys *Keys) string {
	return w.namer(keys).shown([]*v1.Header{{Name: "customer", Value: "acme"}})[0].Value
}

func TestMembersShareTheNamingKeyAcrossChanges(t *testing.T) {
	w := newWorld(t, stored())
	first := w.namer(w.bob)
	expected := w.orderingKey(w.bob)
	if w.namer(w.bob) != first || w.orderingKey(w.alice) != expected {
		t.Error("the key was not kept, or not shared")
	}

	w.add(w.alice, about(v1.RosterOp_ROSTER_OP_ADD, w.eve, memberRole))
	w.writer(w.bob)
	if first.IsCurrent() || w.orderingKey(w.bob) != expected {
		t.Error("the key was not fetched again for another roster, or has changed")
	}

	// A restore loses the wraps.
	w.naming.Keyring.Wraps = nil
	w.namer(w.bob).NoteRefusal()
	if w.orderingKey(w.bob) != expected {
		t.Error("the key was replaced, although the program has its secret")
	}
}

func TestAKeyIsReplacedOnlyIfNoWrapComes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, stored())
		earlier := w.namer(w.bob)
		w.add(w.alice, about(v1.RosterOp_ROSTER_OP_ADD, w.eve, memberRole))
		begun := time.Now()
		later := w.namer(w.eve)
		if waited := time.Since(begun); later.keyID == earlier.keyID || waited != wrapWait {
			t.Errorf("found the keys %d and %d after %v", earlier.keyID, later.keyID, waited)
		}

		earlier.NoteRefusal()
		if w.orderingKey(w.bob) != w.orderingKey(w.eve) {
			t.Error("the members have different keys")
		}
	})
}

func TestOnlyAMembersKeyringForNamesIsTheNamingKey(t *testing.T) {
	for name, lie := range map[string]func(*world){
		"a stranger's": func(w *world) { must(0, w.eve.makeNamingKeyring(t.Context(), roomID, nil)) },
		"an impostor's": func(w *world) {
			must(0, w.user("bob").makeNamingKeyring(t.Context(), roomID, nil))
		},
		"one of messages": func(w *world) { w.naming.Keyring = w.keyrings[w.writer(w.bob).ring.id] },
		"one of state": func(w *world) {
			w.naming.Keyring = w.keyrings[signed.HashOf(w.entry(w.bob, keyKind, &v1.StateTerms{}).Content.Terms.KeyringId)]
		},
		"one of another roster": func(w *world) {
			w.add(w.alice, about(v1.RosterOp_ROSTER_OP_ADD, w.eve, memberRole))
			w.namer(w.bob)
			w.entries = w.entries[:2]
		},
		"an altered one": func(w *world) {
			w.namer(w.bob)
			w.naming.Keyring.Keyring.Signatures[0].Signature[40] ^= 1
		},
	} {
		w := newWorld(t, stored())
		lie(w)
		if _, err := w.alice.Namer(t.Context(), roomID); !errors.Is(err, fault.Corrupt) {
			t.Errorf("%s: found %v, expected CORRUPT", name, err)
		}
	}
}

func TestAGuestHasANamingKeyOfItsOwn(t *testing.T) {
	w := newWorld(t, stored())
	guests := w.orderingKey(w.eve)
	if w.namer(w.eve).keyID != 0 || w.naming.Keyring != nil || guests == w.orderingKey(w.bob) {
		t.Error("a guest has made the room's key")
	}
}

func TestReadableHashesAreSentOnlyWhileARoomMayNeedThem(t *testing.T) {
	for _, hidesIDs := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, stored(), func(creation *v1.RosterEvent) { creation.HidesIds = hidesIDs })
			sendsThem := func() bool { return len(w.namer(w.bob).HideID(&v1.MessageId{Text: "7"}, MessageID).ReadableHashes) > 0 }
			w.naming.ReadableIdsMs = 60_000
			before := sendsThem()

			w.naming.ReadableIdsMs = 0
			time.Sleep(time.Minute)
			if after := sendsThem(); before == hidesIDs || after {
				t.Errorf("hides_ids %v: found %v before and %v after the time", hidesIDs, before, after)
			}
		})
	}
}

func TestAGuestKeepsItsKeyWithAnInheritedSecret(t *testing.T) {
	w := newWorld(t, stored())
	earlier := &signed.Identity{Signer: ed25519.NewKeyFromSeed(bytes.Repeat([]byte{2}, ed25519.SeedSize))}
	if found := hex.EncodeToString(earlier.GuestSecret()); found != "666590d3fb2c3cc2c0201573c3c1944e75136d8d10f4e43497e02e81bc4515aa" {
		t.Errorf("found the secret %s, expected that of the Rust SDK", found)
	}

	later := w.user("eve")
	w.eve.identity.InheritedGuestSecret = earlier.GuestSecret()
	later.identity.InheritedGuestSecret = earlier.GuestSecret()
	if w.orderingKey(later) != w.orderingKey(w.eve) {
		t.Error("the devices have different keys")
	}
}
