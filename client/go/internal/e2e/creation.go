package e2e

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"unibus/internal/access"
	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// creation is the verified first event of a room's roster.
type creation struct {
	*v1.RosterEvent
	hash hash
	// access is the head of the access log that the node has reported with it.
	access *v1.AccessHead
}

func (c *creation) creator() hash { return signed.HashOf(c.SubjectKeyFingerprint) }

func roomLie(subject, what string) error {
	return fault.New(fault.Corrupt, "%s: the room %s, so "+fault.PhraseNodeLies+"; nothing was sent", subject, what)
}

// fetchCreation verifies that a room was created under a subject. It takes one round trip.
func (k *Keys) fetchCreation(ctx context.Context, subject, id string) (*creation, error) {
	request := &v1.GetRoomCreationRequest{Room: names.ByID(id)}
	answer, err := v1.NewTrustServiceClient(k.conn).GetRoomCreation(ctx, request)
	entry := answer.GetCreation()
	if err != nil {
		return nil, err
	}

	e := &v1.RosterEvent{}
	if signed.Peek(entry.GetEvent(), e) != nil || e.Subject != subject || newRoster(k.cluster, id).apply(entry) != nil {
		return nil, roomLie(subject, "has no signed creation with this subject")
	}
	return &creation{e, signed.Sum(entry.Event.Payload), answer.GetCreator().GetRoot().GetAccess()}, nil
}

func (k *Keys) isPerson() bool { return k.identity.Device.Kind == v1.DeviceKind_DEVICE_KIND_PERSON }

// CheckCreator checks a room's creator against the root. A service or an agent needs a creator who is entitled to the
// subject, and a person's device only a certified one. A subject that the trust file or a person's device pins is left
// to that pin. Refusals are not remembered, so a new right takes effect at once.
func (k *Keys) CheckCreator(ctx context.Context, subject string, room *v1.Room) error {
	root, err := k.rootFor(ctx, subject, room.GetPolicy())
	if err != nil {
		return err
	}

	id := string(room.GetRoomId())
	accepted := &k.state(id).creation
	isOpen := accepted.Load() == nil && root != nil && !k.trust.pinsSubject(subject)
	if isOpen && k.isPerson() {
		pin, err := k.pins.loadSubject(subject)
		if err != nil {
			return err
		}
		isOpen = pin.room != id
	}
	if isOpen {
		if err := k.acceptCreation(ctx, subject, id, k.checkUse); err != nil {
			return err
		}
	}

	switch c := accepted.Load(); {
	case c == nil:
	case c.Subject != subject:
		return roomLie(subject, "was created as "+c.Subject)
	case c.Policy.Encrypt && !room.GetPolicy().GetEncrypt():
		return roomLie(subject, "was created encrypted, but is reported as plaintext")
	case c.Policy.Sign && !room.GetPolicy().GetSign():
		return roomLie(subject, "was created signed, but is reported as unsigned")
	}
	return nil
}

// CheckAdoption checks an existing room that the caller would have created. A person's device then needs an entitled
// creator too, whatever it has pinned, because anybody could have taken the subject first.
func (k *Keys) CheckAdoption(ctx context.Context, subject string, room *v1.Room) error {
	root, err := k.FindRoot(ctx)
	if root != nil && k.isPerson() {
		err = k.acceptCreation(ctx, subject, string(room.GetRoomId()), (*verdict).checkAdoption)
	}
	if err != nil {
		return err
	}
	return k.CheckCreator(ctx, subject, room)
}

// acceptCreation fetches a room's creation, and remembers it if its creator passes a check.
func (k *Keys) acceptCreation(ctx context.Context, subject, id string, check func(*verdict) error) error {
	created, err := k.fetchCreation(ctx, subject, id)
	if err != nil {
		return err
	}
	v, err := k.judgeCreator(ctx, created)
	if err != nil {
		return err
	}
	if err := check(v); err != nil {
		return err
	}

	accepted := &k.state(id).creation
	if accepted.CompareAndSwap(nil, created); accepted.Load().hash != created.hash {
		return roomLie(subject, "is shown with two different creations")
	}
	return nil
}

