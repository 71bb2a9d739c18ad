// Package e2e encrypts, signs and verifies messages, and checks what nodes say about rooms and users. It follows
// docs/internals/encryption.md and docs/internals/keyrings.md.
package e2e

import (
	"cmp"
	"context"
	"crypto/x509"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"unibus/internal/credentials"
	"unibus/internal/fault"
	"unibus/internal/journal"
	"unibus/internal/names"
	"unibus/internal/recent"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	pageSize = 1000
	// AttemptsMax limits the repetitions of a step during which the room keeps changing.
	AttemptsMax = 16
)

func nowMs() uint64 { return uint64(time.Now().UnixMilli()) }

// Keys holds a device's identity and what the device has verified. It is safe for concurrent use. Room ids are
// strings of 16 bytes.
type Keys struct {
	conn        grpc.ClientConnInterface
	cluster     signed.Cluster
	identity    *signed.Identity
	proof       *v1.ActorProof
	authorities []*x509.Certificate
	trust       *Trust
	pins        *pins
	// knownRoot is nil until credentials without a root have adopted one. Use root or findRoot.
	knownRoot atomic.Pointer[hash]
	access    accessState
	ends      knownEnds
	journal   *journal.Journal

	mu    sync.Mutex
	rooms recent.Map[roomState]
	// bases outlast an idle room, because they may be the only record of the values that this device has seen.
	bases map[string]*Bases
	// namingSecrets do so too, because a restore may lose this device's wrap.
	namingSecrets map[string]namingSecret
}

// roomState is what a device can read again from the nodes, and verify against its pins.
type roomState struct {
	// updating admits one update of the roster at a time.
	updating chan struct{}
	// roster agrees with the pins and the trust file. It is nil before the first update and after a contradiction.
	roster atomic.Pointer[roster]
	// creation is nil unless this program has created the room, or has accepted its creator.
	creation atomic.Pointer[creation]
	// removals counts the members whom this program has removed.
	removals atomic.Uint64
	// naming guards namer, which is nil until a message has needed it.
	naming chan struct{}
	namer  *Namer
}

// New returns the keys of a device. It refuses a cluster that the trust file does not name.
func New(conn grpc.ClientConnInterface, cluster signed.Cluster, given *credentials.Credentials, trust *Trust) (*Keys, error) {
	k := &Keys{
		conn:        conn,
		cluster:     cluster,
		identity:    given.Identity,
		proof:       given.Identity.Proof(cluster),
		authorities: given.Authorities,
		trust:       trust,
		pins:        newPins(given.KeyStore, pinFolders(given.Authorities), cluster, given.Identity),
		journal:     newJournal(given, cluster),
		bases:       map[string]*Bases{},

		namingSecrets: map[string]namingSecret{},
	}
	k.knownRoot.Store(given.Root)
	k.access.reading = make(chan struct{}, 1)
	k.access.given = given.Access
	k.ends.merge(given.EndedKeys)
	return k, trust.checkCluster(cluster)
}

// CheckNewRoom fails if this device would refuse a room that its user creates with this policy. Such a room would block
// its subject, because nobody else could remove it.
func (k *Keys) CheckNewRoom(ctx context.Context, subject string, policy *v1.RoomPolicy) error {
	if _, err := k.rootFor(ctx, subject, policy); err != nil {
		return err
	}
	return k.trust.checkNewRoom(subject, policy, k.ownKey())
}

// SignEvent completes a roster event with this device as its actor and with its time, and signs it.
func (k *Keys) SignEvent(e *v1.RosterEvent) (*v1.Signed, *v1.ActorProof, error) {
	var err error
	if e.CreatedMs, err = k.timeOf(e); err != nil {
		return nil, nil, err
	}
	own := k.identity.Device
	e.ActorUser = own.User
	e.ActorDevice = own.DeviceId
	return k.cluster.Sign(e, k.identity.Signer), k.proof, nil
}

// timeOf returns the time that an event states. A node can state any time, so it is that of this device's clock, within
// the bounds that other devices check.
func (k *Keys) timeOf(e *v1.RosterEvent) (uint64, error) {
	timeMs := nowMs()

	// Devices take the later of two rooms for the successor. A plaintext room is never dated forward: a stranger's
	// earlier room could then make it pass for the successor of future encrypted ones.
	if e.Op == v1.RosterOp_ROSTER_OP_CREATE && e.Policy.GetEncrypt() {
		earlierMs, err := k.latestCreationMs(e.Subject)
		if err != nil {
			return 0, err
		}
		timeMs = max(timeMs, min(earlierMs, math.MaxUint64-1)+1)
	}

	// The nodes decide whether a device has expired. Members refuse a whole roster in which an event is dated after that.
	if endMs := k.identity.Device.ExpiresMs; endMs > 0 {
		timeMs = min(timeMs, endMs-1)
	}
	return timeMs, nil
}

func (k *Keys) state(room string) *roomState {
	k.mu.Lock()
	defer k.mu.Unlock()
	state := k.rooms.Get(room)
	if state == nil {
		state = &roomState{updating: make(chan struct{}, 1), naming: make(chan struct{}, 1)}
		k.rooms.Put(room, state)
	}
	return state
}

