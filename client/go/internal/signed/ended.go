package signed

// This file has the set of ended keys, as proto/src/ended.rs describes it.

import (
	"cmp"
	"encoding/hex"
	"encoding/json"
	"errors"
	"maps"
	"slices"

	v1 "unibus/v1"
)

// KeyID identifies a user's key, an invitation's key or a device. In JSON it is hexadecimal.
type KeyID [idBytes]byte

// IDOf returns the id of the key with a fingerprint.
func IDOf(fingerprint Hash) KeyID { return KeyID(fingerprint[:idBytes]) }

// IDOfDevice returns the id of a device of the user key with a fingerprint.
func IDOfDevice(fingerprint Hash, device []byte) KeyID {
	return IDOf(Sum(append(append(make([]byte, 0, len(fingerprint)+idBytes), fingerprint[:]...), device...)))
}

// deviceOf returns the id of a signer's device. It checks no signature.
func deviceOf(signer *v1.ActorProof) KeyID {
	bundle := &v1.DeviceBundle{}
	if Peek(signer.GetBundle(), bundle) != nil {
		bundle.Reset()
	}
	return IDOfDevice(Sum(signer.GetUserKey()), bundle.DeviceId)
}

// MarshalText implements encoding.TextMarshaler.
func (id KeyID) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, id[:]), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (id *KeyID) UnmarshalText(text []byte) error {
	decoded, err := hex.AppendDecode(nil, text)
	if err != nil || len(decoded) != idBytes {
		return errors.New("expected 32 hexadecimal digits")
	}
	*id = KeyID(decoded)
	return nil
}

// End is the end of a key as clients remember it. The zero value stands for a key that has not ended.
type End struct {
	Extent    v1.KeyEndExtent
	CreatedMs uint64
}

// MarshalJSON implements json.Marshaler.
func (e End) MarshalJSON() ([]byte, error) { return json.Marshal([]any{e.Extent, e.CreatedMs}) }

// UnmarshalJSON implements json.Unmarshaler. An extent of a later version counts as the widest one.
func (e *End) UnmarshalJSON(pair []byte) error {
	err := json.Unmarshal(pair, &[]any{&e.Extent, &e.CreatedMs})
	e.Extent = min(e.Extent, v1.KeyEndExtent_KEY_END_EXTENT_PERMANENT)
	return err
}

// IsPermanent reports whether no later end can undo this one.
func (e End) IsPermanent() bool { return e.Extent == v1.KeyEndExtent_KEY_END_EXTENT_PERMANENT }

// EndsAccess reports whether the key itself is refused, and not only its earlier certificates.
func (e End) EndsAccess() bool { return e.Extent >= v1.KeyEndExtent_KEY_END_EXTENT_ACCESS }

func (e End) voids(signedMs uint64) bool {
	return e.EndsAccess() || e != End{} && signedMs <= e.CreatedMs
}

// outranks lets a permanent end take the place of all others, and otherwise the later one.
func (e End) outranks(other End) bool {
	if e.IsPermanent() != other.IsPermanent() {
		return e.IsPermanent()
	}
	return cmp.Or(cmp.Compare(e.CreatedMs, other.CreatedMs), cmp.Compare(e.Extent, other.Extent)) > 0
}

// EndedKeys holds the newest known end of each key. It only grows, so two sets merge in any order.
type EndedKeys map[KeyID]End

func (k EndedKeys) insert(id KeyID, end End) {
	if end.outranks(k[id]) {
		k[id] = end
	}
}

// With returns a new set with the ends of both.
func (k EndedKeys) With(other EndedKeys) EndedKeys {
	both := make(EndedKeys, len(k))
	maps.Copy(both, k)
	for id, end := range other {
		both.insert(id, end)
	}
	return both
}

// Voids reports whether a path passes through a key that has ended, and so counts as missing. It checks no signature,
// because it only takes paths away.
func (k EndedKeys) Voids(path *v1.CertificatePath) bool {
	acceptance := &v1.Acceptance{}
	isAccepted := Peek(path.GetAcceptance(), acceptance) == nil
	for i, link := range path.GetLinks() {
		certificate := &v1.UserCertificate{}
		if Peek(link.GetCertificate(), certificate) != nil {
			continue
		}
		// The issuer's user key is the subject of the next link.
		ids := []KeyID{IDOf(HashOf(certificate.KeyFingerprint)), deviceOf(link.Issuer)}
		if i == 0 && isAccepted {
			ids = append(ids, IDOf(Sum(acceptance.UserKey)))
		}
		if slices.ContainsFunc(ids, func(id KeyID) bool { return k[id].voids(certificate.CreatedMs) }) {
			return true
		}
	}
	return false
}
