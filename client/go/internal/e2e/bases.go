package e2e

import (
	"encoding/hex"
	"fmt"
	"maps"
	"strings"
	"sync"
	"time"

	"unibus/internal/fault"
	v1 "unibus/v1"
)

const (
	// A room has at most this many keys.
	basesMax = 200_000
	// Each save syncs a file, so saves are at least this far apart.
	saveInterval = 5 * time.Second
)

// Rank is the basis of a value, followed by the first bytes of its signature. Those order two values for which a node
// has stated the same position, so that it cannot show them in turn. Ranks compare as text, and the empty one is lowest.
type Rank string

// RankOf returns the rank of a signed value.
func RankOf(content *v1.StateContent) Rank {
	return Rank(fmt.Sprintf("%016x%.8x", content.GetTerms().GetBasis(), content.GetSignature()))
}

// RankAfter returns the lowest rank of a value that replaces the one with this basis.
func RankAfter(basis uint64) Rank { return Rank(fmt.Sprintf("%016x", max(basis, basis+1))) }

// Bounds holds the least basis that the value of each key may have.
type Bounds map[string]Rank

// Raise raises the bound of a key, and reports whether it has risen. A full map drops an arbitrary key.
func (b Bounds) Raise(key string, basis Rank) bool {
	known, isKnown := b[key]
	if basis <= known {
		return false
	}
	if !isKnown && len(b) >= basesMax {
		for other := range b {
			delete(b, other)
			break
		}
	}
	b[key] = basis
	return true
}

// Bases remembers the highest basis that this device has seen of each key of a room. The bases of a key rise, so a
// value with a lower one is an old value that a node shows again, or that a restore has brought back.
type Bases struct {
	pins   *pins
	record string
	// saving keeps a save from undoing Forget.
	saving sync.Mutex

	mu      sync.Mutex
	highest Bounds
	unsaved Bounds
	savedAt time.Time
	// generation counts the calls of Forget.
	generation int
}

// loadBases returns the bases of a room, with those that are saved by now.
func (k *Keys) loadBases(room string) (*Bases, error) {
	record := "bases-" + hex.EncodeToString([]byte(room))
	k.mu.Lock()
	if k.bases[room] == nil {
		k.bases[room] = &Bases{pins: k.pins, record: record, highest: Bounds{}, unsaved: Bounds{}}
	}
	b := k.bases[room]
	k.mu.Unlock()

	var saved Bounds
	_, err := k.pins.load(record, &saved)
	b.mu.Lock()
	defer b.mu.Unlock()
	for key, basis := range saved {
		b.highest.Raise(key, basis)
	}
	return b, err
}

// OfKey returns the least basis that a key's value may have in an answer that is requested from now on.
func (b *Bases) OfKey(key string) Rank {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.highest[key]
}

// OfPrefix returns the same for all keys that begin with a prefix.
func (b *Bases) OfPrefix(prefix string) Bounds {
	b.mu.Lock()
	defer b.mu.Unlock()
	bounds := Bounds{}
	for key, basis := range b.highest {
		if strings.HasPrefix(key, prefix) {
			bounds[key] = basis
		}
	}
	return bounds
}

// Note records the basis of a verified value. That of a key which expires is not saved, since such keys come and go.
func (b *Bases) Note(key string, basis Rank, expires bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.highest.Raise(key, basis) && !expires && b.pins.dir != "" {
		b.unsaved.Raise(key, basis)
	}
}

// Save saves the noted bases, unless that was done a moment ago.
func (b *Bases) Save() {
	b.mu.Lock()
	isDue := len(b.unsaved) > 0 && time.Since(b.savedAt) >= saveInterval
	if isDue {
		b.savedAt = time.Now()
	}
	b.mu.Unlock()
	if isDue {
		b.flush()
	}
}

// flush only logs a failure, which costs no more than the protection of later programs.
func (b *Bases) flush() {
	b.saving.Lock()
	defer b.saving.Unlock()
	b.mu.Lock()
	unsaved := b.unsaved
	b.unsaved = Bounds{}
	b.mu.Unlock()
	if len(unsaved) == 0 {
		return
	}

	err := b.change(func(saved Bounds) {
		for key, basis := range unsaved {
			saved.Raise(key, basis)
		}
	})
	if err != nil {
		fault.Warn("NOT_SAVED", "the key store could not record which values were seen", "error", err)
	}
}

// Forget forgets all bases of the room.
func (b *Bases) Forget() error {
	b.saving.Lock()
	defer b.saving.Unlock()
	b.mu.Lock()
	clear(b.highest)
	clear(b.unsaved)
	b.generation++
	b.mu.Unlock()
	return b.change(func(saved Bounds) { clear(saved) })
}

// Generation returns a number that rises whenever the bases are forgotten.
func (b *Bases) Generation() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.generation
}

// change edits the record, and starts again if another process has saved it meanwhile.
func (b *Bases) change(edit func(Bounds)) error {
	for {
		var loaded Bounds
		before, err := b.pins.load(b.record, &loaded)
		if err != nil {
			return err
		}
		saved := Bounds{}
		maps.Copy(saved, loaded)
		edit(saved)
		if isSaved, err := b.pins.swap(b.record, before, saved); isSaved || err != nil {
			return err
		}
	}
}
