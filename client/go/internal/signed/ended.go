package signed

// This file has the set of ended keys, as proto/src/ended.rs and docs/internals/certificates.md describe it.

import (
	"cmp"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	v1 "unibus/v1"
)

// KeyID identifies a user's key, an invitation's key or a device. In JSON it is hexadecimal.
type KeyID [idBytes]byte

// IDOf returns the id of the key with a fingerprint.
func IDOf(fingerprint Hash) KeyID { return KeyID(fingerprint[:idBytes]) }

// IDOfDevice returns the id of a device of the user key with a fingerprint.
func IDOfDevice(fingerprint Hash, device []byte) KeyID {
	return IDOf(Sum(slices.Concat(fingerprint[:], device)))
}

// SignerIDs returns the ids of a signer's user key and device. It checks no signature.
func SignerIDs(signer *v1.ActorProof) (userKey, device KeyID) {
	fingerprint := Sum(signer.GetUserKey())
	bundle := &v1.DeviceBundle{}
	if Peek(signer.GetBundle(), bundle) != nil {
		bundle.Reset()
	}
	return IDOf(fingerprint), IDOfDevice(fingerprint, bundle.DeviceId)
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

// End is the part of a signed end that clients remember. The zero value stands for a key that has not ended.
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

// Marks returns the short hashes by which a client names its ends to the nodes, and their XOR.
func (k EndedKeys) Marks() (marks []uint64, combined uint64) {
	for id, end := range k {
		hash := Sum(binary.BigEndian.AppendUint64(append(id[:], byte(end.Extent)), end.CreatedMs))
		mark := binary.BigEndian.Uint64(hash[:])
		marks = append(marks, mark)
		combined ^= mark
	}
	return marks, combined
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
		_, device := SignerIDs(link.Issuer)
		ids := []KeyID{IDOf(HashOf(certificate.KeyFingerprint)), device}
		if i == 0 && isAccepted {
			ids = append(ids, IDOf(Sum(acceptance.UserKey)))
		}
		if slices.ContainsFunc(ids, func(id KeyID) bool { return k[id].voids(certificate.CreatedMs) }) {
			return true
		}
	}
	return false
}

func (k EndedKeys) entitlesSigner(proof *v1.KeyEndProof) bool {
	userKey, device := SignerIDs(proof.Issuer)
	return !k[userKey].EndsAccess() && !k[device].EndsAccess() && !k.Voids(proof.Path)
}

// LearnEnds returns the known ends together with the valid ones among the proofs.
//
// An end counts if its signer was an admin according to the known ends, even if the signer's own end is among the new
// ones. So an admin's ends outlast that admin, and a thief can sign none once the theft is known. The signer may also
// be an admin again only by one of the new ends. An end of the signer's own user key never counts: a later one with a
// smaller extent would undo that key's revocation.
func (c Cluster) LearnEnds(root Hash, known EndedKeys, proofs []*v1.KeyEndProof) EndedKeys {
	pending := map[*v1.KeyEndProof]*v1.KeyEnd{}
	for _, proof := range proofs {
		signer, _ := SignerIDs(proof.GetIssuer())
		if end := c.keyEnd(root, proof); end != nil && KeyID(end.KeyId) != signer {
			pending[proof] = end
		}
	}

	learnt := known.With(nil)
	for count := -1; count != len(pending); {
		count = len(pending)
		for _, proof := range proofs {
			if end := pending[proof]; end != nil && (known.entitlesSigner(proof) || learnt.entitlesSigner(proof)) {
				learnt.insert(KeyID(end.KeyId), End{end.Extent, end.CreatedMs})
				delete(pending, proof)
			}
		}
	}
	return learnt
}

// keyEnd returns an end that a certified admin has signed, or nil.
func (c Cluster) keyEnd(root Hash, proof *v1.KeyEndProof) *v1.KeyEnd {
	end := &v1.KeyEnd{}
	device := &v1.DeviceBundle{}
	if Peek(proof.GetIssuer().GetBundle(), device) != nil || proto.Size(proof.End) > certificateBytesMax {
		return nil
	}
	if _, err := c.ByDevice(proof.End, end, proof.Issuer, device.User, device.DeviceId); err != nil {
		return nil
	}
	issuer, err := c.path(root, Sum(proof.Issuer.UserKey), proof.Path)
	hasExtent := end.Extent >= v1.KeyEndExtent_KEY_END_EXTENT_CERTIFICATES &&
		end.Extent <= v1.KeyEndExtent_KEY_END_EXTENT_PERMANENT
	if err != nil || !issuer.IsAdmin || HashOf(end.Root) != root || !hasExtent ||
		len(end.KeyId) != idBytes || KeyID(end.KeyId) == IDOf(root) {
		return nil
	}
	return end
}
