package e2e

import (
	"crypto/sha256"
	"encoding/binary"
	"sync"
)

// A generation has this many hashes. Two generations take about 2 MiB.
const verifiedMax = 16_384

// verifiedSet remembers the hashes of inputs whose signatures were valid. It records no decision about trust, which can
// change while the bytes stay the same. It is safe for concurrent use.
type verifiedSet struct {
	mu                sync.Mutex
	current, previous map[hash]struct{}
	// verifications counts the inputs that were not known.
	verifications int
}

// check returns the result of verify, which must depend on nothing but the inputs. It does not call verify for inputs
// that have passed recently.
func (v *verifiedSet) check(verify func() bool, inputs ...[]byte) bool {
	joined := make([]byte, 0, 512)
	for _, input := range inputs {
		joined = append(binary.BigEndian.AppendUint64(joined, uint64(len(input))), input...)
	}
	id := hash(sha256.Sum256(joined))
	if !v.has(id) && !verify() {
		return false
	}

	v.mu.Lock()
	defer v.mu.Unlock()
	if v.current == nil || len(v.current) == verifiedMax {
		v.previous = v.current
		v.current = map[hash]struct{}{}
	}
	v.current[id] = struct{}{}
	return true
}

func (v *verifiedSet) has(id hash) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	_, isCurrent := v.current[id]
	_, isPrevious := v.previous[id]
	if !isCurrent && !isPrevious {
		v.verifications++
	}
	return isCurrent || isPrevious
}
