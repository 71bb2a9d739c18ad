package e2e

import (
	"encoding/hex"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"unibus/internal/fault"
	"unibus/internal/pinfile"
	"unibus/internal/signed"
)

// withGoPins moves alice to a key store with the pins that release 0.4.0 has written for another room of the same id.
// The pins cover bob's key, bob's removal, the value "limit", and one ended key.
func (w *world) withGoPins() (start func() *pins) {
	dir := w.TempDir()
	start = func() *pins {
		w.alice.pins = newPins(dir, []string{""}, cluster, w.alice.identity)
		return w.alice.pins
	}
	if err := os.CopyFS(start().oldDirs[0], os.DirFS("testdata/go-pins-0.4.0")); err != nil {
		w.Fatal(err)
	}
	return start
}

func TestThePinsOfAnEarlierGoProgramStayInForce(t *testing.T) {
	w := newWorld(t, stored())
	p := w.withGoPins()()

	room := must(p.loadRoom(roomID))
	if len(room.Anchors) != 2 || len(room.Lineage.Admins) != 1 || !slices.Equal(room.Ended, []uint64{0xb5bee449f76ef6a6}) {
		t.Errorf("room: found %+v", room)
	}
	if _, err := w.alice.refresh(t.Context(), roomID, nil); !errors.Is(err, fault.Corrupt) {
		t.Errorf("another creation: found %v, expected CORRUPT", err)
	}
	if err := w.alice.pinSubject(t.Context(), claim{subject: subject, id: roomID}); !errors.Is(err, fault.Corrupt) {
		t.Errorf("a plaintext room: found %v, expected CORRUPT", err)
	}
	if key := must(w.alice.knownKey("bob")); key[0] != 0x58 {
		t.Errorf("bob: found the key %x", key)
	}
	if basis := must(w.alice.loadBases(roomID)).OfKey("limit"); basis != RankAfter(9) {
		t.Errorf("limit: found the basis %q", basis)
	}
	if err := w.alice.exchangeEnds(); err != nil || !w.alice.ended()[signed.IDOf(hash{7})].IsPermanent() {
		t.Errorf("ends: found %v and %v", w.alice.ended(), err)
	}
}

func TestTheImportAddsToTheKeyStoreAndHappensOnce(t *testing.T) {
	start := newWorld(t, stored()).withGoPins()
	p := start()
	var old oldRoom
	imports := must(readGoPins(p.oldDirs[0]))
	pinfile.New("", p.seed).Change(func(r *pinfile.Records) {
		for _, add := range imports {
			add(r)
		}
		pin := getRoom(r, roomID)
		old = oldRoom{Creation: pin.Creation, Anchors: pin.Anchors}
	})
	// unibusctl has seen only the room's creation, and another removal.
	pinfile.New(p.stems[0]+".pins", p.seed).Change(func(r *pinfile.Records) {
		putRoom(r, roomID, roomPin{Creation: old.Creation, Anchors: old.Anchors[:1], Ended: []uint64{1}})
	})

	merged := must(p.loadRoom(roomID))
	if merged.Anchors.pin() != old.Anchors.pin() || len(merged.Ended) != 2 {
		t.Errorf("merged: found %+v", merged)
	}

	must(p.swapRoom(roomID, merged, roomPin{}))
	if again := must(start().loadRoom(roomID)); !again.equals(roomPin{}) {
		t.Errorf("after the next start: found %+v", again)
	}
	if files := must(filepath.Glob(filepath.Join(p.oldDirs[0], "*-*"))); len(files) != len(imports) {
		t.Errorf("an earlier program would find only %v", files)
	}
}

func TestARosterThatUnibusctlPinnedAfterARollbackDoesNotReplaceTheLongerOne(t *testing.T) {
	creation, removal := hash{1}, hash{2}
	old := oldRoom{Creation: creation, Anchors: trail{{Hash: removal, LearntMs: 10}}, Ended: map[hash]bool{{3}: true}}

	pinfile.New("", make([]byte, 32)).Change(func(r *pinfile.Records) {
		putRoom(r, roomID, roomPin{Creation: creation, Anchors: trail{{Hash: creation, LearntMs: 20}}})
		old.addTo(r, hex.EncodeToString([]byte(roomID)))
		if found := getRoom(r, roomID).Anchors.pin().Hash; found != removal {
			t.Errorf("found the anchor %x, expected that of the removal", found)
		}
	})
}
