package e2e

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"slices"

	v1 "unibus/v1"
)

// Digest returns the digest of the content under one of the user's message ids. Only this device can compute it, so the
// nodes cannot test guesses. It must agree with Digester in client/src/e2e/digest.rs.
func (k *Keys) Digest(room, id string, contentHash []byte) *v1.ContentDigest {
	key := derive(k.identity.Signer.Seed(), "content-digest"+string(k.cluster)+room)
	mac := func(label string, content []byte) uint64 {
		// The zero says that the id is not shared with other users.
		sum := hmac.New(sha256.New, key)
		sum.Write(slices.Concat([]byte(label), content, []byte{0}, []byte(id)))
		return binary.BigEndian.Uint64(sum.Sum(nil))
	}
	return &v1.ContentDigest{KeyTag: mac("tag", nil), Value: mac("value", contentHash)}
}
