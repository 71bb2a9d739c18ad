package e2e

// These tests cover what a real node cannot be made to show: invalid rosters, senders who break the protocol, and
// clocks that are off.

import (
	"context"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/curve25519"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"unibus/internal/credentials"
	"unibus/internal/fault"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	roomID  = "0123456789abcdef"
	subject = "team.chat"
)

var cluster = signed.Cluster("a cluster's id..")

// world is a node with one room, which stores whatever it is given.
type world struct {
	grpc.ClientConnInterface
	*testing.T
	authority *ecdsa.PrivateKey
	users     map[string]*Keys
	policy    *v1.RoomPolicy
	entries   []*v1.RosterEntry
	access    []*v1.AccessRecord
	handedIn  *v1.HandInRequest
	epoch     uint64
	history   uint64
	notices   []*v1.RestoreNotice
	keyrings  map[hash]*v1.StoredKeyring
	naming    *v1.GetNamingKeyResponse

	alice, bob, eve *Keys
}

// newWorld has a room of alice, who is the root, and the member bob. Roster events are ten sequences apart.
func newWorld(t *testing.T, policy *v1.RoomPolicy, changes ...func(creation *v1.RosterEvent)) *world {
	w := &world{T: t, users: map[string]*Keys{}, policy: policy, keyrings: map[hash]*v1.StoredKeyring{}}
	w.naming = &v1.GetNamingKeyResponse{}
	w.authority = must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	w.alice = w.user("alice")
	w.bob = w.user("bob")
	w.eve = w.user("eve")
	w.seal(w.alice, stated(w.alice, true, false), &v1.AccessChange{Change: &v1.AccessChange_Root{Root: &v1.AccessRoot{User: "alice"}}})

	creation := about(v1.RosterOp_ROSTER_OP_CREATE, w.alice, adminRole)
	creation.Subject = subject
	creation.Policy = policy
	creation.Keyrings = new(true)
	for _, change := range changes {
		change(creation)
	}
	w.add(w.alice, creation)
	w.add(w.alice, about(v1.RosterOp_ROSTER_OP_ADD, w.bob, memberRole))
	return w
}

func stored() *v1.RoomPolicy { return &v1.RoomPolicy{Encrypt: true, Persist: true} }

func newKey() ed25519.PrivateKey { return ed25519.NewKeyFromSeed(signed.Random(32)) }

func (w *world) user(name string) *Keys {
	identity := &signed.Identity{UserSigner: newKey(), Signer: newKey(), CurveSecret: signed.Random(32)}
	identity.UserKey = signed.Public(identity.UserSigner)
	fingerprint := signed.Sum(identity.UserKey)
	curveKey := must(curve25519.X25519(identity.CurveSecret, curve25519.Basepoint))
	identity.Device = &v1.DeviceBundle{
		User:               name,
		UserKeyFingerprint: fingerprint[:],
		DeviceId:           signed.ShortID(signed.Public(identity.Signer), curveKey),
		Ed25519Key:         signed.Public(identity.Signer),
		Curve25519Key:      curveKey,
		Kind:               v1.DeviceKind_DEVICE_KIND_SERVICE,
	}
	authorities := []*x509.Certificate{{PublicKey: &w.authority.PublicKey}}
	keys := must(New(w, cluster, &credentials.Credentials{Identity: identity, Authorities: authorities}, &Trust{}))
	if w.users[name] == nil {
		w.users[name] = keys
	}
	return keys
}

func about(op v1.RosterOp, user *Keys, role v1.RoomRole) *v1.RosterEvent {
	d := user.identity.Device
	return &v1.RosterEvent{Op: op, SubjectUser: d.User, SubjectKeyFingerprint: d.UserKeyFingerprint, Role: role}
}

func (w *world) head() []byte {
	if len(w.entries) == 0 {
		return nil
	}
	head := signed.Sum(w.entries[len(w.entries)-1].Event.Payload)
	return head[:]
}

// add appends an event. The fields that it already has take precedence over the correct ones.
func (w *world) add(actor *Keys, given *v1.RosterEvent, cosigners ...ed25519.PrivateKey) {
	e := &v1.RosterEvent{
		RoomId:       []byte(roomID),
		Height:       uint64(len(w.entries)),
		PreviousHash: w.head(),
		ActorUser:    actor.identity.Device.User,
		ActorDevice:  actor.identity.Device.DeviceId,
		CreatedMs:    nowMs(),
	}
	proto.Merge(e, given)
	if e.Op == v1.RosterOp_ROSTER_OP_REMOVE || e.Op == v1.RosterOp_ROSTER_OP_POLICY {
		w.epoch++
	}
	event := cluster.Sign(e, append(cosigners, actor.identity.Signer)...)
	entry := &v1.RosterEntry{Event: event, Actor: actor.proof, Sequence: uint64(10 * len(w.entries))}
	w.entries = append(w.entries, entry)
}