// ForgetRemoved frees the memory of a removed room. Its pins stay, because they protect its subject.
func (k *Keys) ForgetRemoved(room string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.rooms.LetGo(room)
	delete(k.bases, room)
	delete(k.namingSecrets, room)
}

// Close saves the noted bases, and frees the memory of all rooms.
func (k *Keys) Close() {
	k.mu.Lock()
	k.rooms.LetGoAll()
	all := slices.Collect(maps.Values(k.bases))
	k.mu.Unlock()
	for _, bases := range all {
		bases.flush()
	}
}

// refresh reads the new events of a roster, compares it with the trust file and the pins, and pins it. seen is an
// entry that has reached this device in another way, or nil.
func (k *Keys) refresh(ctx context.Context, room string, seen *v1.RosterEntry) (*roster, error) {
	state := k.state(room)
	select {
	case state.updating <- struct{}{}:
		defer func() { <-state.updating }()
	case <-ctx.Done():
		return nil, fault.Ended(ctx)
	}

	for range AttemptsMax {
		// The pin is loaded first, so that a newer one from another process is not taken for a sign of a lie.
		before, err := k.pins.loadRoom(room)
		if err != nil {
			return nil, err
		}
		known := state.roster.Load()
		if anchor := before.Anchors.pin().Hash; known != nil && anchor != known.anchor && known.contains(anchor) {
			// Another program has accepted a restore. The known roster would bring the lost events back into the pin.
			known = nil
		}

		pin := before
		r, err := k.fetchRoster(ctx, room, known, seen)
		if err == nil {
			err = cmp.Or(k.checkInvitations(r), k.compareRoster(ctx, r, &pin))
		}
		if err != nil {
			if fault.Of(err).Code == fault.Corrupt {
				state.roster.Store(nil)
			}
			return nil, err
		}

		logUnsaved(k.journal.Record(&v1.Journal{Events: r.losses}))
		r.losses = nil

		if len(pin.Anchors) > 0 && pin.Anchors.pin().History < r.history {
			fault.Warn("HISTORY_CUT", "the cluster was restored since this device last used the room",
				"room", r.subject)
		}
		r.pinnedEnded = pin.endedWith(r.ended)
		pin = roomPin{r.subject, r.events[0].hash, pin.Anchors.learn(r.anchor, 0, r.history), r.lineage(), r.pinnedEnded}
		if isSaved, err := k.pins.swapRoom(room, before, pin); err != nil {
			return nil, err
		} else if isSaved {
			state.roster.Store(r)
			return r, nil
		}
	}
	return nil, keepsChanging(room)
}

// knownRoster returns the roster that this device has verified, and reads it only if there is none.
func (k *Keys) knownRoster(ctx context.Context, room string) (*roster, error) {
	if known := k.state(room).roster.Load(); known != nil {
		return known, nil
	}
	return k.refresh(ctx, room, nil)
}

func keepsChanging(room string) error {
	return fault.New(fault.EpochStale, "room %x: its members changed during each of %d attempts", room, AttemptsMax)
}

func (k *Keys) fetchRoster(ctx context.Context, room string, known *roster, seen *v1.RosterEntry) (*roster, error) {
	r := newRoster(k.cluster, room)
	isExtended := false
	if known != nil {
		r = known.clone()
		isExtended = seen != nil && r.apply(seen) == nil
	}

	for restores := 0; restores < AttemptsMax; {
		page, err := v1.NewRoomServiceClient(k.conn).ReadRoster(ctx, &v1.ReadRosterRequest{
			Room:       names.ByID(room),
			FromHeight: uint64(len(r.events)),
			FromEpoch:  r.nextBump(),
			PageSize:   pageSize,
		})
		switch {
		case isExtended && fault.IsGone(err):
			// The entry has ended this user's access.
			return r, nil
		case err != nil:
			return nil, err
		case len(r.events) > 0 && page.History != r.history:
			r = newRoster(k.cluster, room)
			isExtended = false
			restores++
			continue
		}

		isLast, err := r.take(page)
		switch {
		case err != nil:
			return nil, err
		case len(r.events) == 0:
			return nil, fault.New(fault.Corrupt, "roster of room %x: it lacks its creation, so "+fault.PhraseNodeLies, room)
		case isLast:
			return r, k.followAccess(ctx, page)
		}
	}
	return nil, keepsChanging(room)
}

