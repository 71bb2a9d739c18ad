package e2e

import (
	"bytes"
	"errors"
	"maps"
	"slices"
	"sort"

	"google.golang.org/protobuf/proto"

	"unibus/internal/fault"
	"unibus/internal/journal"
	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// Limits that the nodes enforce too.
const (
	membersMax          = 10_000
	rosterEntryBytesMax = 16 << 10
	invitationEventsMax = 10_000
	inviteesMax         = 256
)

const (
	noRole     = v1.RoomRole_ROOM_ROLE_UNSPECIFIED
	memberRole = v1.RoomRole_ROOM_ROLE_MEMBER
	adminRole  = v1.RoomRole_ROOM_ROLE_ADMIN
)

type hash = signed.Hash

// standing is a user's membership from one roster event on. Without a role, the user is not a member.
type standing struct {
	height      int
	role        v1.RoomRole
	fingerprint hash
	// membership is the event that added the user.
	membership hash
	// invitation is the key with which the user has joined, or the zero value.
	invitation signed.KeyID
}

// mayPublishWith reports whether a user key is that of a member who may publish.
func (s standing) mayPublishWith(fingerprint hash) bool {
	return s.role >= memberRole && s.fingerprint == fingerprint
}

// event is the state of a room after one roster event.
type event struct {
	hash     hash
	sequence uint64
	// createdMs is the time by the signer's clock.
	createdMs uint64
	// epoch does not count the bumps.
	epoch  uint64
	guests bool
	shares bool
}

// roster is the history of a room's members, by signed events alone. It applies the rules of the nodes' state
// machine. A roster that other goroutines can see is never changed; a clone is extended instead.
type roster struct {
	cluster signed.Cluster
	room    string
	// losses has the recent events that took a right away, until they are given to the journal.
	losses []*v1.JournalEvent

	subject   string
	createdMs uint64
	creator   hash
	policy    *v1.RoomPolicy
	keyrings  bool
	isQueue   bool
	isClosed  bool
	// hidesIDs is true if the room was created never to take a readable id.
	hidesIDs bool
	// latestMs is the latest time that an event has stated. No later event can have been signed before it.
	latestMs uint64
	// anchor is the newest event that does anything other than add a member.
	anchor hash

	events    []event
	heights   map[hash]int
	standings map[string][]standing
	members   int
	// admins has the fingerprint of each current admin's key.
	admins map[string]hash
	// invited holds the current members who have joined with an invitation.
	invited map[string]bool
	// ended holds the memberships that the events have ended.
	ended map[hash]bool
	// endedDevices has the height of the first event that names each device as revoked.
	endedDevices map[string]int
	// pinnedEnded is the field Ended of the room's pin, which also has the ends that a restore has lost.
	pinnedEnded []uint64
	// sharesMaps is true while a clone has the maps of its original, which it copies before its first new event.
	sharesMaps bool

	// Nobody signs the following fields.
	bumps             []*v1.EpochBump
	history           uint64
	nodeKeepsKeyrings bool
}

func newRoster(cluster signed.Cluster, room string) *roster {
	return &roster{
		cluster:   cluster,
		room:      room,
		heights:   map[hash]int{},
		standings: map[string][]standing{},
		admins:    map[string]hash{},
		invited:   map[string]bool{},
		ended:     map[hash]bool{},

		endedDevices: map[string]int{},
	}
}

func (r *roster) clone() *roster {
	clone := *r
	clone.events = slices.Clip(r.events)
	clone.bumps = slices.Clip(r.bumps)
	clone.sharesMaps = true
	return &clone
}

func (r *roster) ownMaps() {
	if !r.sharesMaps {
		return
	}
	r.sharesMaps = false
	r.heights = maps.Clone(r.heights)
	r.standings = maps.Clone(r.standings)
	r.admins = maps.Clone(r.admins)
	r.invited = maps.Clone(r.invited)
	r.ended = maps.Clone(r.ended)
	r.endedDevices = maps.Clone(r.endedDevices)
}

func (r *roster) head() event { return r.events[len(r.events)-1] }

func (r *roster) epoch() uint64 { return r.head().epoch + uint64(len(r.bumps)) }

// isAsRecentAs reports whether another roster of the room, which may be nil, has the same events, epoch and history.
func (r *roster) isAsRecentAs(other *roster) bool {
	return other != nil && other.head() == r.head() && other.epoch() == r.epoch() && other.history == r.history
}

func (r *roster) nextBump() uint64 {
	if len(r.bumps) == 0 {
		return 0
	}
	return r.bumps[len(r.bumps)-1].Epoch + 1
}

// usesKeyrings needs the word of both sides: a node can deny keyrings, but cannot impose them.
func (r *roster) usesKeyrings() bool { return r.policy.Encrypt && r.keyrings && r.nodeKeepsKeyrings }

// sharesWaitingJobs reports whether the room is a work queue that gives all its keyrings to new members.
func (r *roster) sharesWaitingJobs() bool { return r.isQueue && r.policy.Encrypt && r.keyrings }

// sharesHistoryAt reports whether new members are given the key of the message at a sequence.
func (r *roster) sharesHistoryAt(sequence uint64) bool {
	return r.sharesWaitingJobs() || r.policy.ShareHistory && r.stateAt(sequence).shares
}

// hidesFrom reports whether the message at a sequence is from outside a current member's time, and is not shared.
func (r *roster) hidesFrom(user string, sequence uint64) bool {
	wasMember := r.standingAfter(user, r.heightAt(sequence)).role != noRole
	return r.current(user).role != noRole && !wasMember && !r.sharesHistoryAt(sequence)
}

func (r *roster) contains(event hash) bool {
	_, ok := r.heights[event]
	return ok
}

// heightAt returns the height of the newest event before a sequence, or -1.
func (r *roster) heightAt(sequence uint64) int {
	return sort.Search(len(r.events), func(i int) bool { return r.events[i].sequence >= sequence }) - 1
}

// stateAt returns the state in which a message at a sequence was stored, with the bumps added to its epoch.
func (r *roster) stateAt(sequence uint64) event {
	var state event
	if height := r.heightAt(sequence); height >= 0 {
		state = r.events[height]
	}
	state.epoch += uint64(sort.Search(len(r.bumps), func(i int) bool { return r.bumps[i].FromSequence > sequence }))
	return state
}

// standingAfter returns a user's standing right after the event at a height.
func (r *roster) standingAfter(user string, height int) standing {
	for _, found := range slices.Backward(r.standings[user]) {
		if found.height <= height {
			return found
		}
	}
	return standing{}
}

func (r *roster) current(user string) standing { return r.standingAfter(user, len(r.events)) }

// hasEndedDevice reports whether the event at a height, or an earlier one, names a device as revoked.
func (r *roster) hasEndedDevice(device []byte, height int) bool {
	endedAt, hasEnded := r.endedDevices[string(device)]
	return hasEnded && endedAt <= height
}

// readers returns the members in order of their names, except those whose removal a restore has lost.
func (r *roster) readers() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(r.standings)), func(user string) bool { return !r.isReader(user) })
}

