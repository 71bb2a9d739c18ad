package e2e

// A run is up to 64 messages under one Megolm message, its head. See "Runs" in docs/internals/encryption.md.

import (
	"bytes"
	"crypto/cipher"
	"crypto/sha256"
	"encoding/binary"

	"golang.org/x/crypto/chacha20poly1305"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	// RunMessagesMax is the maximum number of messages in a run.
	RunMessagesMax = 64
	// A run of bare bodies, which is an earlier format, has a length within these bounds.
	bareRunMessagesMin = 2
	bareRunMessagesMax = 32

	saltBytes = 16
	// The padding hides the length of a message as the block cipher of Megolm does.
	paddingBlock = 16
	paddingMark  = 0x80
	// The first byte of the hashed data keeps a leaf from passing for a pair of hashes.
	leafPrefix = 0x00
	pairPrefix = 0x01
)

// runCipher encrypts and decrypts the messages of one run. It is not safe for concurrent use.
type runCipher struct {
	aead  cipher.AEAD
	nonce [chacha20poly1305.NonceSize]byte
}

// newRunCipher returns nil for a key of the wrong length.
func newRunCipher(key []byte) *runCipher {
	aead, err := chacha20poly1305.New(key)
	if err != nil {
		return nil
	}
	return &runCipher{aead: aead}
}

func (c *runCipher) nonceAt(position uint32) []byte {
	return binary.BigEndian.AppendUint32(c.nonce[:8], position)
}

// open returns the plaintext without its padding.
func (c *runCipher) open(position uint32, ciphertext []byte) (plaintext []byte, isValid bool) {
	padded, err := c.aead.Open(nil, c.nonceAt(position), ciphertext, nil)
	if err != nil {
		return nil, false
	}
	return unpad(padded)
}

func paddedSize(size int) int { return (size/paddingBlock + 1) * paddingBlock }

// pad appends the padding for a plaintext of a size.
func pad(buffer []byte, size int) []byte {
	padding := [paddingBlock]byte{paddingMark}
	return append(buffer, padding[:paddedSize(size)-size]...)
}

func unpad(padded []byte) (plaintext []byte, isValid bool) {
	plaintext, hasMark := bytes.CutSuffix(bytes.TrimRight(padded, "\x00"), []byte{paddingMark})
	if !hasMark || len(padded) != paddedSize(len(plaintext)) {
		return nil, false
	}
	return plaintext, true
}

// pairCache holds the pair that was hashed last at each step of a path. Neighbours share most of their pairs, so a run
// that is read in order needs one hash per message instead of six. An entry is used only for the same 64 bytes, so no
// earlier message, true or false, can change a result.
type pairCache []hashedPair

type hashedPair struct{ left, right, sum hash }

func (c *pairCache) sum(step int, left, right hash) hash {
	if step == len(*c) {
		*c = append(*c, hashedPair{left, right, hashPair(left[:], right[:])})
	}
	known := &(*c)[step]
	if known.left != left || known.right != right {
		*known = hashedPair{left, right, hashPair(left[:], right[:])}
	}
	return known.sum
}

// leadsToRoot reports whether the path of a single message proves that it belongs to a run.
func leadsToRoot(run *v1.Run, sealed *v1.SealedBody, headers []*v1.Header, pairs *pairCache) bool {
	place := sealed.Run
	if place == nil || place.Position >= run.Count || len(place.Salt) != saltBytes {
		return false
	}

	sum := hashLeaf(place.Position, place.Salt, hashHeaders(headers), sealed.Attached)
	path := place.Path
	step := 0
	for at, width := place.Position, run.Count; width > 1; at, width = at/2, (width+1)/2 {
		if at^1 >= width {
			continue
		}
		if len(path) < sha256.Size {
			return false
		}
		if partner := hash(path[:sha256.Size]); at%2 == 0 {
			sum = pairs.sum(step, sum, partner)
		} else {
			sum = pairs.sum(step, partner, sum)
		}
		path = path[sha256.Size:]
		step++
	}
	return len(path) == 0 && bytes.Equal(sum[:], run.Root)
}

// hashTree returns the root over at least one leaf, and overwrites the leaves.
func hashTree(level []hash) hash {
	for len(level) > 1 {
		for i := 0; i < len(level); i += 2 {
			if i+1 < len(level) {
				level[i/2] = hashPair(level[i][:], level[i+1][:])
			} else {
				level[i/2] = level[i]
			}
		}
		level = level[:(len(level)+1)/2]
	}
	return level[0]
}

func hashLeaf(position uint32, salt []byte, headersHash hash, ciphertext []byte) (leaf hash) {
	start := [5]byte{leafPrefix}
	binary.BigEndian.PutUint32(start[1:], position)

	sum := sha256.New()
	sum.Write(start[:])
	sum.Write(salt)
	sum.Write(headersHash[:])
	sum.Write(ciphertext)
	sum.Sum(leaf[:0])
	return leaf
}

func hashPair(left, right []byte) hash {
	pair := [1 + 2*sha256.Size]byte{pairPrefix}
	copy(pair[1:], left)
	copy(pair[1+sha256.Size:], right)
	return signed.Sum(pair[:])
}
