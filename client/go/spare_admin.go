package unibus

import (
	"bytes"
	"context"
	"fmt"

	"unibus/internal/fault"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// signCreation returns the request that creates a room, and adds the spare admin in the same step if the room gets one.
func (b *Bus) signCreation(ctx context.Context, creation *v1.RosterEvent, isPrivate bool) (*v1.CreateRoomRequest, error) {
	var spare *v1.RosterEvent
	var err error
	if isPrivate {
		creation.SpareAdmin = new(false)
	} else if spare, err = b.keys.SpareAdmin(ctx, creation.Subject); err != nil {
		return nil, err
	} else if spare != nil {
		creation.SpareAdmin = new(true)
	}

	request := &v1.CreateRoomRequest{}
	if request.Event, request.Actor, err = b.keys.SignEvent(creation); err != nil || spare == nil {
		return request, err
	}
	previous := signed.Sum(request.Event.Payload)
	spare.RoomId = creation.RoomId
	spare.Height = 1
	spare.PreviousHash = previous[:]
	request.SpareAdmin, _, err = b.keys.SignEvent(spare)
	return request, err
}

// checkPrivate refuses an existing room that the root can read.
func (r *Room) checkPrivate(ctx context.Context) error {
	root, err := r.bus.keys.FindRoot(ctx)
	if root == nil {
		return err
	}
	members, err := r.listMembers(ctx)
	for _, member := range members {
		if member.User != r.bus.User() && bytes.Equal(member.KeyFingerprint, root[:]) {
			const problem = "ensure room %s: found the spare admin %s among its members, expected a private room"
			remedy := fmt.Sprintf("an admin of the room can run: unibusctl room member remove %s %s", r.Subject(), member.User)
			return fault.Advise(fault.New(fault.AlreadyExists, problem, r.Subject(), member.User), remedy)
		}
	}
	return err
}