// verdict is the standing of a room's creator, by the access log and the ends that the device remembers.
type verdict struct {
	access.Standing
	created *creation
	log     *access.Log
	// mayAdopt says that the creator is entitled to the subject, is this user, or is named by the trust file.
	mayAdopt bool
}

func (k *Keys) judgeCreator(ctx context.Context, created *creation) (*verdict, error) {
	log, err := k.accessAt(ctx, created.access)
	if err = cmp.Or(err, k.exchangeEnds()); err != nil {
		return nil, err
	}

	standing := log.Standing(created.RosterEvent, created.hash, k.ended())
	// A listed room stays its creator's own after a change of the user key.
	isOwn := created.creator() == k.ownKey() || standing.IsListed && created.ActorUser == k.identity.Device.User
	isChosen := isOwn || k.trust.namesCreator(created.Subject, created.creator())
	return &verdict{standing, created, log, standing.IsEntitled || isChosen && !standing.HasEndedSigner}, nil
}

// maySucceed reports whether a person's device accepts the room under a subject that an encrypted room had.
func (v *verdict) maySucceed(former lineage) bool {
	return v.mayAdopt || !v.HasEndedSigner && slices.Contains(former.Admins, v.created.creator())
}

// checkUse refuses a room that this device may not use at all.
func (k *Keys) checkUse(v *verdict) error {
	if !k.isPerson() || v.mayAdopt {
		return v.checkAdoption()
	}
	if v.IsCertified {
		return nil
	}
	subject := v.created.Subject
	user := v.created.ActorUser
	problem := subject + ": the key that created the room is not certified for " + user +
		", so a node may have invented the room"
	remedy := "if it is genuine, an admin of the cluster runs `unibusctl trust init`, or `unibusctl trust room " +
		subject + "` if " + user + " is revoked or has a new key"
	return lacking(v.log, problem, remedy)
}

// checkAdoption refuses a room whose creator is not entitled to its subject.
func (v *verdict) checkAdoption() error {
	if v.mayAdopt {
		return nil
	}

	created := v.created
	subject := created.Subject
	const ask = "if the room is genuine, an admin of the cluster must run "
	certify := ask + "`unibusctl trust room " + subject + "`, or entitle the current key of " + created.ActorUser + " with "
	grant := fmt.Sprintf("`unibusctl grant add %s create %s`; otherwise", created.ActorUser, subject)
	var remedy string
	switch isForAnswers := access.IsForAnswers(subject); {
	case v.IsCertified && isForAnswers:
		remedy = "only the agent and the user may create their room for answers, so"
	case v.IsCertified:
		remedy = certify + grant
	case isForAnswers:
		remedy = ask + "`unibusctl trust init`; otherwise"
	default:
		remedy = certify + "`unibusctl trust init`, and then " + grant
	}
	const problem = "%s: this program does not use the room, because its creator %s is not certified for that subject"
	remedy += " the room's admin must run `unibusctl room remove " + subject + "`, or an admin of the cluster " +
		"`unibusctl user revoke " + created.ActorUser + "` and then that removal with --force"
	return lacking(v.log, fmt.Sprintf(problem, subject, created.ActorUser), remedy)
}

// NoteCreation pins a room that this device has created, so that no node can show another one in its place.
func (k *Keys) NoteCreation(e *v1.RosterEvent, document *v1.Signed, history uint64) error {
	id := string(e.RoomId)
	c := &creation{RosterEvent: e, hash: signed.Sum(document.Payload)}
	k.state(id).creation.Store(c)
	if !e.Policy.Encrypt && !e.Policy.Sign {
		return nil
	}

	admins := []hash{c.creator()}
	if e.GetSpareAdmin() {
		admins = append(admins, *k.knownRoot.Load())
	}
	// Another program of this device may have read the room already, and then its pin stays.
	pin := roomPin{e.Subject, c.hash, trail{}.learn(c.hash, 0, history), lineage{e.CreatedMs, admins}, nil}
	if _, err := k.pins.swapRoom(id, roomPin{}, pin); err != nil {
		return err
	}
	return k.pinCreatedSubject(e)
}
