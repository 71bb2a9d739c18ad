package unibus

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/publish"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// Room is a verified room. It never stands for a later room with the same subject: once the room is removed, its
// calls fail with [ErrRoomClosed] or [ErrRoomNotFound].
type Room struct {
	bus        *Bus
	id         string
	info       *v1.Room
	protection e2e.Protection
	publisher  *publish.Publisher
	judge      judge
	state      atomic.Pointer[State]
	chain      atomic.Pointer[chain]
	digester   atomic.Pointer[e2e.Digester]

	// opening guards line.
	opening chan struct{}
	line    *line
}

// Subject returns the name of the room.
func (r *Room) Subject() string { return r.info.Subject }

// Encrypted reports whether the room's messages are encrypted end to end.
func (r *Room) Encrypted() bool { return r.protection == e2e.Keyrings }

func (r *Room) newReader() *e2e.Reader {
	reader := r.bus.keys.NewReader()
	// A plaintext room may have become encrypted since it was looked up.
	if r.protection != e2e.Plaintext {
		reader.Expect(r.id, r.Subject(), r.protection)
	}
	return reader
}

// Role is a member's role in a room.
type Role string

// A reader reads, a member also publishes, and an admin also changes the room.
const (
	RoleReader Role = "reader"
	RoleMember Role = "member"
	RoleAdmin  Role = "admin"
)

const rolePrefix = "ROOM_ROLE_"

// Member is a user in a room.
type Member struct {
	User string
	Role Role
}

// Members lists the room's members in order of their names. In an encrypted or signed room, the list is verified.
func (r *Room) Members(ctx context.Context) ([]Member, error) {
	listed, err := r.listMembers(ctx)
	var members []Member
	for _, member := range listed {
		role := strings.ToLower(strings.TrimPrefix(member.Role.String(), rolePrefix))
		members = append(members, Member{member.User, Role(role)})
	}
	return members, err
}

func (r *Room) listMembers(ctx context.Context) ([]*v1.RoomMember, error) {
	if r.protection != e2e.Plaintext {
		return r.bus.keys.Members(ctx, r.id)
	}
	var members []*v1.RoomMember
	request := &v1.ListMembersRequest{Room: names.ByID(r.id), PageSize: pageSize}
	for {
		page, err := v1.NewRoomServiceClient(r.bus.conn).ListMembers(ctx, request)
		if err != nil {
			return nil, err
		}
		members = append(members, page.Members...)
		if request.PageToken = page.NextPageToken; request.PageToken == "" {
			return members, nil
		}
	}
}

func checkName(kind, name string) error {
	if names.IsHandle(name) {
		return nil
	}
	const problem = "%s %.80q: expected 1 to 64 of a-z 0-9 . _ -, starting with a letter or digit"
	return fault.New(fault.Invalid, problem, kind, name)
}

// AddMember adds a user, and gives them the encryption keys of the room's [State], and those of earlier messages if
// the room shares its history or is a work queue. It logs how many earlier messages stay closed.
// The error is [ErrForbidden] unless the user's key is certified, or was compared with unibusctl, so that a node cannot
// substitute another one.
//
// A user who already is a member with this role is given those keys too, so repeating a failed call completes it.
// The error is [ErrAlreadyExists] if the member has another role or another user key.
func (r *Room) AddMember(ctx context.Context, user string, role Role) error {
	if err := checkName("user", user); err != nil {
		return err
	}
	if role != RoleReader && role != RoleMember && role != RoleAdmin {
		return fault.New(fault.Invalid, "role %.80q: expected reader, member or admin", role)
	}
	fingerprint, err := r.bus.keys.Fingerprint(ctx, user)
	if err != nil {
		return err
	}
	err = r.ensureMember(ctx, &v1.RosterEvent{
		Op:                    v1.RosterOp_ROSTER_OP_ADD,
		SubjectUser:           user,
		SubjectKeyFingerprint: fingerprint[:],
		Role:                  v1.RoomRole(v1.RoomRole_value[rolePrefix+strings.ToUpper(string(role))]),
	})
	if err != nil {
		return err
	}

	incomplete := func(what string, err error) error {
		failed := fault.Uncertain(err)
		failed.Message = user + " was added, but was not given " + what + ": " + failed.Message
		return fault.Advise(failed, "repeat the call")
	}
	if r.Encrypted() && r.info.Policy.Persist {
		if _, err := r.bus.keys.ShareStateWith(ctx, r.id, user); err != nil {
			return incomplete("the keys of the room's state", err)
		}
	}
	if err := r.bus.keys.ShareHistory(ctx, r.id, user); err != nil {
		return incomplete("the room's history", err)
	}
	return nil
}

// ensureMember appends the event that adds a member, unless the roster has that member already.
func (r *Room) ensureMember(ctx context.Context, e *v1.RosterEvent) error {
	exists := r.change(ctx, e)
	if !errors.Is(exists, fault.AlreadyExists) {
		return exists
	}

	members, err := r.listMembers(ctx)
	isWanted := func(member *v1.RoomMember) bool {
		hasKey := bytes.Equal(member.KeyFingerprint, e.SubjectKeyFingerprint)
		return member.User == e.SubjectUser && member.Role == e.Role && hasKey
	}
	switch {
	case err != nil:
		return err
	case !slices.ContainsFunc(members, isWanted):
		return exists
	}
	return nil
}

