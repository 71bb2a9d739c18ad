package e2e

import (
	"cmp"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"syscall"

	"golang.org/x/crypto/chacha20poly1305"

	"unibus/internal/fault"
	"unibus/internal/redb"
	"unibus/internal/signed"
)

// keyStore reads the pins that unibusctl and the Rust SDK have made for this device. They hold in addition to those
// of Go programs. The records are those of client/src/key_store.rs, whose JSON has arrays of numbers for hashes. The
// zero value has no records.
type keyStore struct {
	// The first of the paths that exists is the file.
	paths  []string
	cipher cipher.AEAD
}

func newKeyStore(dir string, folders []string, identity *signed.Identity) keyStore {
	key := hmac.New(sha256.New, identity.Signer.Seed())
	key.Write([]byte("unibus/store/v1"))
	return keyStore{
		paths:  inEach(dir, folders, hex.EncodeToString(identity.Device.DeviceId)+".keys"),
		cipher: must(chacha20poly1305.NewX(key.Sum(nil))),
	}
}

// load decodes records by their names, all from one state of the file. A missing record leaves its value as it is.
func (s keyStore) load(records map[string]any) error {
	at := slices.IndexFunc(s.paths, mayExist)
	if at < 0 {
		return nil
	}

	path := s.paths[at]
	err := s.read(path, records)
	switch {
	case err == nil:
		return nil
	case errors.Is(err, os.ErrPermission):
		e := fault.Because(fault.New(fault.Invalid, "key store %s: %v", path, err), err)
		return fault.Advise(e, "let this user read the file and enter its directories")
	case errors.Is(err, syscall.EWOULDBLOCK):
		e := fault.New(fault.Overloaded, "key store %s: another program has kept it locked for %v", path, lockTimeout)
		return fault.Advise(e, "resume or end that program, then retry")
	}
	e := fault.Because(fault.New(fault.Invalid, "key store %s: %v", path, err), err)
	return fault.Advise(e, "use an encrypted room with unibusctl as this user, which repairs the file or names a remedy")
}

func (s keyStore) read(path string, records map[string]any) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	if err := lockFile(file, syscall.LOCK_SH); err != nil {
		return err
	}
	info, err := file.Stat()
	if err != nil {
		return err
	}

	for name, record := range records {
		sealed, err := redb.Get(io.NewSectionReader(file, 0, info.Size()), "records", name)
		if err != nil {
			return err
		}
		if sealed != nil && json.Unmarshal(s.unseal(name, sealed), record) != nil {
			return fmt.Errorf("record %s is damaged, or has a newer format", name)
		}
	}
	return nil
}

// unseal returns nil for a damaged record.
func (s keyStore) unseal(name string, sealed []byte) []byte {
	const nonceBytes = chacha20poly1305.NonceSizeX
	if len(sealed) < nonceBytes {
		return nil
	}
	opened, _ := s.cipher.Open(nil, sealed[:nonceBytes], sealed[nonceBytes:], []byte(name))
	return opened
}

type storedStep[T any] struct {
	Pin      T
	LearntMs uint64 `json:"learnt_ms"`
	History  uint64
}

// endingIn returns the trail if it leads to a value. An earlier release changes a value without its trail.
func (t trail) endingIn(value hash, version uint64) trail {
	switch value {
	case t.pin().Hash:
		return t
	case hash{}:
		return nil
	}
	return trail{{Hash: value, Version: version}}
}

type storedLineage struct {
	CreatedMs uint64 `json:"created_ms"`
	Admins    [][32]byte
}

func (l storedLineage) lineage() lineage {
	found := lineage{CreatedMs: l.CreatedMs}
	for _, admin := range l.Admins {
		found.Admins = append(found.Admins, admin)
	}
	return found
}

// storedRoom is the pin of a roster.
type storedRoom struct {
	roomPin
	// ended has the first 8 bytes of each ended membership, in ascending order.
	ended []uint64
}

func (s keyStore) room(room string) (storedRoom, error) {
	var found storedRoom
	var creation, anchor [32]byte
	var anchors []storedStep[[32]byte]
	var admins storedLineage
	id := hex.EncodeToString([]byte(room))
	err := s.load(map[string]any{
		"creation/" + id: &creation,
		"anchor/" + id:   &anchor,
		"anchors/" + id:  &anchors,
		"lineage/" + id:  &admins,
		"ended/" + id:    &found.ended,
	})

	var steps trail
	for _, it := range anchors {
		steps = append(steps, step{Hash: it.Pin, LearntMs: it.LearntMs, History: it.History})
	}
	found.roomPin = roomPin{Creation: creation, Anchors: steps.endingIn(anchor, 0), Lineage: admins.lineage()}
	return found, err
}

// subject returns the room that a subject stands for, and the removed encrypted room that it stood for, or nil.
func (s keyStore) subject(subject string) (pin subjectPin, former *storedLineage, err error) {
	var encryptedRoom, signedRoom string
	err = s.load(map[string]any{
		"room/" + subject:   &encryptedRoom,
		"signed/" + subject: &signedRoom,
		"former/" + subject: &former,
	})
	if id, _ := hex.DecodeString(cmp.Or(encryptedRoom, signedRoom)); len(id) > 0 {
		pin = subjectPin{Room: id, IsSigned: encryptedRoom == ""}
	}
	return pin, former, err
}

// storedList is the version and the hash of a device list.
type storedList struct {
	version uint64
	hash    [32]byte
}

// UnmarshalJSON implements json.Unmarshaler.
func (l *storedList) UnmarshalJSON(pair []byte) error {
	return json.Unmarshal(pair, &[]any{&l.version, &l.hash})
}

// storedUser has the zero hash for each key that is not known.
type storedUser struct {
	// met is the user as the device has met them in rooms.
	met userPin
	// compared is the fingerprint that a person has verified, or has given to `user add`.
	compared hash
	// invitationKey belongs to the invitation that the device has made for the user, and is nil without one.
	invitationKey *[32]byte
}

func (s keyStore) user(user string) (storedUser, error) {
	var found storedUser
	var met, given struct {
		Fingerprint, Hash [32]byte

		VerifiedMs *uint64 `json:"verified_ms"`
		Version    uint64
		Trail      []storedStep[storedList]
		Ended      [][16]byte
	}
	var replaced struct {
		AtMs uint64 `json:"at_ms"`
	}
	var unproven [32]byte
	err := s.load(map[string]any{
		"unproven/" + user: &unproven,
		"user/" + user:     &met,
		"compared/" + user: &given,
		"replaced/" + user: &replaced,
		"invited/" + user:  &found.invitationKey,
	})

	var steps trail
	for _, it := range met.Trail {
		steps = append(steps, step{it.Pin.hash, it.Pin.version, it.LearntMs, it.History})
	}
	lists := steps.endingIn(met.Hash, met.Version)
	found.met = userPin{met.Fingerprint, lists, map[string]bool{}, replaced.AtMs, unproven == met.Fingerprint}
	for _, device := range met.Ended {
		found.met.Ended[hex.EncodeToString(device[:])] = true
	}
	found.compared = given.Fingerprint
	if met.VerifiedMs != nil {
		found.compared = met.Fingerprint
	}
	return found, err
}
