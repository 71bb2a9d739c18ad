package access

// This file answers questions about keys and rooms.

import (
	"regexp"
	"slices"
	"strings"

	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// The subject of an agent's answers gets this suffix once either side has a new key.
var answersSuffix = regexp.MustCompile(`\.[[:xdigit:]]{8}$`)

// Root is the user whose key is the root.
type Root struct {
	User        string
	Fingerprint signed.Hash
	// IsSpareAdmin says that the user is to be an admin of new rooms.
	IsSpareAdmin bool
}

// Root returns the root at the head, which may have replaced the anchor.
func (st *state) Root() Root { return st.root }

// SpareAdmin returns the name of the root if it is to be an admin of new rooms. Any admin can name another root, so only
// the anchor counts.
func (l *Log) SpareAdmin() string {
	if l.root.IsSpareAdmin && l.root.Fingerprint == l.anchor {
		return l.root.User
	}
	return ""
}

// Rights holds the name and the rights of a key. The zero value has none.
type Rights struct {
	User    string
	IsAdmin bool
	Creates []string
}

func (r Rights) with(other Rights) Rights {
	if len(other.Creates) > 0 {
		r.Creates = slices.Compact(slices.Sorted(slices.Values(slices.Concat(r.Creates, other.Creates))))
	}
	r.IsAdmin = r.IsAdmin || other.IsAdmin
	return r
}

func splitAnswers(subject string) (agent, asker string, ok bool) {
	if rest, isAgents := strings.CutPrefix(subject, "agent."); isAgents {
		return strings.Cut(rest, ".to.")
	}
	return "", "", false
}

// IsForAnswers reports whether a subject is agent.NAME.to.USER, whose room belongs to those two alone.
func IsForAnswers(subject string) bool {
	_, _, ok := splitAnswers(subject)
	return ok
}

// MayCreate reports whether services accept a room that the key has created under a valid subject.
func (r Rights) MayCreate(subject string) bool {
	if agent, asker, ok := splitAnswers(subject); ok {
		return r.User != "" && (r.User == agent || r.User == asker || r.User == answersSuffix.ReplaceAllString(asker, ""))
	}
	return r.IsAdmin || slices.ContainsFunc(r.Creates, func(filter string) bool { return names.Matches(filter, subject) })
}

// Rights returns the rights of the key with a fingerprint. Only the current key of an active user has any. The caller
// must also check the ends that the device remembers.
func (st *state) Rights(fingerprint signed.Hash) Rights {
	k := st.keys[signed.IDOf(fingerprint)]
	owner := st.users[k.user]
	if k.user == "" || owner.fingerprint != fingerprint || k.isRevoked || k.isUnhonoured {
		return Rights{}
	}
	return Rights{k.user, owner.isAdmin && !k.isWronglyPromoted, st.creates[k.user]}
}

// HasEnded reports whether a key or a device has ended for good, or is the key of a revoked user.
func (st *state) HasEnded(id signed.KeyID) bool {
	k := st.keys[id]
	return k.hasEnded || k.isRevoked
}

// IsInvitationSpent reports whether an invitation was closed, or accepted with another key than a member's.
func (st *state) IsInvitationSpent(invitation signed.KeyID, member signed.Hash) bool {
	k := st.keys[invitation]
	return k.hasEnded || k.isAccepted() && k.acceptedBy != signed.IDOf(member)
}

// Replacement is the entry that has given a user a new key.
type Replacement struct {
	Fingerprint signed.Hash
	// By and ByFingerprint name the admin who has sealed it, and AtMs is by that admin's clock.
	By            string
	ByFingerprint signed.Hash
	AtMs          uint64
}

// Replacement returns the last change of a user's key, or the zero value.
func (st *state) Replacement(name string) Replacement {
	if change := st.replaced[name]; !st.keys[signed.IDOf(change.Fingerprint)].isUnhonoured {
		return change
	}
	return Replacement{}
}

// Standing is the right of a room's creator to that room.
type Standing struct {
	// IsCertified says that the room is genuine, and IsEntitled that it may also have its subject.
	IsCertified bool
	IsEntitled  bool
	// IsListed says that an admin has signed the hash of the creation.
	IsListed bool
	// HasEndedSigner says that a thief could have signed the creation, after the end of the key or the device.
	HasEndedSigner bool
}

// Standing judges a verified creation with the hash of its payload. ended holds the ends that the device remembers.
func (st *state) Standing(creation *v1.RosterEvent, hash signed.Hash, ended signed.EndedKeys) Standing {
	hasEnded := func(id signed.KeyID) bool { return st.HasEnded(id) || ended[id].EndsAccess() }
	fingerprint := signed.HashOf(creation.SubjectKeyFingerprint)
	id := signed.IDOf(fingerprint)
	device := signed.IDOfDevice(fingerprint, creation.ActorDevice)
	short := [idBytes]byte(hash[:idBytes])

	rights, isKept := st.kept[keptRoom{id, short}]
	if current := st.Rights(fingerprint); current.User != "" && !hasEnded(id) {
		rights = current.with(rights)
	}
	if _, outlasts := st.kept[keptRoom{device, short}]; hasEnded(device) && !outlasts || rights.User != creation.ActorUser {
		rights = Rights{}
		isKept = false
	}

	isEntitled, isListed := st.rooms[listedRoom{creation.Subject, hash}]
	isCertified := isListed || rights.User != ""
	return Standing{
		IsCertified:    isCertified,
		IsEntitled:     isEntitled || rights.MayCreate(creation.Subject),
		IsListed:       isListed || isKept,
		HasEndedSigner: !isCertified && (hasEnded(id) || hasEnded(device)),
	}
}
