package e2e

// The reason of a failure is encrypted for the readers of the failed message. See "Reasons of failures" in
// docs/internals/encryption.md.

import (
	"crypto/cipher"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"strings"

	"golang.org/x/crypto/chacha20poly1305"

	"unibus/internal/signed"
)

const (
	reasonPrefix   = "encrypted:"
	reasonCharsMax = 200
	// UnreadableReason stands for a reason that does not decrypt.
	UnreadableReason = "encrypted, and this device cannot read its message"
)

// Seed is a secret that only the readers of one message have. It is zero for a message that was not decrypted.
type Seed struct {
	bytes [chacha20poly1305.KeySize + saltBytes]byte
}

func newSeed(key, salt []byte) (s Seed) {
	copy(s.bytes[:chacha20poly1305.KeySize], key)
	copy(s.bytes[chacha20poly1305.KeySize:], salt)
	return s
}

func (s Seed) cipher() cipher.AEAD { return must(chacha20poly1305.NewX(derive(s.bytes[:], "reason"))) }

// SealReason returns the form in which nodes get the reason of a failure. The zero seed leaves it as it is.
func (s Seed) SealReason(sequence uint64, reason string) string {
	if s == (Seed{}) {
		return reason
	}
	return s.sealReason(signed.Random(chacha20poly1305.NonceSizeX), sequence, reason)
}

func (s Seed) sealReason(nonce []byte, sequence uint64, reason string) string {
	text := fmt.Appendf(nil, "%.*s", reasonCharsMax, reason)
	sealed := s.cipher().Seal(nonce, nonce, pad(text, len(text)), binary.BigEndian.AppendUint64(nil, sequence))
	return reasonPrefix + base64.StdEncoding.EncodeToString(sealed)
}

// OpenReason returns the text of a reason from an encrypted room, or [UnreadableReason].
func (s Seed) OpenReason(sequence uint64, reason string) string {
	const nonceBytes = chacha20poly1305.NonceSizeX
	encoded, isEncrypted := strings.CutPrefix(reason, reasonPrefix)
	if !isEncrypted {
		return reason
	}
	sealed, err := base64.StdEncoding.DecodeString(encoded)
	// Anybody could encrypt under the zero seed.
	if err != nil || len(sealed) < nonceBytes || s == (Seed{}) {
		return UnreadableReason
	}

	padded, err := s.cipher().Open(nil, sealed[:nonceBytes], sealed[nonceBytes:], binary.BigEndian.AppendUint64(nil, sequence))
	text, isPadded := unpad(padded)
	if err != nil || !isPadded {
		return UnreadableReason
	}
	return strings.ToValidUTF8(string(text), "?")
}