func (r *roster) isReader(user string) bool {
	member := r.current(user)
	_, hasEnded := slices.BinarySearch(r.pinnedEnded, membershipID(member.membership))
	return member.role != noRole && !r.ended[member.membership] && !hasEnded
}

// stands reports whether an entry is part of the roster, at the sequence that it claims.
func (r *roster) stands(entry *v1.RosterEntry, sequence uint64) bool {
	height, ok := r.heights[signed.Sum(entry.GetEvent().GetPayload())]
	return ok && r.events[height].sequence == sequence
}

// lineage holds the facts by which a device recognises the successor of a room.
type lineage struct {
	CreatedMs uint64 `json:"created_ms"`
	Admins    []hash `json:"admins"`
}

func (r *roster) lineage() lineage {
	found := lineage{CreatedMs: r.createdMs}
	for _, user := range slices.Sorted(maps.Keys(r.admins)) {
		found.Admins = append(found.Admins, r.admins[user])
	}
	return found
}

// take applies a page, and reports whether it was the last.
func (r *roster) take(page *v1.ReadRosterResponse) (bool, error) {
	r.history = page.History
	r.nodeKeepsKeyrings = page.Keyrings
	before := len(r.events) + len(r.bumps)
	for _, entry := range page.Entries {
		if err := r.apply(entry); err != nil {
			const problem = "roster of room %x: event %d is not valid, so " + fault.PhraseNodeLies + ": %v"
			return false, fault.New(fault.Corrupt, problem, r.room, len(r.events), err)
		}
	}
	for _, bump := range page.Bumps {
		if bump.Epoch >= r.nextBump() {
			r.bumps = append(r.bumps, bump)
		}
	}
	return page.IsComplete || len(r.events)+len(r.bumps) == before, nil
}

