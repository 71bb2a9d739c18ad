package e2e

// Go programs up to 0.4.0 kept pins of their own, with one JSON file for each. This file adds them to the key store. It
// leaves the files as they are, so that such a program never finds itself without pins.

import (
	"encoding/hex"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"unibus/internal/pinfile"
	"unibus/internal/signed"
)

// goPinsImportedRecord names the parent of the folder that was imported, which differs for a restored cluster.
const goPinsImportedRecord = "imported/go-pins"

// importGoPins imports the first of the folders that exists, unless that has been done.
func importGoPins(store *pinfile.Store, dirs []string) error {
	at := slices.IndexFunc(dirs, mayExist)
	if at < 0 {
		return nil
	}
	dir := dirs[at]
	parent := filepath.Base(filepath.Dir(dir))
	isImported := func(r *pinfile.Records) bool {
		var imported string
		return r.Get(goPinsImportedRecord, &imported) && imported == parent
	}
	isDone := false
	if err := store.Read(func(r *pinfile.Records) { isDone = isImported(r) }); isDone || err != nil {
		return err
	}

	// The files are read before the store is locked, so that other programs do not wait for that.
	imports, err := readGoPins(dir)
	if err != nil {
		return err
	}
	return store.Change(func(r *pinfile.Records) {
		// Another program may have been faster.
		if isImported(r) {
			return
		}
		for _, add := range imports {
			add(r)
		}
		// After a crash before the second commit, the import is repeated.
		r.Commit()
		r.Put(goPinsImportedRecord, parent)
	})
}

// readGoPins returns a function for each pin that adds it to the store. Rooms come before subjects.
func readGoPins(dir string) (imports []func(*pinfile.Records), err error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		kind, owner, _ := strings.Cut(entry.Name(), "-")
		var old interface {
			addTo(*pinfile.Records, string)
		}
		switch kind {
		case "room":
			old = &oldRoom{}
		case "subject":
			old = &oldSubject{}
		case "user":
			old = &oldUser{}
		case "bases":
			old = &oldBases{}
		case "ended":
			old = &oldEnds{}
		default:
			continue
		}

		path := filepath.Join(dir, entry.Name())
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		if err := json.Unmarshal(text, old); err != nil {
			return nil, fmt.Errorf("import %s: %w", path, err)
		}
		imports = append(imports, func(r *pinfile.Records) { old.addTo(r, owner) })
	}
	return imports, nil
}

// isLaterThan reports whether a trail has gone further than another one of the same pin.
func (t trail) isLaterThan(other trail) bool {
	has := func(t trail, pin step) bool {
		return slices.ContainsFunc(t, func(it step) bool { return it.Hash == pin.Hash })
	}
	switch {
	case len(t) == 0 || has(other, t.pin()):
		return false
	case len(other) == 0 || has(t, other.pin()):
		return true
	}
	return t.pin().LearntMs > other.pin().LearntMs
}

type oldRoom struct {
	Creation hash
	Anchors  trail
	Lineage  lineage
	Ended    map[hash]bool
}

func (old *oldRoom) addTo(r *pinfile.Records, hexID string) {
	id, _ := hex.DecodeString(hexID)
	pin := getRoom(r, string(id))
	isSameRoom := pin.Creation == hash{} || pin.Creation == old.Creation
	ended := pin.endedWith(old.Ended)
	// The side that knows more removals has seen the longer roster. The other side may have pinned a roster that was
	// rolled back, and at a later time.
	knowsMore := len(ended) > len(pin.Ended) && len(old.Anchors) > 0
	knowsLess := len(ended) > len(old.Ended)
	if isSameRoom && (knowsMore && !knowsLess || old.Anchors.isLaterThan(pin.Anchors)) {
		pin.Creation = old.Creation
		pin.Anchors = old.Anchors
		pin.Lineage = old.Lineage
	}
	pin.Ended = ended
	putRoom(r, string(id), pin)
}

type oldSubject struct {
	Room     []byte
	IsSigned bool
	// Superseded is a room in the key store whose replacement a Go program has verified.
	Superseded []byte
}

func (old *oldSubject) addTo(r *pinfile.Records, key string) {
	pin := getSubject(r, key)
	// Any other room in the key store stays pinned until its replacement has been proven.
	if pin.room != "" && pin.room != string(old.Superseded) {
		return
	}
	if pin.room != "" && !pin.isSigned {
		pin.former = getRoom(r, pin.room).Lineage.stored()
	}
	putSubject(r, key, subjectPin{string(old.Room), old.IsSigned, pin.former})
}

type oldUser struct {
	Fingerprint hash
	Lists       trail
	Ended       map[string]bool
	ReplacedMs  uint64
	IsUnproven  bool
}

func (old *oldUser) addTo(r *pinfile.Records, user string) {
	before := getUser(r, user)
	after := before
	switch met := before.met; {
	case met.Fingerprint == old.Fingerprint:
		if old.Lists.pin().Version > met.Lists.pin().Version {
			after.met.Lists = old.Lists
		}
		after.met.Ended = maps.Clone(met.Ended)
		maps.Copy(after.met.Ended, old.Ended)
	case met.Fingerprint == hash{} || old.Lists.pin().LearntMs > met.Lists.pin().LearntMs && old.ReplacedMs > 0:
		after.met = userPin{Fingerprint: old.Fingerprint, Lists: old.Lists, Ended: old.Ended}
		after.met.sinceMs = old.Lists.pin().LearntMs
	default:
		// Another key takes the place of the key store's only if a signed change has led to it later.
		return
	}

	if old.IsUnproven {
		after.unproven = old.Fingerprint
	}
	if old.ReplacedMs > before.replaced.AtMs {
		// The file does not say who has signed the change.
		after.replaced = replacedKey{Fingerprint: old.Fingerprint, By: "an admin", AtMs: old.ReplacedMs}
	}
	putUser(r, user, before, after)
}

type oldBases Bounds

func (old *oldBases) addTo(r *pinfile.Records, hexID string) {
	saved := getBases(r, hexID)
	for key, basis := range *old {
		saved.Highest.Raise(key, basis)
	}
	putBases(r, hexID, saved)
}

type oldEnds signed.EndedKeys

func (old *oldEnds) addTo(r *pinfile.Records, _ string) {
	var pinned signed.EndedKeys
	r.Get(endsRecord, &pinned)
	if len(*old) > 0 {
		r.Put(endsRecord, pinned.With(signed.EndedKeys(*old)))
	}
}
