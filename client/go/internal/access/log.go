// Package access verifies the access log, and answers every question about the rights of a key from it. It follows
// docs/internals/access-log.md, as proto/trust/src/access does, and does no I/O.
package access

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

// entryBytesMax is a limit that the nodes enforce too.
const entryBytesMax = 256 << 10

// Head is a place in the log. The zero value is the head of the empty log.
type Head struct {
	Height uint64      `json:"height"`
	Hash   signed.Hash `json:"hash"`
}

// HeadOf converts a head that a node has reported. nil stands for the empty log.
func HeadOf(head *v1.AccessHead) Head { return Head{head.GetHeight(), signed.HashOf(head.GetHash())} }

// Next returns the head after one more encoded entry.
func (h Head) Next(entry []byte) Head {
	// Most entries fit the buffer, which then stays on the stack.
	covered := append(append(make([]byte, 0, 256), h.Hash[:]...), entry...)
	return Head{h.Height + 1, sha256.Sum256(covered)}
}

// Log is a verified log with the state to which its entries lead. It never changes, so it is safe for concurrent use.
// Its answers count only once it [Log.IsAnchored], and [Log.Contains] each head that the device knows.
type Log struct {
	cluster signed.Cluster
	anchor  signed.Hash
	// oldEnds can void the certificates that seal the first entry.
	oldEnds   signed.EndedKeys
	departure Departure

	records []*v1.AccessRecord
	// hashes has the hash after each record.
	hashes      []signed.Hash
	isAnchored  bool
	isTakenOver bool

	state
}

// New returns an empty log that must lead to the root with the fingerprint anchor. oldEnds are the remembered ends of a
// device that knows no head, and nil for any other.
func New(cluster signed.Cluster, anchor signed.Hash, oldEnds signed.EndedKeys, departure Departure) *Log {
	l := &Log{cluster: cluster, anchor: anchor, oldEnds: oldEnds, departure: departure}
	l.doubted = departure.Doubted
	l.hasDeparted = len(departure.Doubted) > 0
	return l
}

// Head returns the head after the last entry.
func (l *Log) Head() Head {
	if len(l.hashes) == 0 {
		return Head{}
	}
	return Head{uint64(len(l.hashes)), l.hashes[len(l.hashes)-1]}
}

// Contains reports whether the log has passed a head.
func (l *Log) Contains(head Head) bool {
	return head.Height == 0 || head.Height <= l.Head().Height && l.hashes[head.Height-1] == head.Hash
}

// Records returns the records from height 1 on. Some may lack their seal. The caller must not change them.
func (l *Log) Records() []*v1.AccessRecord { return l.records }

// IsAnchored reports whether the log has reached the entry that makes the anchor the root.
func (l *Log) IsAnchored() bool { return l.isAnchored }

// IsTakenOver reports whether the next entry names a root for which no admin vouches. The log ends before it.
func (l *Log) IsTakenOver() bool { return l.isTakenOver }

// errTakeover ends a page early.
var errTakeover = errors.New("takeover")

// Extend returns the log with a page of further records, which may be brief. It takes all of the page or none.
func (l *Log) Extend(page []*v1.AccessRecord) (*Log, error) {
	if len(page) == 0 || l.isTakenOver {
		return l, nil
	}
	next := *l
	next.records = slices.Grow(slices.Clip(l.records), len(page))
	next.hashes = slices.Grow(slices.Clip(l.hashes), len(page))
	next.state = l.state.clone(len(page))

	// unvouched is the height of the first entry without a seal that no admin's seal has followed, or 0.
	var unvouched uint64
	var entries decoder
	for _, record := range page {
		height := next.Head().Height + 1
		proof, err := next.take(record, &entries)
		if err == errTakeover {
			next.isTakenOver = true
			break
		}
		switch {
		case err != nil:
			return nil, fmt.Errorf("entry %d is not valid: %w", height, err)
		case proof == vouches:
			unvouched = 0
		case proof == unsealed && unvouched == 0:
			unvouched = height
		}
	}
	if unvouched > 0 {
		return nil, fmt.Errorf("entry %d has no seal, and no admin's seal follows it", unvouched)
	}
	return &next, nil
}

// evidence is the worth of a record's seal.
type evidence int

const (
	// unsealed needs a later seal that vouches.
	unsealed evidence = iota
	// suffices proves the entry itself, or is not needed.
	suffices
	// vouches also proves all earlier entries.
	vouches
)

// take applies one record. After an error other than errTakeover, the log is useless.
func (l *Log) take(record *v1.AccessRecord, entries *decoder) (evidence, error) {
	entry, err := entries.decode(record.GetEntry())
	if len(record.GetEntry()) > entryBytesMax || err != nil {
		return 0, errors.New("it is too large, or cannot be decoded")
	}
	head := l.Head().Next(record.GetEntry())
	s, err := l.authorize(entry, head.Height)
	if err != nil {
		return 0, err
	}
	if s.authority == byTakeover && l.isAnchored {
		return 0, errTakeover
	}
	s.isDoubted = l.doubts(&s)
	if err := l.apply(&s); err != nil {
		return 0, err
	}
	l.records = append(l.records, record)
	l.hashes = append(l.hashes, head.Hash)

	l.isAnchored = l.isAnchored || l.root.Fingerprint == l.anchor
	switch {
	case !l.isAnchored:
		// The anchor's seal will vouch for this entry.
		return suffices, nil
	case record.Seal == nil && s.changesSealers:
		return 0, errors.New("it changes who may seal, and has no seal")
	case record.Seal == nil:
		return unsealed, nil
	case s.authority == byAdmin:
		return vouches, l.checkSeal(&s, record.Seal, head)
	}
	return suffices, l.checkSeal(&s, record.Seal, head)
}

// grown returns a copy of a map with room for more elements.
func grown[K comparable, V any](old map[K]V, more int) map[K]V {
	copied := make(map[K]V, len(old)+more)
	maps.Copy(copied, old)
	return copied
}
