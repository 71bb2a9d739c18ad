package e2e

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"io"
	"sync"

	v1 "unibus/v1"
)

// Digester makes the digests of content in one room. Only this device can compute them, so the nodes cannot test
// guesses. It must agree with Digester in client/src/e2e/digest.rs, and is safe for concurrent use.
type Digester struct{ macs *sync.Pool }

// keyedMAC is an HMAC with a buffer for its input and its sum. Setting the key up costs more than a digest.
type keyedMAC struct {
	mac interface {
		io.Writer
		Reset()
		Sum([]byte) []byte
	}
	buffer []byte
}

// newMACs returns a pool of *keyedMAC.
func newMACs(key []byte) *sync.Pool {
	return &sync.Pool{New: func() any { return &keyedMAC{mac: hmac.New(sha256.New, key)} }}
}

// sumBuffer replaces the buffer with its MAC, and returns that.
func (m *keyedMAC) sumBuffer() []byte {
	m.mac.Reset()
	m.mac.Write(m.buffer)
	m.buffer = m.mac.Sum(m.buffer[:0])
	return m.buffer
}

// NewDigester derives the key for a room.
func (k *Keys) NewDigester(room string) *Digester {
	key := derive(k.identity.Signer.Seed(), "content-digest"+string(k.cluster)+room)
	return &Digester{newMACs(key)}
}

// Digest returns the digest of the content under one of the user's message ids.
func (d *Digester) Digest(id string, contentHash []byte) *v1.ContentDigest {
	m := d.macs.Get().(*keyedMAC)
	defer d.macs.Put(m)
	return &v1.ContentDigest{KeyTag: m.sum("tag", nil, id), Value: m.sum("value", contentHash, id)}
}

func (m *keyedMAC) sum(label string, content []byte, id string) uint64 {
	m.buffer = append(append(m.buffer[:0], label...), content...)
	// The zero says that the id is not shared with other users.
	m.buffer = append(append(m.buffer, 0), id...)
	return binary.BigEndian.Uint64(m.sumBuffer())
}