// apply adds the next event. After an error the roster is unchanged.
func (r *roster) apply(entry *v1.RosterEntry) error {
	e := &v1.RosterEvent{}
	if err := signed.Peek(entry.Event, e); err != nil {
		return err
	}
	device, err := r.cluster.ByDevice(entry.Event, e, entry.Actor, e.ActorUser, e.ActorDevice)
	switch {
	case err != nil:
		return err
	case proto.Size(entry.Event)+proto.Size(entry.Actor) > rosterEntryBytesMax:
		return errors.New("it is too large")
	case string(e.RoomId) != r.room || e.Height != uint64(len(r.events)):
		return errors.New("it belongs to another room, or to another place in the roster")
	case len(r.events) == 0:
		err = checkCreation(e, entry.Actor)
	case !signed.IsLive(device, max(r.latestMs, e.CreatedMs)):
		return errors.New("its device had expired")
	case r.hasEndedDevice(e.ActorDevice, len(r.events)):
		return errors.New("its device had been revoked")
	default:
		err = errors.Join(r.checkActor(entry, e), r.checkEffect(e))
	}
	if err == nil {
		r.record(entry, e)
	}
	return err
}

func checkCreation(e *v1.RosterEvent, actor *v1.ActorProof) error {
	isCreation := e.Op == v1.RosterOp_ROSTER_OP_CREATE && len(e.PreviousHash) == 0 && names.IsSubject(e.Subject)
	isByCreator := e.SubjectUser == e.ActorUser && signed.HashOf(e.SubjectKeyFingerprint) == signed.Sum(actor.UserKey)
	if !isCreation || !isByCreator || e.Role != adminRole {
		return errors.New("it is not a creation by the room's first admin")
	}
	return checkPolicy(e.Policy, e.Policy)
}

func checkPolicy(policy, before *v1.RoomPolicy) error {
	switch {
	case policy == nil:
		return errors.New("it has no policy")
	case before.Encrypt && !policy.Encrypt, before.Persist != policy.Persist, before.Sign != policy.Sign:
		return errors.New("it changes a part of the policy that is fixed")
	case !policy.Persist && proto.Size(policy.Retention) > 0,
		policy.ShareHistory && !(policy.Encrypt && policy.Persist),
		policy.Sign && policy.Encrypt:
		return errors.New("its policy contradicts itself")
	}
	return nil
}

// checkActor checks that an event continues the chain, and that its signer may make it.
func (r *roster) checkActor(entry *v1.RosterEntry, e *v1.RosterEvent) error {
	actor := r.current(e.ActorUser)
	switch {
	case r.isClosed:
		return errors.New("it follows the removal of the room")
	case signed.HashOf(e.PreviousHash) != r.head().hash:
		return errors.New("it does not follow the event before it")
	case entry.Sequence <= r.head().sequence && !joinsWithCreation(entry, e):
		return errors.New("it stands before the event that it follows")
	case e.Invitation != nil:
		return r.checkInvitation(entry, e)
	case actor.role == noRole || actor.fingerprint != signed.Sum(entry.Actor.UserKey):
		return errors.New("it is not signed with the key of a member")
	case actor.role != adminRole && e.Op != v1.RosterOp_ROSTER_OP_LEAVE:
		return errors.New("it is not signed by an admin")
	}
	return nil
}

// joinsWithCreation reports whether an event has added the spare admin in the step that created the room. Such an event
// has no place on the timeline.
func joinsWithCreation(entry *v1.RosterEntry, e *v1.RosterEvent) bool {
	return entry.Sequence == 0 && e.Height == 1 && e.Op == v1.RosterOp_ROSTER_OP_ADD
}

