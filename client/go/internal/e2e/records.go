package e2e

// This file converts pins to and from the records of docs/internals/pins.md, whose JSON has arrays of numbers for hashes.

import (
	"cmp"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"

	"unibus/internal/pinfile"
	"unibus/internal/signed"
)

type storedStep[T any] struct {
	Pin      T      `json:"pin"`
	LearntMs uint64 `json:"learnt_ms"`
	History  uint64 `json:"history"`
}

type storedLineage struct {
	CreatedMs uint64     `json:"created_ms"`
	Admins    [][32]byte `json:"admins"`
}

func (l lineage) stored() *storedLineage {
	stored := &storedLineage{CreatedMs: l.CreatedMs, Admins: [][32]byte{}}
	for _, admin := range l.Admins {
		stored.Admins = append(stored.Admins, admin)
	}
	return stored
}

func (l *storedLineage) lineage() (found lineage) {
	if l == nil {
		return found
	}
	found.CreatedMs = l.CreatedMs
	for _, admin := range l.Admins {
		found.Admins = append(found.Admins, admin)
	}
	return found
}

// roomPin is what a device remembers of a roster. Signatures alone do not suffice: anybody can sign a new roster for
// a known id, and a roster that ends before a member's removal is validly signed too.
type roomPin struct {
	Subject  string
	Creation hash
	Anchors  trail
	Lineage  lineage
	// Ended has the ids of the memberships whose end this device has seen, in ascending order.
	Ended []uint64
}

// membershipID shortens the hash of the event that added a member.
func membershipID(event hash) uint64 { return binary.BigEndian.Uint64(event[:]) }

// endedWith returns the ended memberships of the pin together with further ones.
func (p roomPin) endedWith(memberships map[hash]bool) []uint64 {
	ended := slices.Clone(p.Ended)
	for membership := range memberships {
		ended = append(ended, membershipID(membership))
	}
	slices.Sort(ended)
	return slices.Compact(ended)
}

func (p roomPin) equals(other roomPin) bool { return reflect.DeepEqual(p.stored(), other.stored()) }

type storedRoom struct {
	Subject  string                 `json:"subject"`
	Creation *[32]byte              `json:"creation"`
	Anchors  []storedStep[[32]byte] `json:"anchors"`
	Lineage  *storedLineage         `json:"lineage"`
	Ended    []uint64               `json:"ended"`
}

func (p roomPin) stored() storedRoom {
	stored := storedRoom{Subject: p.Subject, Anchors: []storedStep[[32]byte]{}, Ended: append([]uint64{}, p.Ended...)}
	if p.Creation != (hash{}) {
		stored.Creation = (*[32]byte)(&p.Creation)
	}
	for _, it := range p.Anchors {
		stored.Anchors = append(stored.Anchors, storedStep[[32]byte]{it.Hash, it.LearntMs, it.History})
	}
	if p.Lineage.CreatedMs > 0 || len(p.Lineage.Admins) > 0 {
		stored.Lineage = p.Lineage.stored()
	}
	return stored
}

func getRoom(r *pinfile.Records, room string) roomPin {
	var stored storedRoom
	r.Get(fmt.Sprintf("roster/%x", room), &stored)
	pin := roomPin{Subject: stored.Subject, Lineage: stored.Lineage.lineage(), Ended: stored.Ended}
	if stored.Creation != nil {
		pin.Creation = *stored.Creation
	}
	for _, it := range stored.Anchors {
		pin.Anchors = append(pin.Anchors, step{Hash: it.Pin, LearntMs: it.LearntMs, History: it.History})
	}
	return pin
}

func putRoom(r *pinfile.Records, room string, pin roomPin) {
	r.Put(fmt.Sprintf("roster/%x", room), pin.stored())
}

func (p *pins) loadRoom(room string) (pin roomPin, err error) {
	err = p.read(func(r *pinfile.Records) { pin = getRoom(r, room) })
	return pin, err
}

// swapRoom saves the pin of a room, and reports false instead if another program has changed it since it was before.
func (p *pins) swapRoom(room string, before, after roomPin) (isSaved bool, err error) {
	if after.equals(before) {
		return true, nil
	}
	err = p.change(func(r *pinfile.Records) {
		if isSaved = getRoom(r, room).equals(before); isSaved {
			putRoom(r, room, after)
		}
	})
	return isSaved, err
}

// subjectPin is what a device remembers of a subject.
type subjectPin struct {
	// room is the encrypted or signed room that the subject stands for, or empty.
	room     string
	isSigned bool
	// former belongs to the removed encrypted room that the subject stood for, and is nil without one.
	former *storedLineage
}

// subjectKey names the records of a subject.
func subjectKey(subject string) string { return fmt.Sprintf("%x", signed.Sum([]byte(subject))) }

func getSubject(r *pinfile.Records, key string) (pin subjectPin) {
	var encryptedRoom, signedRoom string
	r.Get("room/"+key, &encryptedRoom)
	r.Get("signed/"+key, &signedRoom)
	r.Get("former/"+key, &pin.former)
	if id, _ := hex.DecodeString(cmp.Or(encryptedRoom, signedRoom)); len(id) > 0 {
		pin.room = string(id)
		pin.isSigned = encryptedRoom == ""
	}
	return pin
}

func putSubject(r *pinfile.Records, key string, pin subjectPin) {
	for _, kind := range []string{"room/", "signed/", "former/"} {
		r.Remove(kind + key)
	}
	if id := hex.EncodeToString([]byte(pin.room)); pin.isSigned {
		r.Put("signed/"+key, id)
	} else if id != "" {
		r.Put("room/"+key, id)
	}
	if pin.former != nil {
		r.Put("former/"+key, pin.former)
	}
}

