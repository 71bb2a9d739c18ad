package e2e

import (
	"encoding/hex"
	"fmt"
	"strings"
	"sync"
	"time"

	"unibus/internal/fault"
	"unibus/internal/pinfile"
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
	pins *pins
	// room is the id in hexadecimal.
	room string
	// saving keeps a save from undoing Forget.
	saving sync.Mutex

	mu      sync.Mutex
	highest Bounds
	unsaved Bounds
	savedAt time.Time
	// generation counts how often the bases have been forgotten.
	generation int
	// accepted is the field Accepted of the saved bases when they were last loaded.
	accepted uint64
}

// savedBases is the record of a room's bases, which only Go programs read.
type savedBases struct {
	// Accepted counts how often `unibusctl kv accept` had run for the room when the bases were saved.
	Accepted uint64 `json:"accepted"`
	Highest  Bounds `json:"highest"`
}

func getAccepted(r *pinfile.Records, room string) (count uint64) {
	r.Get("accepted/"+room, &count)
	return count
}

// getBases returns the bases that have been saved since the last `unibusctl kv accept`.
func getBases(r *pinfile.Records, room string) savedBases {
	var saved savedBases
	r.Get("values/"+room, &saved)
	if accepted := getAccepted(r, room); saved.Accepted < accepted || saved.Highest == nil {
		return savedBases{accepted, Bounds{}}
	}
	return saved
}

func putBases(r *pinfile.Records, room string, saved savedBases) { r.Put("values/"+room, saved) }

// loadBases returns the bases of a room, with those that are saved by now.
func (k *Keys) loadBases(room string) (*Bases, error) {
	k.mu.Lock()
	if k.bases[room] == nil {
		k.bases[room] = &Bases{pins: k.pins, room: hex.EncodeToString([]byte(room)), highest: Bounds{}, unsaved: Bounds{}}
	}
	b := k.bases[room]
	k.mu.Unlock()

	var saved savedBases
	err := k.pins.read(func(r *pinfile.Records) { saved = getBases(r, b.room) })
	b.followAccepted(saved.Accepted)
	b.mu.Lock()
	defer b.mu.Unlock()
	for key, basis := range saved.Highest {
		b.highest.Raise(key, basis)
	}
	return b, err
}

// followAccepted forgets the bases in memory if `unibusctl kv accept` has run since they were loaded.
func (b *Bases) followAccepted(accepted uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if accepted > b.accepted {
		b.accepted = accepted
		b.clear()
	}
}

// clear needs the lock mu.
func (b *Bases) clear() {
	clear(b.highest)
	clear(b.unsaved)
	b.generation++
}

// Refresh obeys a `unibusctl kv accept` that has run meanwhile, and returns the Generation. If the pins cannot be read,
// the bases stay in force.
func (b *Bases) Refresh() int {
	var accepted uint64
	if b.pins.read(func(r *pinfile.Records) { accepted = getAccepted(r, b.room) }) == nil {
		b.followAccepted(accepted)
	}
	return b.Generation()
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
	if b.highest.Raise(key, basis) && !expires && b.pins.hasKeyStore() {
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
	accepted := b.accepted
	b.unsaved = Bounds{}
	b.mu.Unlock()
	if len(unsaved) == 0 {
		return
	}

	err := b.pins.change(func(r *pinfile.Records) {
		saved := getBases(r, b.room)
		// These bases may be from before the restore that a person has accepted meanwhile.
		if saved.Accepted > accepted {
			b.followAccepted(saved.Accepted)
			return
		}
		for key, basis := range unsaved {
			saved.Highest.Raise(key, basis)
		}
		putBases(r, b.room, saved)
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
	b.clear()
	b.mu.Unlock()
	return b.pins.change(func(r *pinfile.Records) { r.Remove("values/" + b.room) })
}

// Generation returns a number that rises whenever the bases are forgotten.
func (b *Bases) Generation() int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.generation
}
