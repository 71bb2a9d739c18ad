package olm

import (
	"bytes"
	"testing"

	"golang.org/x/crypto/curve25519"
)

func FuzzOnlyTheSealedPlaintextOpens(f *testing.F) {
	plaintext := []byte("plaintext")
	secret := bytes.Repeat([]byte{7}, 32)
	public, _ := curve25519.X25519(secret, curve25519.Basepoint)
	wrap, err := Seal(secret, public, public, plaintext)
	if err != nil {
		f.Fatal(err)
	}
	outbound, err := NewOutbound()
	if err != nil {
		f.Fatal(err)
	}
	message, _ := outbound.Encrypt(plaintext)
	for _, whole := range [][]byte{wrap, message} {
		for length := range len(whole) + 1 {
			f.Add(whole[:length])
		}
	}

	f.Fuzz(func(t *testing.T, ciphertext []byte) {
		inbound, _ := NewInbound(outbound.Key)
		opened, _, err := inbound.Decrypt(ciphertext)
		if (err == nil) != bytes.Equal(ciphertext, message) || err == nil && !bytes.Equal(opened, plaintext) {
			t.Errorf("Megolm: found %q and %v", opened, err)
		}
		opened, _, err = Unwrap(secret, ciphertext)
		if (err == nil || bytes.Equal(ciphertext, wrap)) && !bytes.Equal(opened, plaintext) {
			t.Errorf("Olm: found %q and %v", opened, err)
		}
	})
}