func (p *pins) loadSubject(subject string) (pin subjectPin, err error) {
	err = p.read(func(r *pinfile.Records) { pin = getSubject(r, subjectKey(subject)) })
	return pin, err
}

// swapSubject does for a subject what swapRoom does for a room.
func (p *pins) swapSubject(subject string, before, after subjectPin) (isSaved bool, err error) {
	if reflect.DeepEqual(before, after) {
		return true, nil
	}
	err = p.change(func(r *pinfile.Records) {
		if isSaved = reflect.DeepEqual(getSubject(r, subjectKey(subject)), before); isSaved {
			putSubject(r, subjectKey(subject), after)
		}
	})
	return isSaved, err
}

// userPin is a user's key with the device lists that were seen under it. The zero value stands for no key.
type userPin struct {
	Fingerprint hash
	Lists       trail
	// Ended holds the ids of the devices that a list has named as retired or revoked, in hexadecimal.
	Ended   map[string]bool
	sinceMs uint64
	// verifiedMs is nil unless a person has verified the key.
	verifiedMs *uint64
}

func (p userPin) equals(other userPin) bool { return reflect.DeepEqual(p.stored(), other.stored()) }

// storedList is the version and the hash of a device list.
type storedList struct {
	version uint64
	hash    [32]byte
}

// MarshalJSON implements json.Marshaler.
func (l storedList) MarshalJSON() ([]byte, error) { return json.Marshal([]any{l.version, l.hash}) }

// UnmarshalJSON implements json.Unmarshaler.
func (l *storedList) UnmarshalJSON(pair []byte) error {
	return json.Unmarshal(pair, &[]any{&l.version, &l.hash})
}

type storedUser struct {
	Fingerprint [32]byte                 `json:"fingerprint"`
	SinceMs     uint64                   `json:"since_ms"`
	VerifiedMs  *uint64                  `json:"verified_ms"`
	Version     uint64                   `json:"version"`
	Hash        [32]byte                 `json:"hash"`
	Trail       []storedStep[storedList] `json:"trail,omitempty"`
	Ended       [][16]byte               `json:"ended,omitempty"`
}

func (p userPin) stored() storedUser {
	list := p.Lists.pin()
	stored := storedUser{p.Fingerprint, p.sinceMs, p.verifiedMs, list.Version, list.Hash, nil, nil}
	for _, it := range p.Lists {
		stored.Trail = append(stored.Trail, storedStep[storedList]{storedList{it.Version, it.Hash}, it.LearntMs, it.History})
	}
	for _, device := range slices.Sorted(maps.Keys(p.Ended)) {
		if id, _ := hex.DecodeString(device); len(id) == 16 {
			stored.Ended = append(stored.Ended, [16]byte(id))
		}
	}
	return stored
}

func getUserPin(r *pinfile.Records, record string) userPin {
	var stored storedUser
	r.Get(record, &stored)
	pin := userPin{stored.Fingerprint, nil, map[string]bool{}, stored.SinceMs, stored.VerifiedMs}
	for _, it := range stored.Trail {
		pin.Lists = append(pin.Lists, step{it.Pin.hash, it.Pin.version, it.LearntMs, it.History})
	}
	// A record of release 0.1 has a list, but no trail that leads to it.
	if pin.Lists.pin().Hash != stored.Hash {
		pin.Lists = trail{{Hash: stored.Hash, Version: stored.Version}}
	}
	for _, device := range stored.Ended {
		pin.Ended[hex.EncodeToString(device[:])] = true
	}
	return pin
}

// replacedKey is the signed change that has given a user a key.
type replacedKey struct {
	Fingerprint   [32]byte `json:"fingerprint"`
	By            string   `json:"by"`
	ByFingerprint [32]byte `json:"by_fingerprint"`
	AtMs          uint64   `json:"at_ms"`
}

// userRecords is all that a device remembers of a user.
type userRecords struct {
	// met is the user as the device has met them in rooms.
	met userPin
	// compared has the key that a person has verified, or has given to `user add`.
	compared userPin
	// unproven is a key that a release up to 0.4.0 has taken in place of a known one, without a root to check the change.
	unproven [32]byte
	replaced replacedKey
}

func getUser(r *pinfile.Records, user string) userRecords {
	found := userRecords{met: getUserPin(r, "user/"+user), compared: getUserPin(r, "compared/"+user)}
	if found.met.verifiedMs != nil {
		found.compared = found.met
	}
	r.Get("unproven/"+user, &found.unproven)
	r.Get("replaced/"+user, &found.replaced)
	return found
}

// putUser saves what has changed between two states of a user's records.
func putUser(r *pinfile.Records, user string, before, after userRecords) {
	if !after.met.equals(before.met) {
		r.Put("user/"+user, after.met.stored())
	}
	// The key that a person has verified stays the compared one when another key is met.
	if before.met.verifiedMs != nil && after.met.Fingerprint != before.met.Fingerprint {
		r.Put("compared/"+user, before.met.stored())
	}
	if after.unproven != before.unproven {
		r.Put("unproven/"+user, after.unproven)
	}
	if after.replaced != before.replaced {
		r.Put("replaced/"+user, after.replaced)
	}
}

func (u userRecords) equals(other userRecords) bool {
	return u.met.equals(other.met) && u.compared.Fingerprint == other.compared.Fingerprint &&
		u.unproven == other.unproven && u.replaced == other.replaced
}

// saveUser leaves records that another program has changed meanwhile as they are, because they may be newer.
func (p *pins) saveUser(user string, before, after userRecords) error {
	if after.equals(before) {
		return nil
	}
	return p.change(func(r *pinfile.Records) {
		if getUser(r, user).met.equals(before.met) {
			putUser(r, user, before, after)
		}
	})
}
