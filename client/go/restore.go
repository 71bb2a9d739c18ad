package unibus

// This file keeps losses of access in force across a restore of the cluster. See docs/internals/restores.md.

import (
	"cmp"
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/journal"
	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	// The first pause after a failed attempt to repeat removals is short, because the removed members have access.
	repeatPauseMin = time.Second
	// The pause doubles up to this limit, so that a lasting fault costs the nodes little.
	repeatPauseMax = 30 * time.Second
)

// handIn gives the journal to a node of a closed cluster, also if the bus has never signed in.
func (b *Bus) handIn(ctx context.Context, node grpc.ClientConnInterface) error {
	// The keys need the cluster's id, which the challenge of a refused sign-in has told.
	if b.conn.Cluster() == nil {
		return nil
	}
	if err := b.loadKeys(); err != nil {
		return err
	}
	return b.keys.HandIn(ctx, node)
}

// noteHistory begins to repeat lost removals when a sign-in first reports a restore.
func (b *Bus) noteHistory(history uint64) {
	if b.signInHistory.Swap(history) != history && history > 0 {
		go b.keepRepeatingRemovals(b.conn.Life(), history)
	}
}

// keepRepeatingRemovals tries until each lost removal holds again or is finally refused, or until the bus is closed.
func (b *Bus) keepRepeatingRemovals(ctx context.Context, history uint64) {
	if b.loadKeys() != nil {
		return
	}
	kept := b.keys.Journal()
	for pause := repeatPauseMin; !kept.IsSettled(b.User(), history); pause = min(2*pause, repeatPauseMax) {
		err := b.repeatRemovals(ctx)
		switch {
		case ctx.Err() != nil || b.signInHistory.Load() != history:
			return
		case err == nil:
			kept.Settle(b.User(), history)
			return
		case pause == repeatPauseMin:
			fault.Warn("HISTORY_CUT", "a restore of the cluster may have lost removals that this device had made, and "+
				"the device could not repeat them yet; it keeps trying", "error", err)
		}
		sleep(ctx, pause)
	}
}

// repeatRemovals makes one attempt at each removal that this user has signed on this machine.
func (b *Bus) repeatRemovals(ctx context.Context) error {
	rooms, failure := b.keys.Journal().OwnRemovals(b.User())
	for id, removals := range rooms {
		// This handle checks only the hashes of the roster, so it also works in a room that the device distrusts.
		room := &Room{bus: b, id: id, info: &v1.Room{Subject: removals[0].Subject}, protection: e2e.Plaintext}
		err := room.repeatRemovals(ctx, removals)
		// In an outage, each further room would wait as long. Any other failure must not hold them up.
		if err != nil && fault.IsTransient(err) {
			return err
		}
		failure = cmp.Or(failure, err)
	}
	return failure
}

// repeatRemovals ends the memberships again that a restore has brought back. It fails if a later attempt may succeed.
func (r *Room) repeatRemovals(ctx context.Context, removals []journal.Removal) error {
	current, err := r.bus.lookUp(ctx, names.ByID(r.id))
	var restored chain
	if err == nil {
		restored, err = r.verifyHead(ctx, current)
	}
	if fault.IsGone(err) || errors.Is(err, fault.Forbidden) {
		// The room was lost or removed, or this user is no member.
		return nil
	} else if err != nil {
		return err
	}

	// A member who has returned with a new key has another membership, whose end is that of the restored one too.
	hasReturned := map[string]bool{}
	for _, removal := range removals {
		user := removal.Event.SubjectUser
		membership, isMember := restored.memberships[user]
		if !isMember || !e2e.HasEnded(removal, membership) && !hasReturned[user] {
			continue
		}
		if len(removal.Event.ReturningKey) > 0 && len(removal.Event.SubjectKeyFingerprint) > 0 {
			// This removal has only replaced the member's key, and the access log ends the earlier one.
			hasReturned[user] = true
			continue
		}

		// Without the returning key, the removal of a replaced root would opt the room out of a spare admin.
		e := &v1.RosterEvent{Op: removal.Event.Op, SubjectUser: user, ReturningKey: removal.Event.ReturningKey}
		if err := r.repeatRemoval(ctx, e, membership); err != nil {
			return err
		}
	}
	return nil
}

// repeatRemoval appends a removal unless the membership has ended meanwhile, and warns of the outcome.
func (r *Room) repeatRemoval(ctx context.Context, e *v1.RosterEvent, membership signed.Hash) error {
	isDue, err := r.changeIf(ctx, e, func(end chain) bool { return end.memberships[e.SubjectUser] == membership })

	const lost = "a restore of the cluster has lost a removal that this device had made"
	switch {
	case err == nil && !isDue:
		// Another program was faster.
	case err == nil:
		fault.Warn("HISTORY_CUT", lost+", so the device has repeated it", "room", r.Subject(), "user", e.SubjectUser)
	case fault.Of(err).Retry != fault.Never || ctx.Err() != nil:
		return err
	default:
		fault.Warn("HISTORY_CUT", lost+", and the device cannot repeat it", "room", r.Subject(), "user", e.SubjectUser,
			"error", err, "remedy", "an admin should run: unibusctl room member remove "+r.Subject()+" "+e.SubjectUser)
	}
	return nil
}
