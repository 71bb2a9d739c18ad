package unibus

import (
	"context"
	"errors"
	"maps"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// chain is the end of a roster whose hashes lead back to the creation of a room with the expected subject.
type chain struct {
	nextHeight uint64
	head       signed.Hash
	// memberships has the hash of the event that added each current member. Only followChain fills it.
	memberships map[string]signed.Hash
}

// endFor returns the end of the roster on which this device may sign an operation.
func (r *Room) endFor(ctx context.Context, op v1.RosterOp) (chain, error) {
	if r.protection != e2e.Plaintext {
		height, head, err := r.bus.keys.Head(ctx, r.id)
		// An admin must be able to remove a room that the device distrusts, or a member whom a restore has brought back.
		if op == v1.RosterOp_ROSTER_OP_ADD || !errors.Is(err, fault.Corrupt) {
			return chain{nextHeight: height, head: head}, err
		}
	}
	current, err := r.bus.lookUp(ctx, names.ByID(r.id))
	if err != nil {
		return chain{}, err
	}
	return r.verifyHead(ctx, current)
}

// verifyHead fails unless the newest event that a node names belongs to a room with this subject. A signature on top
// of that event then fits no other room, even if the node has called the room plaintext.
func (r *Room) verifyHead(ctx context.Context, current *v1.Room) (chain, error) {
	// A restore may have lost the end of the known chain.
	for _, start := range []*chain{r.chain.Load(), {}} {
		if start == nil {
			continue
		}
		end, err := r.followChain(ctx, *start, current.GetRosterHeight())
		if err != nil {
			return chain{}, err
		}
		if end.nextHeight > current.GetRosterHeight() && end.head == signed.HashOf(current.GetRosterHash()) {
			r.chain.Store(&end)
			return end, nil
		}
	}
	const problem = "change room %s: a node shows a roster that does not belong to this subject, so nothing was signed"
	err := fault.New(fault.Corrupt, problem, r.Subject())
	return chain{}, fault.Advise(err, "use another node, and tell the cluster's admins")
}

// followChain continues a chain up to a height, or as far as the events follow each other.
func (r *Room) followChain(ctx context.Context, c chain, height uint64) (chain, error) {
	// Other goroutines may use the map of the known chain.
	memberships := map[string]signed.Hash{}
	maps.Copy(memberships, c.memberships)
	c.memberships = memberships

	var entries []*v1.RosterEntry
	for ; c.nextHeight <= height; entries = entries[1:] {
		if len(entries) == 0 {
			request := &v1.ReadRosterRequest{Room: names.ByID(r.id), FromHeight: c.nextHeight}
			page, err := v1.NewRoomServiceClient(r.bus.conn).ReadRoster(ctx, request)
			if entries = page.GetEntries(); len(entries) == 0 {
				return c, err
			}
		}

		var event v1.RosterEvent
		isNext := signed.Peek(entries[0].GetEvent(), &event) == nil && event.Height == c.nextHeight
		if !isNext || signed.HashOf(event.PreviousHash) != c.head || event.Height == 0 && event.Subject != r.Subject() {
			break
		}
		c.nextHeight++
		c.head = signed.Sum(entries[0].GetEvent().GetPayload())
		switch event.Op {
		case v1.RosterOp_ROSTER_OP_CREATE, v1.RosterOp_ROSTER_OP_ADD:
			memberships[event.SubjectUser] = c.head
		case v1.RosterOp_ROSTER_OP_REMOVE, v1.RosterOp_ROSTER_OP_LEAVE:
			delete(memberships, event.SubjectUser)
		}
	}
	return c, nil
}
