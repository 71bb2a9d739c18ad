package olm

import (
	"bytes"
	"crypto/ed25519"
	"slices"
	"strconv"
	"testing"

	"golang.org/x/crypto/curve25519"
	"maunium.net/go/mautrix/crypto/goolm/crypto"
)

func TestAReaderOfASessionCannotSignForIt(t *testing.T) {
	outbound, _ := NewOutbound()
	genuine, _ := outbound.Encrypt([]byte("plaintext"))
	// The MAC stays valid, as in a message that another holder of the session's key has made.
	public, private, _ := ed25519.GenerateKey(nil)
	unsigned := genuine[:len(genuine)-ed25519.SignatureSize]
	forged := slices.Concat(unsigned, ed25519.Sign(private, unsigned))

	inbound, _ := NewInbound(outbound.Key)
	for _, known := range []Verified{{}, Verify(public, forged), Verify(outbound.ID, forged), Verify(outbound.ID, genuine)} {
		if opened, _, err := inbound.Decrypt(forged, known); err == nil {
			t.Errorf("found %q, expected an error", opened)
		}
	}
}

func TestEncryptGivesTheBytesOfGoolm(t *testing.T) {
	outbound, _ := NewOutbound()
	ratchet := *outbound.ratchet
	key := crypto.Ed25519GenerateFromSeed(outbound.signer.Seed())
	// The index and the length both outgrow one byte, and the ratchet steps its next part at 256.
	for index := range 260 {
		plaintext := bytes.Repeat([]byte{'x'}, 1+index)
		expected, _ := ratchet.Encrypt(plaintext, key)
		if found, err := outbound.Encrypt(plaintext); err != nil || !bytes.Equal(found, expected) {
			t.Fatalf("message %d: found %x and %v, expected %x", index, found, err, expected)
		}
	}
}

func TestMessagesOpenInAnyOrder(t *testing.T) {
	outbound, _ := NewOutbound()
	var messages [][]byte
	for index := range 300 {
		message, _ := outbound.Encrypt([]byte(strconv.Itoa(index)))
		messages = append(messages, message)
	}
	inbound, _ := NewInbound(outbound.Key)
	for _, index := range []int{1, 1, 0, 299, 255, 256, 2, 299} {
		opened, found, err := inbound.Decrypt(messages[index], Verified{})
		if err != nil || int(found) != index || string(opened) != strconv.Itoa(index) {
			t.Errorf("message %d: found %q at %d and %v", index, opened, found, err)
		}
	}
}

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
		for _, known := range []Verified{{}, Verify(outbound.ID, ciphertext), Verify(outbound.ID, message)} {
			opened, _, err := inbound.Decrypt(ciphertext, known)
			if (err == nil) != bytes.Equal(ciphertext, message) || err == nil && !bytes.Equal(opened, plaintext) {
				t.Errorf("Megolm: found %q and %v", opened, err)
			}
		}
		opened, _, err := Unwrap(secret, ciphertext)
		if (err == nil || bytes.Equal(ciphertext, wrap)) && !bytes.Equal(opened, plaintext) {
			t.Errorf("Olm: found %q and %v", opened, err)
		}
	})
}