func (r *roster) checkInvitation(entry *v1.RosterEntry, e *v1.RosterEvent) error {
	invitation, _, err := r.openInvitation(e.Invitation, e.CreatedMs)
	switch {
	case err != nil:
		return err
	case e.Op != v1.RosterOp_ROSTER_OP_ADD || e.SubjectUser != invitation.User || e.ActorUser != invitation.User,
		e.Role != invitation.Role || signed.HashOf(e.SubjectKeyFingerprint) != signed.Sum(entry.Actor.UserKey):
		return errors.New("an invitation only lets its user add their own key, in its role")
	}
	return r.cluster.Verify(entry.Event, &v1.RosterEvent{}, invitation.InvitationKey)
}

// openInvitation verifies an invitation whose holder could join at a time, and returns it with its signing device.
func (r *roster) openInvitation(
	proof *v1.RoomInvitationProof, timeMs uint64,
) (*v1.RoomInvitation, *v1.DeviceBundle, error) {
	invitation := &v1.RoomInvitation{}
	if err := signed.Peek(proof.Invitation, invitation); err != nil {
		return nil, nil, err
	}
	device, err := r.cluster.Bundle(proof.Bundle, invitation.ActorUser, proof.UserKey)
	if err == nil {
		err = r.cluster.Verify(proof.Invitation, invitation, device.Ed25519Key)
	}

	height, isKnown := r.heights[signed.HashOf(invitation.RosterHash)]
	inviter := r.current(invitation.ActorUser)
	invitee := r.current(invitation.User)
	switch {
	case err != nil:
	case string(invitation.RoomId) != r.room || !isKnown || uint64(height) != invitation.RosterHeight:
		err = errors.New("its invitation is for another room")
	case inviter.role != adminRole || inviter.fingerprint != signed.Sum(proof.UserKey):
		err = errors.New("its invitation is not signed by an admin")
	case r.hasEndedDevice(device.DeviceId, len(r.events)):
		err = errors.New("the device that signed its invitation had been revoked")
	case timeMs >= invitation.ExpiresMs || len(r.events)-1-height > invitationEventsMax:
		err = errors.New("its invitation had expired")
	case invitee.height > height || invitee.role != noRole:
		err = errors.New("its invitation was used before")
	}
	return invitation, device, err
}

// hasAuthorLapsed reports whether the author of an open invitation has stopped being an admin since making it, even
// briefly. Such an invitation is given no keys. This is no rule of the roster, because stored rosters may have members
// who joined in spite of it.
func (r *roster) hasAuthorLapsed(invitation *v1.RoomInvitation) bool {
	return slices.ContainsFunc(r.standings[invitation.ActorUser], func(author standing) bool {
		return uint64(author.height) > invitation.RosterHeight && author.role != adminRole
	})
}

// checkEffect checks that the change itself is possible.
func (r *roster) checkEffect(e *v1.RosterEvent) error {
	if e.Subject != "" || e.Policy != nil && e.Op != v1.RosterOp_ROSTER_OP_POLICY {
		return errors.New("it has a field of another operation")
	}
	member := r.current(e.SubjectUser)
	role := roleOf(e)
	isMember := member.role != noRole &&
		(len(e.SubjectKeyFingerprint) == 0 || bytes.Equal(e.SubjectKeyFingerprint, member.fingerprint[:]))
	keepsAdmin := member.role != adminRole || role == adminRole || len(r.admins) > 1

	isPossible := false
	switch e.Op {
	case v1.RosterOp_ROSTER_OP_POLICY:
		if e.SubjectUser == "" {
			return checkPolicy(e.Policy, r.policy)
		}
	case v1.RosterOp_ROSTER_OP_ADD:
		isPossible = member.role == noRole && role != noRole && names.IsHandle(e.SubjectUser) &&
			len(e.SubjectKeyFingerprint) == len(hash{}) && r.members < membersMax
	case v1.RosterOp_ROSTER_OP_REMOVE:
		isPossible = isMember && keepsAdmin && role == noRole
	case v1.RosterOp_ROSTER_OP_LEAVE:
		isPossible = isMember && keepsAdmin && role == noRole && e.SubjectUser == e.ActorUser
	case v1.RosterOp_ROSTER_OP_ROLE:
		isPossible = isMember && keepsAdmin && role != noRole
	case v1.RosterOp_ROSTER_OP_CLOSE:
		isPossible = e.SubjectUser == "" && role == noRole
	}
	if !isPossible {
		return errors.New("its change is not possible")
	}
	return nil
}