// RemoveMember removes a user, who can neither read nor publish from then on. In an encrypted or signed room, a person's
// device that cannot save the removal in its key store makes it, and returns an error. So does any device
// whose disk fails to add the removal to the journal, from which it is repeated after a restore of the cluster.
func (r *Room) RemoveMember(ctx context.Context, user string) error {
	if err := checkName("user", user); err != nil {
		return err
	}
	return r.change(ctx, &v1.RosterEvent{Op: v1.RosterOp_ROSTER_OP_REMOVE, SubjectUser: user})
}

// Remove removes the room with all its messages.
func (r *Room) Remove(ctx context.Context) error {
	if err := r.change(ctx, &v1.RosterEvent{Op: v1.RosterOp_ROSTER_OP_CLOSE}); err != nil {
		return err
	}
	r.publisher.Dismiss()
	r.bus.rooms.LetGo(r.id)
	r.bus.keys.ForgetRemoved(r.id)
	return nil
}

// change appends an event to the roster, and signs it again if another change came first.
func (r *Room) change(ctx context.Context, e *v1.RosterEvent) error {
	_, err := r.changeIf(ctx, e, func(chain) bool { return true })
	return err
}

// changeIf is like change, but signs nothing and reports false if the event is not due at the end of the roster.
func (r *Room) changeIf(ctx context.Context, e *v1.RosterEvent, isDue func(end chain) bool) (bool, error) {
	for attempt := 1; ; attempt++ {
		end, err := r.endFor(ctx, e.Op)
		if err != nil || !isDue(end) {
			return false, err
		}
		if err := r.appendEvent(ctx, end, e); !errors.Is(err, fault.SequenceMismatch) || attempt == e2e.AttemptsMax {
			return true, err
		}
	}
}

// appendEvent signs and stores an event at the end of the roster, and records it in the journal and the pins.
func (r *Room) appendEvent(ctx context.Context, end chain, e *v1.RosterEvent) error {
	e.RoomId = []byte(r.id)
	e.Height = end.nextHeight
	e.PreviousHash = end.head[:]
	event, actor, err := r.bus.keys.SignEvent(e)
	if err != nil {
		return err
	}
	ended := end.memberships[e.SubjectUser]
	if e.Op == v1.RosterOp_ROSTER_OP_REMOVE && r.protection != e2e.Plaintext {
		if ended, err = r.bus.keys.EndedBy(ctx, e); err != nil {
			return fault.Harmless(err)
		}
	}

	// The nodes answer a repeated event like its first attempt.
	request := &v1.AppendRosterRequest{Event: event, Actor: actor}
	answer, err := v1.NewRoomServiceClient(r.bus.conn).AppendRoster(ctx, request)
	r.bus.rosterChanges.Add(1)
	if err != nil {
		return err
	}
	entry := &v1.RosterEntry{Event: event, Actor: actor, Sequence: answer.Sequence}
	// The pins and the journal each protect without the other.
	unsaved := r.bus.keys.JournalOwnEvent(e.Op, entry, r.Subject(), ended)
	if r.protection == e2e.Plaintext {
		return unsaved
	}
	if answer.ClosedMessages > 0 {
		fault.Warn("KEYS_NOT_SHARED", "a new member cannot read the earlier messages of a room",
			"room", r.Subject(), "user", e.SubjectUser, "messages", answer.ClosedMessages,
			"remedy", "to open them, run: unibusctl room member share "+r.Subject()+" "+e.SubjectUser+" --all-history")
	}
	return cmp.Or(r.pinEvent(ctx, e, entry, ended), unsaved)
}

// pinEvent pins an event that the nodes have stored, and the membership that it has ended, if any.
func (r *Room) pinEvent(ctx context.Context, e *v1.RosterEvent, entry *v1.RosterEntry, ended signed.Hash) error {
	if r.Encrypted() && ended != (signed.Hash{}) {
		if err := r.bus.keys.NoteRemoval(r.id, ended); err != nil {
			return fault.Uncertain(err)
		}
	}
	endsAccess := e.Op == v1.RosterOp_ROSTER_OP_CLOSE || e.SubjectUser == e.ActorUser
	if err := r.bus.keys.NoteChange(ctx, r.id, entry); err != nil && !(endsAccess && fault.IsGone(err)) {
		return fault.Uncertain(err)
	}
	if e.Op != v1.RosterOp_ROSTER_OP_REMOVE {
		return nil
	}

	if err := r.bus.keys.CheckRemovalSaved(); err != nil {
		unsaved := fault.Uncertain(err)
		unsaved.Message = "the nodes have stored the change, but this device could not pin it: " + unsaved.Message
		return unsaved
	}
	return nil
}
