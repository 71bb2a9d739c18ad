package e2e

import (
	"context"

	"unibus/internal/pinfile"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// EndedBy returns the membership that a removal would end, also on a roster that the device distrusts. Call it before
// the removal is sent, because a node can refuse to show the roster afterwards.
func (k *Keys) EndedBy(ctx context.Context, removal *v1.RosterEvent) (membership hash, err error) {
	room := string(removal.RoomId)
	previous := signed.HashOf(removal.PreviousHash)
	r := k.state(room).roster.Load()
	if r == nil || !r.contains(previous) {
		if r, err = k.fetchRoster(ctx, room, nil, nil); err != nil {
			return hash{}, err
		}
	}
	if !r.contains(previous) {
		return hash{}, roomLie(r.subject, "is shown with two different rosters")
	}
	return r.standingAfter(removal.SubjectUser, r.heights[previous]).membership, nil
}

// NoteRemoval keeps new keys from a membership, whichever roster the nodes show later. It asks no node.
func (k *Keys) NoteRemoval(room string, membership hash) error {
	defer k.state(room).removals.Add(1)
	return k.pins.change(func(r *pinfile.Records) {
		pin := getRoom(r, room)
		pin.Ended = pin.endedWith(map[hash]bool{membership: true})
		putRoom(r, room, pin)
	})
}

// CheckRemovalSaved fails if a person's key store has kept a removal only in memory. The device would then encrypt for
// that member again after a restore. Other devices are not expected to have a disk that they can write.
func (k *Keys) CheckRemovalSaved() error {
	store, err := k.pins.open()
	if err != nil || !k.isPerson() {
		return err
	}
	return failure(store, store.Unwritable())
}
