package e2e

// A run is several messages under one Megolm message, its head. See "Runs" in docs/internals/encryption.md.

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"slices"

	"golang.org/x/crypto/chacha20poly1305"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	runMessagesMin = 2
	runMessagesMax = 32
	// The path in a run of runMessagesMax messages has this many hashes.
	pathStepsMax = 5
	saltBytes    = 16
	// The padding hides the length of a body as the block cipher of Megolm does.
	paddingBlock = 16
	paddingMark  = 0x80
	// The first byte of the hashed data keeps a leaf from passing for a pair of hashes.
	leafPrefix = 0x00
	pairPrefix = 0x01
)

// sealRun encrypts messages under a key that is used only once. It takes a salt for each message from salts, and
// returns the run for the head and a body for each message, of which only Attached and Run are set. The attached bytes
// and the paths lie in buffer.
func sealRun(key, salts []byte, drafts []Draft, buffer *[]byte) (*v1.Run, []*v1.SealedBody) {
	cipher := must(chacha20poly1305.New(key))
	const pathBytesMax = pathStepsMax * sha256.Size
	total := 0
	for _, draft := range drafts {
		total += pathBytesMax + paddedLength(draft.Body) + cipher.Overhead()
	}
	*buffer = slices.Grow((*buffer)[:0], total)
	free := (*buffer)[:total]
	reserve := func(size int) []byte {
		reserved := free[:0:size]
		free = free[size:]
		return reserved
	}

	bodies := make([]*v1.SealedBody, len(drafts))
	level := make([]hash, len(drafts))
	for i, draft := range drafts {
		place := &v1.RunPlace{Position: uint32(i), Salt: salts[i*saltBytes:][:saltBytes]}
		place.Path = reserve(pathBytesMax)
		size := paddedLength(draft.Body)
		padded := reserve(size + cipher.Overhead())[:size]
		clear(padded[copy(padded, draft.Body):])
		padded[len(draft.Body)] = paddingMark
		bodies[i] = &v1.SealedBody{Attached: cipher.Seal(padded[:0], runNonce(place), padded, nil), Run: place}
		level[i] = hashLeaf(bodies[i], draft.Headers)
	}

	for height := 0; len(level) > 1; height++ {
		for i, body := range bodies {
			if partner := (i >> height) ^ 1; partner < len(level) {
				body.Run.Path = append(body.Run.Path, level[partner][:]...)
			}
		}
		for i := 0; i < len(level); i += 2 {
			if i+1 < len(level) {
				level[i/2] = hashPair(level[i][:], level[i+1][:])
			} else {
				level[i/2] = level[i]
			}
		}
		level = level[:(len(level)+1)/2]
	}
	return &v1.Run{Key: key, Root: level[0][:], Count: uint32(len(drafts))}, bodies
}

// openRunMessage decrypts a message of a run. Every member has the run's key, so only the path proves the sender.
func openRunMessage(
	run *v1.Run, sealed *v1.SealedBody, headers []*v1.Header, pairs *pairCache,
) (body []byte, isBound bool) {
	cipher, err := chacha20poly1305.New(run.Key)
	if err != nil || !leadsToRoot(run, sealed, headers, pairs) {
		return nil, false
	}
	padded, err := cipher.Open(nil, runNonce(sealed.Run), sealed.Attached, nil)
	if err != nil {
		return nil, false
	}
	body, hasMark := bytes.CutSuffix(bytes.TrimRight(padded, "\x00"), []byte{paddingMark})
	if !hasMark || len(padded) != paddedLength(body) {
		return nil, false
	}
	return body, true
}

func paddedLength(body []byte) int { return (len(body)/paddingBlock + 1) * paddingBlock }

// pairCache holds the pair that was hashed last at each step of a path. Neighbours share most of their pairs, so a run
// that is read in order needs one hash per message instead of five. An entry is used only for the same 64 bytes, so no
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

func leadsToRoot(run *v1.Run, sealed *v1.SealedBody, headers []*v1.Header, pairs *pairCache) bool {
	place := sealed.Run
	if run.Count < runMessagesMin || run.Count > runMessagesMax || place.Position >= run.Count ||
		len(place.Salt) != saltBytes {
		return false
	}

	sum := hashLeaf(sealed, headers)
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

func runNonce(place *v1.RunPlace) []byte {
	return binary.BigEndian.AppendUint32(make([]byte, 8, chacha20poly1305.NonceSize), place.Position)
}

func hashLeaf(sealed *v1.SealedBody, headers []*v1.Header) (leaf hash) {
	headersHash := hashHeaders(headers)
	start := [5]byte{leafPrefix}
	binary.BigEndian.PutUint32(start[1:], sealed.Run.Position)

	sum := sha256.New()
	sum.Write(start[:])
	sum.Write(sealed.Run.Salt)
	sum.Write(headersHash[:])
	sum.Write(sealed.Attached)
	sum.Sum(leaf[:0])
	return leaf
}

func hashPair(left, right []byte) hash {
	pair := [1 + 2*sha256.Size]byte{pairPrefix}
	copy(pair[1:], left)
	copy(pair[1+sha256.Size:], right)
	return signed.Sum(pair[:])
}
