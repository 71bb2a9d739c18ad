package access

// This file applies the changes of an entry to the state.

import (
	"bytes"
	"errors"
	"maps"
	"slices"

	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// ErrUnknownChange is the cause if an entry has a change of a later release.
var ErrUnknownChange = errors.New("it has a change of an unknown kind")

// state is the result of the entries so far. Its values are replaced and never changed, so copies share them.
type state struct {
	root        Root
	users       map[string]user
	keys        map[signed.KeyID]key
	invitations map[string]invitation
	// creates has the filters of each name's grants with the right to create rooms.
	creates  map[string][]string
	replaced map[string]Replacement
	// rooms says for each listed room whether it is entitled to its subject, or only genuine.
	rooms map[listedRoom]bool
	// kept has the rights with which a key's room is judged, or no rights for a room of a revoked device.
	kept map[keptRoom]Rights
	// doubted has the signers of the departure whom no other admin has confirmed since.
	doubted     map[signed.KeyID]uint64
	hasDeparted bool
	lastDevice  deviceCache
}

// user is the zero value for a name that the log lacks.
type user struct {
	key         []byte
	fingerprint signed.Hash
	isAdmin     bool
	isRevoked   bool
}

func userWith(key []byte) user { return user{key: key, fingerprint: signed.Sum(key)} }

func (u user) id() signed.KeyID    { return signed.IDOf(u.fingerprint) }
func (u user) exists() bool        { return u.key != nil }
func (u user) isActive() bool      { return u.exists() && !u.isRevoked }
func (u user) isActiveAdmin() bool { return u.isActive() && u.isAdmin }

// key describes the key of a user or of an invitation, or a revoked device.
type key struct {
	// user is empty unless the key is or was a user's.
	user string
	// acceptedBy is the user key that has spent the invitation.
	acceptedBy signed.KeyID
	// endedMs is the time of the key's end, or of its last revocation, by the signer's clock.
	endedMs uint64
	// lostAt and demotedAt are the heights at which the key has lost its access and the admin role, or 0 while it has them.
	lostAt    uint64
	demotedAt uint64
	// reinstatedAt is the height of the last honoured reinstatement.
	reinstatedAt uint64
	hasEnded     bool
	// isRevoked lasts until an honoured reinstatement.
	isRevoked bool
	// isUnhonoured and isWronglyPromoted mark the gains from doubted signers.
	isUnhonoured      bool
	isWronglyPromoted bool
}

func (k key) isAccepted() bool { return k.acceptedBy != signed.KeyID{} }

// invitation is an open invitation.
type invitation struct {
	fingerprint  signed.Hash
	signer       string
	signerKey    signed.KeyID
	signerDevice signed.KeyID
}

type listedRoom struct {
	subject  string
	creation signed.Hash
}

// keptRoom is a creation that a user key or a device has signed.
type keptRoom struct {
	signer   signed.KeyID
	creation [idBytes]byte
}

// clone returns a copy with room for the users of further entries.
func (st state) clone(entries int) state {
	// A user has a few entries, and a key for about every second one.
	st.users = grown(st.users, entries/4)
	st.keys = grown(st.keys, entries/2)
	st.invitations = grown(st.invitations, 0)
	st.creates = grown(st.creates, entries/4)
	st.replaced = grown(st.replaced, 0)
	st.rooms = grown(st.rooms, 0)
	st.kept = grown(st.kept, 0)
	st.doubted = maps.Clone(st.doubted)
	return st
}

func (st *state) apply(s *step) error {
	if err := st.keepRooms(s); err != nil {
		return err
	}
	for _, change := range s.Changes {
		if err := st.applyChange(s, change); err != nil {
			return err
		}
	}

	if s.changesSealers {
		for name, open := range st.invitations {
			signer := st.users[open.signer]
			if !signer.isActiveAdmin() || signer.id() != open.signerKey || st.keys[open.signerDevice].hasEnded {
				st.closeInvitation(s, name)
			}
		}
	}
	return nil
}

// keepRooms records the rights that the creators of the listed rooms have before an entry.
func (st *state) keepRooms(s *step) error {
	for _, change := range s.Changes {
		var name string
		var rooms [][]byte
		switch change := change.GetChange().(type) {
		case *v1.AccessChange_User:
			name = change.User.GetName()
			rooms = change.User.GetKeptRooms()
		case *v1.AccessChange_Grant:
			name = change.Grant.GetPrincipal()
			rooms = change.Grant.GetKeptRooms()
		}
		if !areIDs(rooms) {
			return errors.New("it lists a malformed room")
		}
		if len(rooms) == 0 || s.isDoubted {
			continue
		}

		creator := st.users[name]
		if rights := st.Rights(creator.fingerprint); rights.User != "" {
			for _, creation := range rooms {
				room := keptRoom{creator.id(), [idBytes]byte(creation)}
				st.kept[room] = rights.with(st.kept[room])
			}
		}
	}
	return nil
}

func areIDs(ids [][]byte) bool {
	return !slices.ContainsFunc(ids, func(id []byte) bool { return len(id) != idBytes })
}

func (st *state) applyChange(s *step, change *v1.AccessChange) error {
	switch change := change.GetChange().(type) {
	case *v1.AccessChange_User:
		return st.changeUser(s, change.User)
	case *v1.AccessChange_Grant:
		return st.changeGrant(s, change.Grant)
	case *v1.AccessChange_Device:
		return st.endDevices(s, change.Device)
	case *v1.AccessChange_Invite:
		return st.invite(s, change.Invite)
	case *v1.AccessChange_Withdraw:
		if !st.closeInvitation(s, change.Withdraw.User) {
			return errors.New("it withdraws an invitation that is not open")
		}
		return nil
	case *v1.AccessChange_Accept:
		return st.accept(s, change.Accept)
	case *v1.AccessChange_Room:
		return st.listRoom(s, change.Room)
	case *v1.AccessChange_Root:
		return st.nameRoot(s, change.Root)
	case *v1.AccessChange_Ended:
		return st.endKeys(s, change.Ended.KeyIds)
	}
	return ErrUnknownChange
}

func (st *state) changeUser(s *step, change *v1.AccessUser) error {
	name := change.Name
	before := st.users[name]
	after := user{change.UserKey, before.fingerprint, change.IsAdmin, change.IsRevoked}
	isNewKey := !bytes.Equal(before.key, after.key)
	if isNewKey {
		after.fingerprint = signed.Sum(after.key)
	}
	k, isKnown := st.keys[after.id()]
	switch {
	case !names.IsHandle(name) || len(after.key) != keyBytes:
		return errors.New("it has a malformed user")
	case name == st.root.User && (isNewKey || !after.isActiveAdmin()):
		return errors.New("it takes a right from the root")
	case isNewKey && isKnown:
		return errors.New("it gives a user a key that was used before")
	case k.hasEnded && !after.isRevoked:
		return errors.New("it reinstates a key that has ended")
	}

	if isNewKey && before.exists() {
		st.end(s, before.id())
		st.replaced[name] = Replacement{after.fingerprint, s.Signer, s.signer.fingerprint, s.CreatedMs}
	}
	wasAdmin := before.isAdmin && !isNewKey
	switch {
	case k.hasEnded:
	case after.isRevoked:
		k.isRevoked = true
		k.endedMs = s.CreatedMs
		if isNewKey || !before.isRevoked {
			k.lostAt = s.height
		}
	default:
		k.lostAt = 0
	}
	if after.isAdmin {
		k.demotedAt = 0
	} else if wasAdmin {
		k.demotedAt = s.height
	}

	switch {
	case s.isDoubted:
		k.isUnhonoured = k.isUnhonoured || isNewKey || before.isRevoked && !after.isRevoked
		k.isWronglyPromoted = k.isWronglyPromoted || after.isAdmin && !wasAdmin
	case after.isRevoked, wasAdmin && !after.isAdmin:
		// A loss confirms no other right, because an opening repeats losses unseen.
	default:
		k.isUnhonoured = false
		k.isWronglyPromoted = false
		if above, isDoubted := st.doubted[after.id()]; isDoubted && after.isAdmin && s.height > above {
			delete(st.doubted, after.id())
		}
		if k.isRevoked {
			k.isRevoked = false
			k.reinstatedAt = s.height
		}
	}
	k.user = name
	st.keys[after.id()] = k
	st.users[name] = after

	st.closeInvitation(s, name)
	if before.isActiveAdmin() != after.isActiveAdmin() || after.isActiveAdmin() && isNewKey {
		s.changesSealers = true
	}
	return nil
}

func (st *state) changeGrant(s *step, change *v1.AccessGrant) error {
	name := change.Principal
	filter := change.Grant.GetFilter()
	isUser := names.IsHandle(name)
	if !isUser && name != "@member" && name != "@admin" || !names.IsFilter(filter) || len(change.Grant.Rights) == 0 {
		return errors.New("it has a malformed grant")
	}
	if !isUser || !slices.Contains(change.Grant.Rights, v1.Right_RIGHT_CREATE) {
		return nil
	}

	filters := st.creates[name]
	switch at := slices.Index(filters, filter); {
	case change.IsRemoval && at >= 0:
		st.creates[name] = slices.Concat(filters[:at], filters[at+1:])
	case !change.IsRemoval && at < 0 && !s.isDoubted:
		st.creates[name] = append(slices.Clip(filters), filter)
	}
	return nil
}

func (st *state) endDevices(s *step, change *v1.AccessDevice) error {
	owner := st.users[change.User]
	if !owner.exists() || len(change.DeviceIds) == 0 || !areIDs(change.DeviceIds) || !areIDs(change.KeptRooms) {
		return errors.New("it revokes no device, or a malformed one, or that of no user")
	}
	for _, device := range change.DeviceIds {
		id := signed.IDOfDevice(owner.fingerprint, device)
		// A thief must not add rooms to the list after the device has ended.
		if !st.keys[id].hasEnded && !s.isDoubted {
			for _, creation := range change.KeptRooms {
				st.kept[keptRoom{id, [idBytes]byte(creation)}] = Rights{}
			}
		}
		st.end(s, id)
	}
	s.changesSealers = s.changesSealers || owner.isActiveAdmin()
	return nil
}

func (st *state) invite(s *step, change *v1.AccessInvite) error {
	if !names.IsHandle(change.User) || len(change.KeyFingerprint) != len(signed.Hash{}) {
		return errors.New("it has a malformed invitation")
	}
	fingerprint := signed.Hash(change.KeyFingerprint)
	if _, isKnown := st.keys[signed.IDOf(fingerprint)]; isKnown || st.users[change.User].exists() {
		return errors.New("it invites a user who exists, or with a key that was used before")
	}
	st.closeInvitation(s, change.User)
	st.keys[signed.IDOf(fingerprint)] = key{isUnhonoured: s.isDoubted}
	st.invitations[change.User] = invitation{fingerprint, s.Signer, s.signer.id(), s.device}
	return nil
}

// closeInvitation ends the key of a name's open invitation, and reports whether there was one.
func (st *state) closeInvitation(s *step, name string) bool {
	open, isOpen := st.invitations[name]
	if isOpen {
		delete(st.invitations, name)
		st.end(s, signed.IDOf(open.fingerprint))
	}
	return isOpen
}

func (st *state) accept(s *step, change *v1.AccessAccept) error {
	open, isOpen := st.invitations[change.User]
	member := s.signer
	switch _, isKnown := st.keys[member.id()]; {
	case s.authority != byInvitee:
		return errors.New("only the invited user accepts an invitation")
	case !isOpen:
		return errors.New("it accepts an invitation that is not open")
	case len(member.key) != keyBytes || isKnown:
		return errors.New("it accepts with a malformed key, or with one that was used before")
	}

	id := signed.IDOf(open.fingerprint)
	st.keys[member.id()] = key{user: change.User, isUnhonoured: s.isDoubted || st.doubtsKey(id, s.height)}
	st.keys[id] = key{acceptedBy: member.id(), lostAt: s.height}
	st.users[change.User] = member
	delete(st.invitations, change.User)
	s.invitation = open.fingerprint
	return nil
}

func (st *state) listRoom(s *step, change *v1.AccessRoom) error {
	if !names.IsSubject(change.Subject) || len(change.CreationHash) != len(signed.Hash{}) {
		return errors.New("it has a malformed room")
	}
	if room := (listedRoom{change.Subject, signed.Hash(change.CreationHash)}); !s.isDoubted {
		st.rooms[room] = st.rooms[room] || !change.IsOnlyGenuine
	}
	return nil
}

func (st *state) nameRoot(s *step, change *v1.AccessRoot) error {
	root := st.users[change.User]
	if !root.isActiveAdmin() || root.fingerprint != s.signer.fingerprint && s.authority != byCertificate {
		return errors.New("its root is no admin, or is not its signer")
	}
	st.root = Root{change.User, root.fingerprint, change.IsSpareAdmin}
	s.changesSealers = true
	return nil
}

func (st *state) endKeys(s *step, ids [][]byte) error {
	if !areIDs(ids) {
		return errors.New("it ends a malformed key")
	}
	invited := map[signed.KeyID]bool{}
	for _, open := range st.invitations {
		invited[signed.IDOf(open.fingerprint)] = true
	}
	for _, bytes := range ids {
		id := signed.KeyID(bytes)
		k := st.keys[id]
		if owner := st.users[k.user]; owner.isActive() && owner.id() == id || invited[id] {
			return errors.New("it ends the key of an active user or of an open invitation")
		}
		if !k.isAccepted() {
			st.end(s, id)
		}
	}
	s.changesSealers = true
	return nil
}

// end ends a key or a device for good.
func (st *state) end(s *step, id signed.KeyID) {
	if k := st.keys[id]; !k.hasEnded {
		k.hasEnded = true
		k.endedMs = s.CreatedMs
		k.lostAt = s.height
		st.keys[id] = k
	}
}