func (w *world) Invoke(_ context.Context, _ string, request, answer any, _ ...grpc.CallOption) error {
	switch answer := answer.(type) {
	case *v1.GetRoomResponse:
		answer.Room = &v1.Room{RoomId: []byte(roomID), Policy: w.policy}
	case *v1.ReadAccessResponse:
		head := w.accessHead()
		answer.Records = w.access[min(request.(*v1.ReadAccessRequest).FromHeight-1, head.Height):]
		answer.Height = head.Height
		answer.Hash = head.Hash
		answer.History = w.history
		answer.Root = &v1.ClusterRoot{Fingerprint: w.alice.identity.Device.UserKeyFingerprint}
	case *v1.GetRoomCreationResponse:
		answer.Creation = w.entries[0]
		answer.Creator = &v1.GetCertificatesResponse{Root: &v1.ClusterRoot{Access: w.accessHead()}}
	case *v1.HandInResponse:
		answer.History = w.history
		answer.AccessHeight = w.accessHead().Height
		w.handedIn = request.(*v1.HandInRequest)
	case *v1.ReadRosterResponse:
		answer.Entries = w.entries[min(int(request.(*v1.ReadRosterRequest).FromHeight), len(w.entries)):]
		answer.IsComplete = true
		answer.Keyrings = true
		answer.History = w.history
		answer.Access = w.accessHead()
	case *v1.GetAudienceResponse:
		answer.RosterHash = w.head()
		answer.Epoch = w.epoch
		for name, keys := range w.users {
			devices := &v1.GetDeviceListResponse{UserKey: keys.identity.UserKey}
			answer.Members = append(answer.Members, &v1.AudienceMember{User: &v1.User{Handle: name}, Devices: devices})
		}
	case *v1.PutKeyringResponse:
		put := request.(*v1.PutKeyringRequest)
		ring := &v1.StoredKeyring{Keyring: put.Keyring, Actor: put.Actor}
		for _, wrap := range put.Wraps {
			ring.Wraps = append(ring.Wraps, wrap.Ciphertext)
		}
		w.keyrings[signed.Sum(put.Keyring.Payload)] = ring
		if content := (&v1.Keyring{}); signed.Peek(put.Keyring, content) == nil && content.Terms.IsForNames {
			w.naming.Keyring = ring
		}
	case *v1.GetNamingKeyResponse:
		proto.Merge(answer, w.naming)
	case *v1.GetKeyringResponse:
		answer.Keyring = w.keyrings[signed.HashOf(request.(*v1.GetKeyringRequest).KeyringId)]
	case *v1.ListRestoresResponse:
		answer.Notices = slices.Clone(w.notices)
	}
	return nil
}

func (w *world) writer(keys *Keys) *Writer { return must(keys.NewWriter(w.Context(), roomID)) }

func (w *world) namer(keys *Keys) *Namer { return must(keys.Namer(w.Context(), roomID)) }

// seal returns a message as a node shows it. The sequence 0 stands for an ephemeral message.
func seal(writer *Writer, sequence uint64, text string) Entry {
	return shown(writer, sequence, must(writer.Seal([]Envelope{{Body: []byte(text)}}, nil)).Body)
}

func shown(writer *Writer, sequence uint64, body []byte) Entry {
	device := writer.keys.identity.Device
	message := &v1.StoredMessage{User: device.User, DeviceId: device.DeviceId, Body: body}
	return Entry{Room: roomID, Subject: subject, Sequence: sequence, IsEphemeral: sequence == 0, Message: message}
}

func (w *world) reads(reader *Reader, e Entry, expected string) {
	w.Helper()
	opened := must(reader.Open(w.Context(), e))
	found := string(opened.Body)
	if opened.Unreadable != nil {
		found += opened.Unreadable.Refusal
	}
	for _, header := range opened.Headers {
		found += " " + header.Name
	}
	if found != expected {
		w.Errorf("found %q, expected %q", found, expected)
	}
}

func (w *world) rosterError() error {
	_, err := w.alice.refresh(w.Context(), roomID, nil)
	return err
}

