package e2e

import (
	"bytes"
	"context"
	"encoding/binary"
	"math"
	"math/bits"
	"slices"

	"google.golang.org/protobuf/proto"

	"unibus/internal/feature"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// A writer looks this often for a removal that another process of its device has pinned.
const comparePinsEveryMs = 1000

// ownKeyring is a keyring with which this device writes, and the readers for whom it was derived.
type ownKeyring struct {
	keys     *Keys
	state    *roomState
	audience *audience
	ring     *keyring

	// untilMs is the time at which the first reader expires.
	untilMs    uint64
	comparedMs uint64
	// removals is the count that the room had before its readers were verified.
	removals uint64
}

// newOwnKeyring verifies the readers of a room, and derives this device's keyring for its messages or its state.
func (k *Keys) newOwnKeyring(ctx context.Context, room string, isForState bool) (*ownKeyring, error) {
	o := &ownKeyring{keys: k, state: k.state(room), untilMs: math.MaxUint64, comparedMs: nowMs()}
	o.removals = o.state.removals.Load()
	var err error
	if o.audience, err = k.readAudience(ctx, room); err != nil {
		return nil, err
	}
	if !o.audience.roster.usesKeyrings() {
		return nil, NoKeyrings(o.audience.roster.subject)
	}
	o.audience.terms.IsForState = isForState
	var clientLevel uint32
	if !isForState {
		clientLevel = feature.Envelopes
	}
	if o.ring, err = k.deriveKeyring(o.audience.terms, clientLevel); err != nil {
		return nil, err
	}

	for _, to := range o.audience.readers(isForState) {
		if to.expiresMs > 0 {
			o.untilMs = min(o.untilMs, to.expiresMs)
		}
	}
	return o, nil
}

// delayPeriod returns the middle of the period in which a delayed message is due, in milliseconds since the Unix epoch,
// or 0 for any other entry. The messages of a period share a keyring, as docs/internals/state.md explains.
func delayPeriod(terms *v1.StateTerms) uint64 {
	var delayMs uint64
	switch times := terms.GetTimetable().GetTimes().(type) {
	case *v1.Timetable_AfterMs:
		delayMs = times.AfterMs
	case *v1.Timetable_AtMs:
		delayMs = max(times.AtMs, terms.SignedMs) - terms.SignedMs
	default:
		return 0
	}
	const hourMs uint64 = 3_600_000
	lengthMs := hourMs << (bits.Len64(max(delayMs/hourMs/4, 1)) - 1)
	return (terms.SignedMs+delayMs)/lengthMs*lengthMs + lengthMs/2
}

// forDelays derives the keyring of a period's delayed messages from that of the state, which every later member gets.
func (o *ownKeyring) forDelays(period uint64) (*ownKeyring, error) {
	terms := proto.CloneOf(o.ring.terms)
	sum := signed.Sum(binary.BigEndian.AppendUint64(terms.AudienceHash, period))
	terms.AudienceHash = sum[:]
	ring, err := o.keys.deriveKeyring(terms, 0)
	return &ownKeyring{keys: o.keys, audience: o.audience, ring: ring}, err
}

// storeForSchedule stores a keyring for one repeating schedule with one body. Later members are given the keyrings of
// all such schedules, and a shared one would also open the messages that others have published before they joined.
func (o *ownKeyring) storeForSchedule(ctx context.Context, name string, body []byte) (*keyring, error) {
	nameSum := signed.Sum([]byte(name))
	bodySum := signed.Sum(body)
	terms := proto.CloneOf(o.ring.terms)
	// Only this device can compute the hash, so nobody can test a guess of the body against it.
	key := derive(o.keys.identity.Signer.Seed(), "schedules")
	terms.AudienceHash = derive(key, string(slices.Concat(nameSum[:], bodySum[:], signed.Encode(o.ring.terms))))
	// The nodes count the keyrings of schedules apart, and recognise them by this start.
	copy(terms.AudienceHash, "schedule")
	ring, err := o.keys.deriveKeyring(terms, 0)
	if err != nil {
		return nil, err
	}

	return ring, (&ownKeyring{keys: o.keys, audience: o.audience, ring: ring}).put(ctx)
}

// put stores the keyring with a wrap for each reader but this device, which derives it.
func (o *ownKeyring) put(ctx context.Context) error {
	if signed.HashOf(o.audience.stored) == o.ring.id {
		return nil
	}
	isOwn := func(to recipient) bool { return bytes.Equal(to.name.DeviceId, o.keys.identity.Device.DeviceId) }
	return o.keys.putKeyring(ctx, o.ring, slices.DeleteFunc(o.audience.readers(o.ring.terms.IsForState), isOwn), nil)
}

// putKeyring stores a keyring with its wraps. replaces is the id of the room's naming keyring, or nil.
func (k *Keys) putKeyring(ctx context.Context, ring *keyring, readers []recipient, replaces []byte) error {
	for rest := readers; ; {
		count := min(len(rest), wrapsPerRequest)
		_, err := v1.NewKeyringServiceClient(k.conn).PutKeyring(ctx, &v1.PutKeyringRequest{
			Keyring:  ring.document,
			Actor:    k.proof,
			Wraps:    k.wraps(ring, rest[:count]),
			Replaces: replaces,
			HasMore:  count < len(rest),
		})
		if rest = rest[count:]; err != nil || len(rest) == 0 {
			return err
		}
	}
}

// isCurrent reports whether the keyring may encrypt more. Nodes reject an outdated keyring, but a writer does not rely
// on that: it also gives up once this device has seen a later roster, or the end of a key. It is not safe for
// concurrent use.
func (o *ownKeyring) isCurrent() bool {
	made := o.audience.roster
	now := nowMs()
	if now-o.comparedMs >= comparePinsEveryMs {
		o.comparedMs = now
		if o.keys.hasPinnedMore(made) || o.keys.exchangeEnds() != nil {
			o.untilMs = 0
		}
	}
	return made.isAsRecentAs(o.state.roster.Load()) && now < o.untilMs && o.removals == o.state.removals.Load() &&
		o.audience.endChanges == o.keys.ends.changes.Load()
}

// hasPinnedMore reports whether a program of this device may have pinned a change that a roster lacks.
func (k *Keys) hasPinnedMore(r *roster) bool {
	pin, err := k.pins.loadRoom(r.room)
	return err != nil || pin.Anchors.pin().Hash != r.anchor || !slices.Equal(pin.Ended, r.pinnedEnded)
}
