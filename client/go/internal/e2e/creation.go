package e2e

import (
	"context"
	"fmt"

	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// creation is the verified first event of a room's roster.
type creation struct {
	*v1.RosterEvent
	hash hash
	// certificates belong to the room or else to its creator, and are not verified.
	certificates *v1.GetCertificatesResponse
}

func (c *creation) creator() hash { return signed.HashOf(c.SubjectKeyFingerprint) }

// certifiedHash returns the hash that the certificates must be for: the creation's if they name it, or else the creator's.
func (c *creation) certifiedHash() hash {
	if paths := c.certificates.GetPaths(); len(paths) > 0 && len(paths[0].GetLinks()) > 0 {
		first := &v1.UserCertificate{}
		if signed.Peek(paths[0].Links[0].GetCertificate(), first) == nil && signed.HashOf(first.KeyFingerprint) == c.hash {
			return c.hash
		}
	}
	return c.creator()
}

func roomLie(subject, what string) error {
	return fault.New(fault.Corrupt, "%s: the room %s, so "+fault.PhraseNodeLies+"; nothing was sent", subject, what)
}

// fetchCreation verifies that a room was created under a subject. It takes one round trip.
func (k *Keys) fetchCreation(ctx context.Context, subject, id string) (*creation, error) {
	request := &v1.GetRoomCreationRequest{Room: names.ByID(id), Root: k.Root()}
	answer, err := v1.NewTrustServiceClient(k.conn).GetRoomCreation(ctx, request)
	entry := answer.GetCreation()
	if err != nil {
		return nil, err
	}

	e := &v1.RosterEvent{}
	if signed.Peek(entry.GetEvent(), e) != nil || e.Subject != subject || newRoster(k.cluster, id).apply(entry) != nil {
		return nil, roomLie(subject, "has no signed creation with this subject")
	}
	return &creation{e, signed.Sum(entry.Event.Payload), answer.GetCreator()}, nil
}

func (k *Keys) isPerson() bool { return k.identity.Device.Kind == v1.DeviceKind_DEVICE_KIND_PERSON }

// CheckCreator checks a room's creator against the root. A service or an agent needs a creator who is entitled to the
// subject, and a person's device only a certified one. A subject that the trust file or a person's device pins is left
// to that pin. Refusals are not remembered, so a new certificate takes effect at once.
func (k *Keys) CheckCreator(ctx context.Context, subject string, room *v1.Room) error {
	id := string(room.GetRoomId())
	accepted := &k.state(id).creation
	isOpen := accepted.Load() == nil && k.root != nil && !k.trust.pinsSubject(subject)
	if isOpen && (!k.isPerson() || !k.pinsRoom(subject, id)) {
		found, err := k.fetchCreation(ctx, subject, id)
		if err != nil {
			return err
		}
		if err := k.checkCreation(ctx, found); err != nil {
			return err
		}
		accepted.CompareAndSwap(nil, found)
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

func (k *Keys) checkCreation(ctx context.Context, created *creation) error {
	subject := created.Subject
	creator := created.creator()
	c, err := k.verifyCertificate(ctx, created.certifiedHash(), created.certificates)
	if err != nil {
		return err
	}

	// A thief could have signed the creation after the end, unless the room has a certificate of its own.
	ended := k.ended()
	isCertified := c.User == created.ActorUser
	hasOwnCertificate := isCertified && created.certifiedHash() == created.hash
	hasEndedSigner := !hasOwnCertificate && ended[signed.IDOfDevice(creator, created.ActorDevice)].EndsAccess() ||
		!isCertified && ended[signed.IDOf(creator)].EndsAccess()
	isChosen := creator == k.ownKey() || k.trust.namesCreator(subject, creator)
	switch {
	case !hasEndedSigner && (isChosen || isCertified && (k.isPerson() || c.MayCreate(subject))):
		return nil
	case !k.isPerson():
		return k.refuseUnentitled(c, created, isCertified && !hasEndedSigner)
	}

	problem := subject + ": the key that created the room is not certified for " + created.ActorUser +
		", so a node may have invented the room"
	remedy := "if it is genuine, an admin of the cluster runs `unibusctl trust init`, or `unibusctl trust room " +
		subject + "` if " + created.ActorUser + " is revoked or has a new key"
	if k.refusesUncertified {
		return k.refuse(c, problem, remedy)
	}
	fault.Warn("USER_UNCERTIFIED", "a room's creator is not certified, so a node may have invented the room",
		"room", subject, "remedy", remedy+"; to refuse such rooms, run `unibusctl trust root --certified-only`")
	return nil
}

func (k *Keys) refuseUnentitled(c certificate, created *creation, isCertified bool) error {
	subject := created.Subject
	const ask = "if the room is genuine, an admin of the cluster must run "
	certify := ask + "`unibusctl trust room " + subject + "`, or entitle the current key of " + created.ActorUser + " with "
	grant := fmt.Sprintf("`unibusctl grant add %s create %s`; otherwise", created.ActorUser, subject)
	var remedy string
	switch isForAnswers := signed.IsForAnswers(subject); {
	case isCertified && isForAnswers:
		remedy = "only the agent and the user may create their room for answers, so"
	case isCertified:
		remedy = certify + grant
	case isForAnswers:
		remedy = ask + "`unibusctl trust init`; otherwise"
	default:
		remedy = certify + "`unibusctl trust init`, and then " + grant
	}
	const problem = "%s: this program does not use the room, because its creator %s is not certified for that subject"
	remedy += " the room's admin must run `unibusctl room remove " + subject + "`, or an admin of the cluster " +
		"`unibusctl user revoke " + created.ActorUser + "` and then that removal with --force"
	return k.refuse(c, fmt.Sprintf(problem, subject, created.ActorUser), remedy)
}

// NoteCreation pins a room that this device has created, so that no node can show another one in its place.
func (k *Keys) NoteCreation(e *v1.RosterEvent, document *v1.Signed, history uint64) error {
	id := string(e.RoomId)
	c := &creation{RosterEvent: e, hash: signed.Sum(document.Payload)}
	k.state(id).creation.Store(c)
	if !e.Policy.Encrypt && !e.Policy.Sign {
		return nil
	}

	// Another program of this device may have read the room already, and then its pin stays.
	pin := roomPin{e.Subject, c.hash, trail{}.learn(c.hash, 0, history), lineage{e.CreatedMs, []hash{c.creator()}}, nil}
	if _, err := k.pins.swapRoom(id, roomPin{}, pin); err != nil {
		return err
	}
	return k.pinCreatedSubject(e)
}

// AwaitsSpareAdmin returns the hash of a room's creation if its creator has meant to add the spare admin, or else nil.
func (k *Keys) AwaitsSpareAdmin(ctx context.Context, subject, id string) ([]byte, error) {
	c := k.state(id).creation.Load()
	if c == nil {
		var err error
		if c, err = k.fetchCreation(ctx, subject, id); err != nil {
			return nil, err
		}
	}
	if !c.GetSpareAdmin() || c.creator() != k.ownKey() {
		return nil, nil
	}
	return c.hash[:], nil
}