// roleOf treats a role of a later version as none, as the nodes do.
func roleOf(e *v1.RosterEvent) v1.RoomRole {
	if e.Role < noRole || e.Role > adminRole {
		return noRole
	}
	return e.Role
}

func (r *roster) record(entry *v1.RosterEntry, e *v1.RosterEvent) {
	r.ownMaps()
	var next event
	if len(r.events) > 0 {
		next = r.head()
	}
	next.hash = signed.Sum(entry.Event.Payload)
	next.sequence = entry.Sequence
	next.createdMs = e.CreatedMs
	r.latestMs = max(r.latestMs, e.CreatedMs)

	switch e.Op {
	case v1.RosterOp_ROSTER_OP_CREATE:
		r.subject = e.Subject
		r.createdMs = e.CreatedMs
		r.hidesIDs = e.HidesIds
		r.creator = signed.HashOf(e.SubjectKeyFingerprint)
	case v1.RosterOp_ROSTER_OP_POLICY, v1.RosterOp_ROSTER_OP_REMOVE, v1.RosterOp_ROSTER_OP_LEAVE:
		next.epoch++
	case v1.RosterOp_ROSTER_OP_CLOSE:
		r.isClosed = true
	case v1.RosterOp_ROSTER_OP_ROLE:
		for _, device := range e.EndedDevices {
			if !bytes.Equal(device, e.ActorDevice) && !r.hasEndedDevice(device, len(r.events)) {
				r.endedDevices[string(device)] = len(r.events)
			}
		}
	}
	if e.Policy != nil {
		r.policy = e.Policy
		next.shares = e.Policy.ShareHistory
		if e.Keyrings != nil {
			r.keyrings = *e.Keyrings
		}
		if e.UntilAcked != nil {
			r.isQueue = *e.UntilAcked
		}
		if e.Guests != nil {
			next.guests = *e.Guests
		}
	}
	if e.SubjectUser != "" {
		r.recordStanding(entry, e, next.hash)
	}

	if e.Op != v1.RosterOp_ROSTER_OP_ADD {
		r.anchor = next.hash
	}
	r.heights[next.hash] = len(r.events)
	r.events = append(r.events, next)
}

func (r *roster) recordStanding(entry *v1.RosterEntry, e *v1.RosterEvent, eventHash hash) {
	before := r.current(e.SubjectUser)
	after := standing{len(r.events), roleOf(e), before.fingerprint, before.membership, before.invitation}
	switch {
	case before.role == noRole:
		after.fingerprint = signed.HashOf(e.SubjectKeyFingerprint)
		after.membership = eventHash
		after.invitation = invitationOf(e)
		r.members++
	case after.role == noRole:
		r.ended[before.membership] = true
		r.members--
	}
	if after.role < before.role && e.CreatedMs >= nowMs()-journal.RetentionMs {
		r.losses = append(r.losses, journalEvent(entry, r.subject, before.membership))
	}
	delete(r.admins, e.SubjectUser)
	if after.role == adminRole {
		r.admins[e.SubjectUser] = after.fingerprint
	}
	delete(r.invited, e.SubjectUser)
	if after.role != noRole && after.invitation != (signed.KeyID{}) {
		r.invited[e.SubjectUser] = true
	}
	r.standings[e.SubjectUser] = append(slices.Clip(r.standings[e.SubjectUser]), after)
}

// invitationOf returns the id of the invitation's key with which an event adds its signer, or the zero value.
func invitationOf(e *v1.RosterEvent) signed.KeyID {
	invitation := &v1.RoomInvitation{}
	if signed.Peek(e.Invitation.GetInvitation(), invitation) != nil {
		return signed.KeyID{}
	}
	return signed.IDOf(signed.Sum(invitation.InvitationKey))
}