func TestInvalidRosterEventsAreRefused(t *testing.T) {
	const add, remove = v1.RosterOp_ROSTER_OP_ADD, v1.RosterOp_ROSTER_OP_REMOVE
	addEve := func(w *world, actor *Keys, change *v1.RosterEvent) {
		e := about(add, w.eve, memberRole)
		proto.Merge(e, change)
		w.add(actor, e)
	}
	for name, lie := range map[string]func(*world){
		"by a member":     func(w *world) { addEve(w, w.bob, nil) },
		"by a stranger":   func(w *world) { addEve(w, w.eve, nil) },
		"by another key":  func(w *world) { addEve(w, w.user("alice"), nil) },
		"in alice's name": func(w *world) { addEve(w, w.eve, &v1.RosterEvent{ActorUser: "alice"}) },
		"of another room": func(w *world) { addEve(w, w.alice, &v1.RosterEvent{RoomId: signed.Random(16)}) },
		"at height 7":     func(w *world) { addEve(w, w.alice, &v1.RosterEvent{Height: 7}) },
		"another chain":   func(w *world) { addEve(w, w.alice, &v1.RosterEvent{PreviousHash: signed.Random(32)}) },
		"with a policy":   func(w *world) { addEve(w, w.alice, &v1.RosterEvent{Policy: &v1.RoomPolicy{}}) },
		"a member again":  func(w *world) { w.add(w.alice, about(add, w.user("bob"), memberRole)) },
		"the last admin":  func(w *world) { w.add(w.alice, about(remove, w.alice, noRole)) },
		"leaving for bob": func(w *world) { w.add(w.alice, about(v1.RosterOp_ROSTER_OP_LEAVE, w.bob, noRole)) },
		"a new creation":  func(w *world) { w.add(w.alice, about(v1.RosterOp_ROSTER_OP_CREATE, w.eve, adminRole)) },
		"altered":         func(w *world) { w.entries[1].Event.Signatures[0].Signature[40] ^= 1 },
		"no creation":     func(w *world) { w.entries = nil },
		"out of place": func(w *world) {
			addEve(w, w.alice, nil)
			w.entries[2].Sequence = w.entries[1].Sequence
		},
		"a second one with the creation": func(w *world) {
			addEve(w, w.alice, nil)
			w.entries[1].Sequence = 0
			w.entries[2].Sequence = 0
		},
		"decryption": func(w *world) {
			w.add(w.alice, &v1.RosterEvent{Op: v1.RosterOp_ROSTER_OP_POLICY, Policy: &v1.RoomPolicy{Persist: true}})
		},
		"after the removal": func(w *world) {
			w.add(w.alice, &v1.RosterEvent{Op: v1.RosterOp_ROSTER_OP_CLOSE})
			addEve(w, w.alice, nil)
		},
	} {
		w := newWorld(t, stored())
		lie(w)
		if err := w.rosterError(); !errors.Is(err, fault.Corrupt) {
			t.Errorf("%s: found %v, expected CORRUPT", name, err)
		}
	}
}

func TestOnlyAValidInvitationAddsItsUser(t *testing.T) {
	for _, flaw := range []string{"", "inviter", "key", "role", "expiry", "reuse"} {
		w := newWorld(t, stored())
		key := newKey()
		inviter := w.alice
		if flaw == "inviter" {
			inviter = w.bob
		}
		invitation := cluster.Sign(&v1.RoomInvitation{
			RoomId:        []byte(roomID),
			User:          "eve",
			Role:          memberRole,
			InvitationKey: signed.Public(key),
			ExpiresMs:     nowMs() + skewMs,
			ActorUser:     inviter.identity.Device.User,
			RosterHeight:  1,
			RosterHash:    w.head(),
		}, inviter.identity.Signer)
		e := about(v1.RosterOp_ROSTER_OP_ADD, w.eve, memberRole)
		e.Invitation = &v1.RoomInvitationProof{
			Invitation: invitation,
			UserKey:    inviter.proof.UserKey,
			Bundle:     inviter.proof.Bundle,
		}

		switch flaw {
		case "key":
			key = newKey()
		case "role":
			e.Role = adminRole
		case "expiry":
			e.CreatedMs = nowMs() + 2*skewMs
		case "reuse":
			w.add(w.eve, e, key)
			w.add(w.alice, about(v1.RosterOp_ROSTER_OP_REMOVE, w.eve, noRole))
		}
		w.add(w.eve, e, key)
		if err := w.rosterError(); (err == nil) != (flaw == "") {
			t.Errorf("flaw %q: found %v", flaw, err)
		}
	}
}

func TestOnlyMembersAndInvitedGuestsPublish(t *testing.T) {
	w := newWorld(t, stored())
	reader := w.alice.NewReader()
	impostor := w.user("bob")
	w.reads(reader, seal(w.writer(w.eve), 11, "stranger"), "GHOST_SENDER")
	w.reads(reader, seal(w.writer(impostor), 12, "impostor"), "GHOST_SENDER")
	w.add(w.alice, about(v1.RosterOp_ROSTER_OP_ROLE, w.bob, v1.RoomRole_ROOM_ROLE_READER))
	w.reads(reader, seal(w.writer(w.bob), 21, "reader"), "GHOST_SENDER")

	w.add(w.alice, &v1.RosterEvent{Op: v1.RosterOp_ROSTER_OP_POLICY, Policy: stored(), Guests: new(true)})
	w.reads(reader, seal(w.writer(w.eve), 31, "guest"), "guest "+UnverifiedHeader)
	w.reads(reader, seal(w.writer(impostor), 32, "impostor"), "GHOST_SENDER")
}