// compareRoster refuses a roster that contradicts the trust file or the pin. It drops the anchors of the pin that a
// signed notice releases.
func (k *Keys) compareRoster(ctx context.Context, r *roster, pin *roomPin) error {
	if err := k.trust.checkRoster(r); err != nil {
		return err
	}
	if c := k.state(r.room).creation.Load(); c != nil && c.hash != r.events[0].hash {
		return roomLie(c.Subject, "is shown with two different creations")
	}
	if pin.Creation != (hash{}) && pin.Creation != r.events[0].hash {
		const problem = "roster of room %x: its creation differs from the one that this device saw, so " +
			fault.PhraseNodeLies
		return fault.New(fault.Corrupt, problem, r.room)
	}

	holds := func() bool { return len(pin.Anchors) == 0 || r.contains(pin.Anchors.pin().Hash) }
	if holds() {
		return nil
	}
	notices, err := k.notices(ctx)
	if err != nil {
		return err
	}
	if pin.Anchors = pin.Anchors.release(notices); holds() {
		return nil
	}
	const problem = "%s: the roster lacks a change that this device has seen, such as a member's removal"
	remedy := restoreRemedy + "; without a notice, " + k.pins.acceptRemedy("accept-restore", r.subject)
	return fault.Advise(fault.New(fault.Corrupt, problem, r.subject), remedy)
}

const restoreRemedy = fault.PhraseNodeLies + ", or the cluster has lost data; an admin who confirms a restore can " +
	"sign its notice with `unibusctl trust open`"

// Protection is the way in which a room's messages are protected.
type Protection int

// The kinds of protection. Letters stands for an encrypted room without keyrings.
const (
	Plaintext Protection = iota
	Signed
	Keyrings
	Letters
)

// Resolve checks the room that a node has named for a subject, pins it, and returns its protection. A subject that
// stood for an encrypted or signed room must keep doing so, or a node could redirect secrets and forge messages.
func (k *Keys) Resolve(ctx context.Context, subject string, room *v1.Room) (Protection, error) {
	if err := k.CheckCreator(ctx, subject, room); err != nil {
		return 0, err
	}
	id := string(room.GetRoomId())
	policy := room.GetPolicy()
	r := k.state(id).roster.Load()
	if policy.GetEncrypt() || policy.GetSign() {
		var err error
		if r, err = k.refresh(ctx, id, nil); err != nil {
			return 0, err
		}
		isAsSigned := r.policy.Sign == policy.Sign && r.policy.Persist == policy.Persist &&
			(r.policy.Encrypt || r.policy.Sign)
		if r.subject != subject || !isAsSigned {
			const problem = "%s: a node describes room %x differently than its creator has signed it, so it lies"
			return 0, fault.New(fault.Corrupt, problem, subject, id)
		}
	} else if r != nil && (r.policy.Encrypt || r.policy.Sign) {
		return 0, redirected(subject, subjectPin{room: id, isSigned: r.policy.Sign}, id)
	} else {
		r = nil
	}

	c := claim{subject, id, r}
	succeeds := func(earlier lineage) (bool, error) { return k.isSuccessor(ctx, subject, r, earlier) }
	if err := k.trust.checkRoom(c, succeeds); err != nil {
		return 0, err
	}
	if err := k.pinSubject(ctx, c); err != nil {
		return 0, err
	}
	switch {
	case r == nil:
		return Plaintext, nil
	case r.policy.Sign:
		return Signed, nil
	case r.usesKeyrings():
		return Keyrings, nil
	}
	return Letters, nil
}

// Members returns the current members of an encrypted or signed room by its verified roster, in order of their names.
func (k *Keys) Members(ctx context.Context, room string) ([]*v1.RoomMember, error) {
	r, err := k.openRoster(ctx, room)
	if err != nil {
		return nil, err
	}
	var members []*v1.RoomMember
	for _, user := range slices.Sorted(maps.Keys(r.standings)) {
		if member := r.current(user); member.role != noRole {
			members = append(members, &v1.RoomMember{User: user, Role: member.role, KeyFingerprint: member.fingerprint[:]})
		}
	}
	return members, nil
}

// Head returns the height of a room's next event and the hash of its newest one, by its verified roster.
func (k *Keys) Head(ctx context.Context, room string) (uint64, hash, error) {
	r, err := k.openRoster(ctx, room)
	if err != nil {
		return 0, hash{}, err
	}
	return uint64(len(r.events)), r.head().hash, nil
}

// openRoster returns the current roster of a room that was not removed.
func (k *Keys) openRoster(ctx context.Context, room string) (*roster, error) {
	r, err := k.refresh(ctx, room, nil)
	if err == nil && r.isClosed {
		return nil, fault.New(fault.RoomClosed, "room %s was removed", r.subject)
	}
	return r, err
}

// NoteChange records a roster event that this device has made itself, so that no node can hide it later. Without
// an entry, it only reads the new events.
func (k *Keys) NoteChange(ctx context.Context, room string, entry *v1.RosterEntry) error {
	r, err := k.refresh(ctx, room, entry)
	if err == nil && entry != nil && !r.contains(signed.Sum(entry.Event.Payload)) {
		return fault.New(fault.Corrupt, "%s: the roster lacks a change that a node has just confirmed, so it lies", r.subject)
	}
	return err
}

// NoKeyrings returns the error for an encrypted room whose keys travel only in letters.
func NoKeyrings(subject string) *fault.Error {
	const problem = "room %s sends its keys in letters, but the Go SDK supports only encrypted rooms with keyrings"
	remedy := fmt.Sprintf("an admin of the room can switch it: unibusctl room update %s --keyrings", subject)
	return fault.Advise(fault.New(fault.Invalid, problem, subject), remedy)
}