func TestForksAndRollbacksAreDetected(t *testing.T) {
	w := newWorld(t, stored())
	reader := w.alice.NewReader()
	writer := w.writer(w.bob)
	first := seal(writer, 11, "first")
	seal(writer, 12, "hidden")
	writer.NoteStored(Slot{index: 1}, 12)
	w.reads(reader, first, "first")
	w.reads(reader, seal(w.writer(w.alice), 12, "in its place"), "in its place")
	w.reads(reader, seal(writer, 13, "third"), "FORKED")

	w.add(w.alice, about(v1.RosterOp_ROSTER_OP_ADD, w.eve, memberRole))
	w.reads(reader, seal(w.writer(w.bob), 14, "before the event that it knows"), "FORKED")

	// Two messages with one index need a copy of the sender's session. The reader's memory stands in for the other one.
	for _, s := range reader.sessions {
		s.seen.byIndex[0] = seenIndex{sightings: []sighting{{place: 11}}}
	}
	w.reads(reader, first, "ROLLBACK")
}

func TestEphemeralMessagesAreFreshAndShownOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, &v1.RoomPolicy{Encrypt: true})
		reader := w.alice.NewReader()
		writer := w.writer(w.bob)
		message := seal(writer, 0, "now")
		w.reads(reader, message, "now")
		w.reads(reader, message, "REPLAY")

		held := seal(writer, 0, "held back")
		time.Sleep(6 * time.Minute)
		w.reads(reader, held, "STALE")

		w.add(w.alice, about(v1.RosterOp_ROSTER_OP_REMOVE, w.bob, noRole))
		must(0, reader.Note(t.Context(), roomID, 20, w.entries[2]))
		w.reads(reader, seal(writer, 0, "after the removal"), "STALE")
	})
}

func TestAWriterGivesUpItsKeyringOnceItsDeviceSeesARemoval(t *testing.T) {
	w := newWorld(t, stored())
	writer := w.writer(w.alice)
	w.add(w.alice, about(v1.RosterOp_ROSTER_OP_REMOVE, w.bob, noRole))
	removal := w.entries[2]
	w.entries = w.entries[:2]

	wasCurrent := writer.IsCurrent()
	must(0, w.alice.NoteChange(t.Context(), roomID, removal))
	if !wasCurrent || writer.IsCurrent() {
		t.Errorf("found current %v before and %v after a removal that the node hides", wasCurrent, writer.IsCurrent())
	}
}

func (w *world) notice(key *ecdsa.PrivateKey, fromMs, untilMs uint64) []*v1.RestoreNotice {
	covered := append([]byte("unibus/restore-notice/v1\x00"), cluster...)
	for _, number := range []uint64{w.history, fromMs, untilMs} {
		covered = binary.BigEndian.AppendUint64(covered, number)
	}
	digest := signed.Sum(covered)
	signatures := [][]byte{must(ecdsa.SignASN1(rand.Reader, key, digest[:]))}
	return []*v1.RestoreNotice{{History: w.history, LostFromMs: fromMs, LostUntilMs: untilMs, Signatures: signatures}}
}

func TestOnlyASignedNoticeExcusesALostRemoval(t *testing.T) {
	w := newWorld(t, stored())
	w.add(w.alice, about(v1.RosterOp_ROSTER_OP_REMOVE, w.bob, noRole))
	w.writer(w.alice)
	w.entries = w.entries[:2]
	w.epoch = 0
	w.history = nowMs()

	for name, notices := range map[string][]*v1.RestoreNotice{
		"none":              nil,
		"of another key":    w.notice(must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)), 0, nowMs()),
		"of another period": w.notice(w.authority, 0, nowMs()-2*skewMs),
	} {
		w.notices = notices
		if err := w.rosterError(); !errors.Is(err, fault.Corrupt) {
			t.Errorf("notice %s: found %v, expected CORRUPT", name, err)
		}
	}

	// The restore brings bob back, but alice has seen his membership end.
	w.notices = w.notice(w.authority, 0, nowMs())
	message := seal(w.writer(w.alice), 11, "after the restore")
	w.reads(w.alice.NewReader(), message, "after the restore")
	w.reads(w.bob.NewReader(), message, "KEY_PENDING")
}
