package unibus

// These tests alter the answers of a real node, as chaos/sim/src/scenarios/{keyring_lies,signature_lies}.rs do for the
// Rust SDK.

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"encoding/hex"
	"encoding/json"
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"unibus/internal/credentials"
	"unibus/internal/e2e"
	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// liar alters the answers to unary calls, and records the keyrings that the client sends.
type liar struct {
	mu   sync.Mutex
	lies []func(any)
	puts []*v1.PutKeyringRequest
	// replayed takes the place of each answer of its type, and of a refusal.
	replayed proto.Message
}

func (l *liar) replay(answer proto.Message) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.replayed = answer
}

func tell[T any](l *liar, lie func(T)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lies = append(l.lies, func(answer any) {
		if answer, isMeant := answer.(T); isMeant {
			lie(answer)
		}
	})
}

// beHonest ends all lies, and returns the keyrings that were sent meanwhile.
func (l *liar) beHonest() []*v1.PutKeyringRequest {
	l.mu.Lock()
	defer l.mu.Unlock()
	puts := l.puts
	l.lies = nil
	l.puts = nil
	l.replayed = nil
	return puts
}

func (l *liar) option() ConnectOption {
	intercept := func(
		ctx context.Context, method string, request, answer any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
		options ...grpc.CallOption,
	) error {
		err := invoke(ctx, method, request, answer, conn, options...)
		l.mu.Lock()
		defer l.mu.Unlock()
		if put, isPut := request.(*v1.PutKeyringRequest); isPut {
			l.puts = append(l.puts, put)
		}
		if message := answer.(proto.Message); proto.MessageName(message) == proto.MessageName(l.replayed) {
			proto.Reset(message)
			proto.Merge(message, l.replayed)
			err = nil
		}
		for _, lie := range l.lies {
			if err == nil {
				lie(answer)
			}
		}
		return err
	}
	return func(o *connectOptions) { o.dial = append(o.dial, grpc.WithUnaryInterceptor(intercept)) }
}

var cast = sync.OnceValue(func() [3]user {
	return [3]user{newCreator("alice"), newCreator("bob"), newCreator("eve")}
})

// scene has alice, to whom the node lies, and bob, a member of her room. Eve helps the node, and is entitled
// to create rooms like the others.
type scene struct {
	*testing.T
	liar
	ctx             context.Context
	alice, bob, eve user
	// room is alice's room on a connection without lies.
	room *Room
}

func newScene(t *testing.T, options ...RoomOption) *scene {
	users := cast()
	s := &scene{T: t, ctx: limited(t), alice: users[0], bob: users[1], eve: users[2]}
	s.room = s.create(unique("team.r"), options...)
	return s
}

func (s *scene) create(subject string, options ...RoomOption) *Room {
	room := ok(s.alice.connect(s.T).EnsureRoom(s.ctx, subject, options...))
	done(room.AddMember(s.ctx, s.bob.name, RoleMember))
	return room
}

// diskless starts a program of alice that has seen nothing.
func (s *scene) diskless() *Bus { return s.alice.connect(s.T, s.option()) }

// pinned returns ways to start programs of alice that know the room as it is now: by a disk, by a trust file, and
// by the key store of unibusctl.
func (s *scene) pinned() []func() *Bus {
	with := func(variable, value string) func() *Bus {
		return func() *Bus {
			s.Setenv("UNIBUS_CREDENTIALS", s.alice.bundle)
			s.Setenv(variable, value)
			defer s.Setenv(variable, "")
			return connect(s.T, s.option())
		}
	}
	withDisk := with("UNIBUS_KEY_STORE", s.TempDir())
	ok(s.attempt(withDisk()))
	keyStore := s.withKeyStore()
	defer s.Setenv("UNIBUS_KEY_STORE", "")
	s.alice.ctl("pub", s.room.Subject(), "pinned")
	return []func() *Bus{withDisk, with("UNIBUS_TRUST", s.trustFile(0)), with("UNIBUS_KEY_STORE", keyStore)}
}

// trustFile pins the scene's room and bob's devices as they are now, and dates the room later by some time.
func (s *scene) trustFile(later time.Duration) string {
	events, hashes := s.roster(s.room)
	anchor := len(events) - 1
	for events[anchor].Op == v1.RosterOp_ROSTER_OP_ADD {
		anchor--
	}
	room := map[string]any{
		"subject":    s.room.Subject(),
		"id":         hex.EncodeToString([]byte(s.room.id)),
		"creation":   hashes[0],
		"anchor":     hashes[anchor],
		"signed":     s.room.protection == e2e.Signed,
		"created_ms": events[0].CreatedMs + uint64(later.Milliseconds()),
		"admins":     []signed.Hash{signed.HashOf(events[0].SubjectKeyFingerprint)},
	}

	devices := s.devicesOf(s.bob)
	list := &v1.DeviceList{}
	done(signed.Peek(devices.DeviceList, list))
	bob := map[string]any{
		"fingerprint":  signed.Sum(devices.UserKey),
		"list_version": list.Version,
		"list_hash":    signed.Sum(devices.DeviceList.Payload),
	}
	file := map[string]any{"format": "unibus.trust.v1", "rooms": []any{room}, "users": map[string]any{s.bob.name: bob}}
	return string(ok(json.Marshal(file)))
}

// roster returns the events of a room with their hashes.
func (s *scene) roster(room *Room) (events []*v1.RosterEvent, hashes []signed.Hash) {
	request := &v1.ReadRosterRequest{Room: names.ByID(room.id)}
	for _, entry := range ok(v1.NewRoomServiceClient(room.bus.conn).ReadRoster(s.ctx, request)).Entries {
		e := &v1.RosterEvent{}
		done(signed.Peek(entry.Event, e))
		events = append(events, e)
		hashes = append(hashes, signed.Sum(entry.Event.Payload))
	}
	return events, hashes
}

// attempt publishes under the current lies, and ends them.
func (s *scene) attempt(program *Bus) ([]*v1.PutKeyringRequest, error) {
	room, err := program.Room(s.ctx, s.room.Subject())
	if err == nil {
		_, err = room.Publish(s.ctx, []byte("for members alone"))
	}
	return s.beHonest(), err
}

func (s *scene) refuses(program *Bus, says string) {
	s.Helper()
	puts, err := s.attempt(program)
	fails(s.T, err, ErrCorrupt, says)
	same(s.T, "keyrings sent", len(puts), 0)
}

// said publishes with a new program, and returns the message as the node shows it.
func (s *scene) said(by user, to *Room, text string) e2e.Entry {
	sequence := ok(ok(by.connect(s.T).Room(s.ctx, to.Subject())).Publish(s.ctx, []byte(text))).Sequence
	stored := ok(to.bus.fetchRange(s.ctx, to.id, sequence, 1))[0].GetMessage()
	return e2e.Entry{Room: to.id, Subject: to.Subject(), Sequence: sequence, Message: stored}
}

func (s *scene) reads(reader *e2e.Reader, e e2e.Entry, expected string) {
	s.Helper()
	opened := ok(reader.Open(s.ctx, e))
	s.beHonest()
	found := string(opened.Body)
	if opened.Unreadable != nil {
		found += opened.Unreadable.Refusal
	}
	same(s.T, "message", found, expected)
}

func altered(e e2e.Entry, change func(*e2e.Entry)) e2e.Entry {
	e.Message = proto.CloneOf(e.Message)
	change(&e)
	return e
}

func sealOf(e e2e.Entry) *v1.SealedBody {
	sealed := &v1.SealedBody{}
	done(proto.Unmarshal(e.Message.Body, sealed))
	return sealed
}

func resealed(e e2e.Entry, change func(*v1.SealedBody)) e2e.Entry {
	sealed := sealOf(e)
	change(sealed)
	return altered(e, func(e *e2e.Entry) { e.Message.Body = signed.Encode(sealed) })
}

func (s *scene) keyringOf(e e2e.Entry) *v1.StoredKeyring {
	return s.keyringByID(e.Room, sealOf(e).KeyringId)
}

func (s *scene) keyringByID(room string, id []byte) *v1.StoredKeyring {
	request := &v1.GetKeyringRequest{Room: names.ByID(room), KeyringId: id}
	return ok(v1.NewKeyringServiceClient(s.room.bus.conn).GetKeyring(s.ctx, request)).Keyring
}

func (s *scene) devicesOf(u user) *v1.GetDeviceListResponse {
	return ok(v1.NewDeviceServiceClient(s.room.bus.conn).GetDeviceList(s.ctx, &v1.GetDeviceListRequest{User: u.name}))
}

func (s *scene) showBob(lie func(*v1.AudienceMember)) {
	tell(&s.liar, func(answer *v1.GetAudienceResponse) {
		for _, member := range answer.Members {
			if member.User.Handle == s.bob.name {
				lie(member)
			}
		}
	})
}

// changeRoster makes every writer derive a new keyring.
func (s *scene) changeRoster() {
	done(s.room.AddMember(s.ctx, s.eve.name, RoleReader))
	done(s.room.RemoveMember(s.ctx, s.eve.name))
}

// inventedRoster returns a roster that eve has signed for the id and the subject of the scene's room.
func (s *scene) inventedRoster() []*v1.RosterEntry {
	return []*v1.RosterEntry{inventCreation(s.eve.connect(s.T), []byte(s.room.id), s.room.Subject(), s.room.info.Policy)}
}

func inventCreation(creator *Bus, id []byte, subject string, policy *v1.RoomPolicy) *v1.RosterEntry {
	event, actor, err := creator.keys.SignEvent(&v1.RosterEvent{
		RoomId:                id,
		Op:                    v1.RosterOp_ROSTER_OP_CREATE,
		Subject:               subject,
		SubjectUser:           creator.User(),
		SubjectKeyFingerprint: creator.identity.Device.UserKeyFingerprint,
		Role:                  v1.RoomRole_ROOM_ROLE_ADMIN,
		Policy:                policy,
	})
	done(err)
	return &v1.RosterEntry{Event: event, Actor: actor}
}

// showCreation answers each question about a creation with an entry.
func (s *scene) showCreation(entry func(genuine *v1.RosterEvent) *v1.RosterEntry) {
	tell(&s.liar, func(answer *v1.GetRoomCreationResponse) {
		genuine := &v1.RosterEvent{}
		done(signed.Peek(answer.Creation.Event, genuine))
		answer.Creation = entry(genuine)
	})
}

// disguise shows each room as an unsigned plaintext one that eve has created under a subject. Only a pin or a rule can
// contradict that.
func (s *scene) disguise(subject string) {
	eve := s.eve.connect(s.T)
	plaintext := &v1.RoomPolicy{Persist: true}
	tell(&s.liar, func(answer *v1.GetRoomResponse) { answer.Room.Policy = plaintext })
	s.showCreation(func(genuine *v1.RosterEvent) *v1.RosterEntry {
		return inventCreation(eve, genuine.RoomId, subject, plaintext)
	})
}

func isWrapped(puts []*v1.PutKeyringRequest, device []byte) bool {
	return slices.ContainsFunc(puts, func(put *v1.PutKeyringRequest) bool {
		return slices.ContainsFunc(put.Wraps, func(wrap *v1.Wrap) bool { return bytes.Equal(wrap.To.DeviceId, device) })
	})
}

// newBundle signs a device of a user with a user key and a Curve25519 key of the caller's choice.
func (s *scene) newBundle(name string, userKey ed25519.PrivateKey, curveKey []byte) (*v1.Signed, []byte) {
	key := ed25519.NewKeyFromSeed(signed.Random(32))
	fingerprint := signed.Sum(signed.Public(userKey))
	id := signed.ShortID(signed.Public(key), curveKey)
	return s.room.bus.conn.Cluster().Sign(&v1.DeviceBundle{
		User:               name,
		UserKeyFingerprint: fingerprint[:],
		DeviceId:           id,
		Ed25519Key:         signed.Public(key),
		Curve25519Key:      curveKey,
		Kind:               v1.DeviceKind_DEVICE_KIND_SERVICE,
	}, key, userKey), id
}

func (s *scene) listOf(userKey ed25519.PrivateKey, version uint64, bundles ...*v1.Signed) *v1.GetDeviceListResponse {
	list := &v1.DeviceList{User: s.bob.name, Version: version}
	for _, bundle := range bundles {
		hash := signed.Sum(bundle.Payload)
		list.BundleHashes = append(list.BundleHashes, hash[:])
	}
	document := s.room.bus.conn.Cluster().Sign(list, userKey)
	return &v1.GetDeviceListResponse{UserKey: signed.Public(userKey), DeviceList: document, Bundles: bundles}
}

func TestAPlantedKeyringIsNotUsed(t *testing.T) {
	s := newScene(t)
	done(s.room.AddMember(s.ctx, s.eve.name, RoleMember))
	message := s.said(s.eve, s.room, "from eve")
	planted := s.keyringOf(message)
	done(s.room.RemoveMember(s.ctx, s.eve.name))

	tell(&s.liar, func(answer *v1.GetAudienceResponse) { answer.KeyringId = sealOf(message).KeyringId })
	tell(&s.liar, func(answer *v1.GetKeyringResponse) { answer.Keyring = planted })
	puts := ok(s.attempt(s.diskless()))
	same(t, "own keyring", len(puts) == 1 && !proto.Equal(puts[0].Keyring, planted.Keyring), true)
	same(t, "wrapped for eve", isWrapped(puts, message.Message.DeviceId), false)
}

func TestARevokedDeviceGetsNoKey(t *testing.T) {
	s := newScene(t)
	first := s.devicesOf(s.bob).Bundles[0]
	s.bob.ctl("device", "add", "--out", filepath.Join(t.TempDir(), "laptop.identity"))
	withLaptop := s.devicesOf(s.bob)
	isNew := func(bundle *v1.Signed) bool { return !proto.Equal(bundle, first) }
	bundle := withLaptop.Bundles[slices.IndexFunc(withLaptop.Bundles, isNew)]
	laptop := &v1.DeviceBundle{}
	done(signed.Peek(bundle, laptop))
	message := s.said(s.alice, s.room, "to the laptop too")
	known := s.keyringOf(message).Keyring
	epoch := sealOf(message).Epoch
	s.bob.ctl("device", "revoke", hex.EncodeToString(laptop.DeviceId), "--yes")

	// The node hides the epoch that the revocation began. Its state machine is honest, so only the requests tell.
	tell(&s.liar, func(answer *v1.GetAudienceResponse) { answer.Epoch = epoch })
	tell(&s.liar, func(page *v1.ReadRosterResponse) {
		page.Bumps = slices.DeleteFunc(page.Bumps, func(bump *v1.EpochBump) bool { return bump.Epoch > epoch })
	})
	puts, _ := s.attempt(s.diskless())
	same(t, "new secret", len(puts) > 0 && !proto.Equal(puts[0].Keyring, known), true)
	same(t, "wrapped after a hidden bump", isWrapped(puts, laptop.DeviceId), false)

	s.showBob(func(bob *v1.AudienceMember) { bob.Devices.Bundles = append(bob.Devices.Bundles, bundle) })
	puts = ok(s.attempt(s.diskless()))
	same(t, "unlisted bundle ignored", len(puts) > 0 && !isWrapped(puts, laptop.DeviceId), true)

	for _, program := range s.pinned() {
		s.showBob(func(bob *v1.AudienceMember) { bob.Devices = withLaptop })
		s.refuses(program(), "was seen before")
	}
}

func TestLiesAboutReadersAreRefused(t *testing.T) {
	s := newScene(t)
	mallory := ed25519.NewKeyFromSeed(signed.Random(32))
	bundle, _ := s.newBundle(s.bob.name, mallory, signed.Random(32))
	for _, c := range []struct {
		lie  func(*v1.AudienceMember)
		says string
	}{
		{func(bob *v1.AudienceMember) { bob.Devices = s.listOf(mallory, 1, bundle) }, "different key"},
		{func(bob *v1.AudienceMember) {
			bob.Devices = &v1.GetDeviceListResponse{UserKey: signed.Public(mallory)}
		}, "different key"},
		{func(bob *v1.AudienceMember) { bob.Devices.Bundles = append(bob.Devices.Bundles, bundle) }, "a node lies"},
		{func(bob *v1.AudienceMember) { bob.Devices.Bundles[0].Payload = bundle.Payload }, "a node lies"},
		{func(bob *v1.AudienceMember) { bob.Devices.Bundles = nil }, "left out a device"},
		{func(bob *v1.AudienceMember) { bob.User = nil }, "left out the devices"},
	} {
		s.showBob(c.lie)
		s.refuses(s.diskless(), c.says)
	}
}

func TestAReplacedUserKeyGetsNothingUntilTheRoomSignsIt(t *testing.T) {
	s := newScene(t)
	s.bob = newUser("bob")
	done(s.room.AddMember(s.ctx, s.bob.name, RoleMember))
	programs := s.pinned()
	dir := t.TempDir()
	t.Setenv("UNIBUS_PROFILE", "dev")
	user{}.ctl("identity", "new", s.bob.name, "--out", dir)
	user{}.ctl("user", "rekey", s.bob.name, "--key", filepath.Join(dir, s.bob.name+".pub"), "--yes")
	t.Setenv("UNIBUS_PROFILE", "")
	newKey := signed.ShortID(s.devicesOf(s.bob).UserKey)

	puts := ok(s.attempt(programs[0]()))
	same(t, "others are served without bob", len(puts) == 1 && !isWrapped(puts, newKey), true)
	ofNobody := &v1.GetDeviceListResponse{UserKey: s.devicesOf(s.eve).UserKey}
	s.showBob(func(bob *v1.AudienceMember) { bob.Devices = ofNobody })
	s.refuses(programs[1](), "different key")

	done(s.room.RemoveMember(s.ctx, s.bob.name))
	t.Setenv("UNIBUS_CREDENTIALS", s.alice.bundle)
	done(ok(connect(t).Room(s.ctx, s.room.Subject())).AddMember(s.ctx, s.bob.name, RoleMember))
	same(t, "wrapped once signed", isWrapped(ok(s.attempt(programs[0]())), newKey), true)
	ok(s.attempt(programs[1]()))
	ok(s.attempt(programs[2]()))
}

func TestAKeyOfLowOrderGetsNoWrap(t *testing.T) {
	s := newScene(t)
	bob := s.bob.connect(t).identity
	weak, id := s.newBundle(s.bob.name, bob.UserSigner, make([]byte, 32))
	s.showBob(func(shown *v1.AudienceMember) {
		shown.Devices = s.listOf(bob.UserSigner, 99, append(shown.Devices.Bundles, weak)...)
	})
	puts := ok(s.attempt(s.diskless()))
	same(t, "wraps", isWrapped(puts, bob.Device.DeviceId) && !isWrapped(puts, id), true)
}

func TestLiesAboutWraps(t *testing.T) {
	s := newScene(t)
	earlier := s.keyringOf(s.said(s.bob, s.room, "earlier"))
	s.changeRoster()
	message := s.said(s.bob, s.room, "later")
	keys := s.diskless().keys
	garbage := [][]byte{bytes.Repeat([]byte{3}, 250)}

	tell(&s.liar, func(a *v1.GetKeyringResponse) {
		a.Keyring.Wraps = slices.Concat(garbage, earlier.Wraps, a.Keyring.Wraps)
	})
	s.reads(keys.NewReader(), message, "later")
	for _, wraps := range [][][]byte{nil, garbage, earlier.Wraps} {
		tell(&s.liar, func(answer *v1.GetKeyringResponse) { answer.Keyring.Wraps = wraps })
		s.reads(keys.NewReader(), message, "KEY_PENDING")
	}
	tell(&s.liar, func(answer *v1.GetKeyringResponse) { answer.Keyring = earlier })
	s.reads(keys.NewReader(), message, "BAD_CERT")
	letter := resealed(message, func(b *v1.SealedBody) { b.KeyringId = nil })
	s.reads(keys.NewReader(), letter, "KEY_PENDING")
	remedy := ok(keys.NewReader().Open(s.ctx, letter)).Unreadable.Remedy
	same(t, "the remedy in a room with keyrings", strings.HasPrefix(remedy, "the sender is older than 0.2"), true)
}

func TestLiesAboutTicketsAndMessages(t *testing.T) {
	s := newScene(t)
	elsewhere := s.create(unique("team.r"))
	donors := []e2e.Entry{s.said(s.bob, elsewhere, "x"), s.said(s.alice, s.room, "x"), s.said(s.bob, s.room, "x")}
	s.changeRoster()
	message := s.said(s.bob, s.room, "true")
	reader := s.diskless().keys.NewReader()

	for _, donor := range donors {
		s.reads(reader, donor, "x")
		withTicket := resealed(message, func(b *v1.SealedBody) { b.Ticket = sealOf(donor).Ticket })
		s.reads(reader, withTicket, "BAD_CERT")
		withBoth := resealed(withTicket, func(b *v1.SealedBody) { b.KeyringId = sealOf(donor).KeyringId })
		s.reads(reader, withBoth, "BAD_CERT")
	}
	s.reads(reader, message, "true")

	s.reads(reader, altered(message, func(e *e2e.Entry) { e.Sequence += 9 }), "REPLAY")
	s.reads(reader, altered(message, func(e *e2e.Entry) { e.Message.Body = []byte("plain") }), "NOT_ENCRYPTED")
	s.reads(reader, altered(message, func(e *e2e.Entry) { e.Message.User = s.alice.name }), "BAD_CERT")
	s.reads(reader, altered(message, func(e *e2e.Entry) { e.Sequence = donors[2].Sequence }), "BAD_CERT")
	s.reads(reader, altered(message, func(e *e2e.Entry) { e.Message.Headers = []*v1.Header{{Name: "a"}} }), "MISBOUND")
	s.reads(reader, altered(message, func(e *e2e.Entry) { e.IsEphemeral = true }), "MISBOUND")
	s.reads(reader, altered(message, func(e *e2e.Entry) { e.Subject = elsewhere.Subject() }), "MISBOUND")
	s.reads(reader, resealed(message, func(b *v1.SealedBody) { b.Attached = []byte("more") }), "MISBOUND")
	s.reads(reader, resealed(message, func(b *v1.SealedBody) { b.Ciphertext[10] ^= 1 }), "FORGED")
}

func TestLiesThatContradictPins(t *testing.T) {
	s := newScene(t)
	s.changeRoster()
	invented := s.inventedRoster()

	// Each lie is told twice, because it must not change the pins.
	for _, program := range slices.Repeat(s.pinned(), 2) {
		tell(&s.liar, func(page *v1.ReadRosterResponse) { page.Entries = invented })
		s.showCreation(func(*v1.RosterEvent) *v1.RosterEntry { return invented[0] })
		s.refuses(program(), "creation")
		tell(&s.liar, func(page *v1.ReadRosterResponse) { page.Entries = page.Entries[:len(page.Entries)-1] })
		tell(&s.liar, func(listed *v1.ListRestoresResponse) {
			listed.Notices = []*v1.RestoreNotice{{History: 1, LostUntilMs: 1 << 60, Signatures: [][]byte{{1}}}}
		})
		s.refuses(program(), "lacks a change")
		s.disguise(s.room.Subject())
		s.refuses(program(), "the encrypted room")
		ok(s.attempt(program()))
	}
}

func TestARecreatedRoomIsAcceptedAndTheEarlierOneRefused(t *testing.T) {
	s := newScene(t)
	earlier := s.room
	bob := s.bob.connect(t)
	ok(bob.Room(s.ctx, earlier.Subject()))
	request := &v1.GetRoomCreationRequest{Room: names.ByID(earlier.id)}
	creation := ok(v1.NewTrustServiceClient(bob.conn).GetRoomCreation(s.ctx, request))
	done(earlier.RemoveMember(s.ctx, s.bob.name))
	done(earlier.Remove(s.ctx))
	s.room = s.create(earlier.Subject())
	s.reads(bob.keys.NewReader(), s.said(s.alice, s.room, "later"), "later")

	for _, program := range s.pinned() {
		tell(&s.liar, func(answer *v1.GetRoomResponse) { answer.Room = proto.CloneOf(earlier.info) })
		s.replay(creation)
		tell(&s.liar, func(page *v1.ReadRosterResponse) { page.Entries = page.Entries[:min(len(page.Entries), 3)] })
		s.refuses(program(), "admin")
		ok(s.attempt(program()))
	}
}

func TestAnEncryptedRoomNeverSendsToItsPlaintextSuccessor(t *testing.T) {
	s := newScene(t)
	done(s.room.Remove(s.ctx))
	successor := ok(s.room.bus.EnsureRoom(s.ctx, s.room.Subject(), Plaintext()))
	err := errorOf(s.room.Publish(s.ctx, []byte("secret")))
	same(t, "refused", errors.Is(err, ErrRoomClosed) || errors.Is(err, ErrRoomNotFound), true)
	same(t, "stored", texts(t, successor), "")
}

func TestOnlyAnAdminOfAnEncryptedRoomMakesItsSubjectPlaintext(t *testing.T) {
	s := newScene(t)
	subject := s.room.Subject()
	bob := s.bob.connect(t)
	ok(bob.Room(s.ctx, subject))
	// Only a Go program uses the encrypted room with this key store.
	s.withKeyStore()
	alice := s.diskless()
	ok(s.attempt(alice))
	done(s.room.Remove(s.ctx))
	taken := ok(s.eve.connect(t).EnsureRoom(s.ctx, subject, Plaintext()))
	done(taken.AddMember(s.ctx, s.alice.name, RoleMember))
	done(taken.AddMember(s.ctx, s.bob.name, RoleMember))

	fails(t, errorOf(bob.Room(s.ctx, subject)), ErrCorrupt, "knew the subject as encrypted")
	s.refuses(alice, "unibusctl room accept-plaintext "+subject)
	s.alice.ctl("room", "accept-plaintext", subject, "--yes")
	ok(s.attempt(alice))

	done(taken.Remove(s.ctx))
	s.create(subject, Plaintext())
	ok(s.attempt(bob))
}

func TestANodeHidesNoMemberOfTheRoster(t *testing.T) {
	s := newScene(t)
	tell(&s.liar, func(page *v1.ListMembersResponse) { page.Members = page.Members[:1] })
	members := ok(ok(s.diskless().Room(s.ctx, s.room.Subject())).Members(s.ctx))
	expected := []Member{{s.alice.name, RoleAdmin}, {s.bob.name, RoleMember}, {rootUser, RoleAdmin}}
	same(t, "members", slices.Equal(members, expected), true)
}

func TestTheRulesOfATrustFileHold(t *testing.T) {
	s := newScene(t)
	t.Setenv("UNIBUS_CREDENTIALS", s.alice.bundle)
	const head = `{"format": "unibus.trust.v1", `
	t.Setenv("UNIBUS_TRUST", head+`"encrypted": [{"filter": "team.>", "creators": ["`+strings.Repeat("0", 64)+`"]}]}`)
	s.refuses(connect(t, s.option()), "does not allow")
	later := unique("team.r")
	fails(t, errorOf(connect(t).EnsureRoom(s.ctx, later)), ErrForbidden, "only other users")
	fails(t, errorOf(connect(t).Room(s.ctx, later)), ErrRoomNotFound, "")
	s.disguise(s.room.Subject())
	s.refuses(connect(t, s.option()), "requires encryption")

	t.Setenv("UNIBUS_TRUST", head+`"cluster": "`+strings.Repeat("0", 32)+`"}`)
	fails(t, errorOf(Connect(s.ctx)), ErrCorrupt, "is for cluster")
	t.Setenv("UNIBUS_TRUST", head+`"encrypt": []}`)
	fails(t, errorOf(Connect(s.ctx)), ErrInvalid, "trust file")
}

func TestATrustFileInTheVariablesAppliesToAProfile(t *testing.T) {
	s := newScene(t)
	t.Setenv("UNIBUS_PROFILE", "dev")
	t.Setenv("UNIBUS_TRUST", `{"format": "unibus.trust.v1", "cluster": "`+strings.Repeat("0", 32)+`"}`)
	fails(t, errorOf(Connect(s.ctx)), ErrCorrupt, "is for cluster")
}

func TestLiesAboutSignedMessages(t *testing.T) {
	s := newScene(t, Plaintext(), Signed())
	elsewhere := s.said(s.bob, s.create(unique("team.r"), Plaintext(), Signed()), "elsewhere")
	carol := newUser("carol")
	done(s.room.AddMember(s.ctx, carol.name, RoleReader))
	message := s.said(s.bob, s.room, "1.4.2")
	reader := s.diskless().keys.NewReader()
	s.reads(reader, message, "1.4.2")

	added := &v1.Header{Name: "urgent", Value: "yes"}
	for _, lie := range []func(*e2e.Entry){
		func(e *e2e.Entry) { e.Message.Headers = nil },
		func(e *e2e.Entry) { e.Message.Body = []byte("6.6.6") },
		func(e *e2e.Entry) { e.Message.Headers = slices.Insert(e.Message.Headers, 0, added) },
		func(e *e2e.Entry) { e.Message.Headers = append(e.Message.Headers, added) },
		func(e *e2e.Entry) { e.Message.User = s.alice.name },
		func(e *e2e.Entry) { e.Message = elsewhere.Message },
		func(e *e2e.Entry) { e.IsEphemeral = true },
	} {
		s.reads(reader, altered(message, lie), "FORGED")
	}
	s.reads(reader, altered(message, func(e *e2e.Entry) { e.Sequence = 99 }), "REPLAY")

	// A stranger, a reader, and another key under a member's name all sign validly.
	impostor := *s.eve.connect(t).identity
	impostor.Device = proto.CloneOf(impostor.Device)
	impostor.Device.User = s.bob.name
	for _, signer := range []*signed.Identity{s.eve.connect(t).identity, carol.connect(t).identity, &impostor} {
		keys := ok(e2e.New(nil, s.room.bus.conn.Cluster(), &credentials.Credentials{Identity: signer}, &e2e.Trust{}))
		s.reads(reader, altered(message, func(e *e2e.Entry) {
			e.Message.User = signer.Device.User
			e.Message.DeviceId = signer.Device.DeviceId
			e.Message.Headers = keys.NewSigner(e.Room).Sign(nil, e.Message.Body)
		}), "GHOST_SENDER")
	}
	s.reads(reader, message, "1.4.2")
}

func TestLiesAboutASignedRoom(t *testing.T) {
	s := newScene(t, Plaintext(), Signed())
	stripped := altered(s.said(s.bob, s.room, "1.4.2"), func(e *e2e.Entry) { e.Message.Headers = nil })
	plain := s.create(unique("team.r"), Plaintext())
	for _, program := range s.pinned() {
		s.disguise(s.room.Subject())
		redirected := altered(stripped, func(e *e2e.Entry) { e.Room = plain.id })
		fails(t, errorOf(program().keys.NewReader().Open(s.ctx, redirected)), ErrCorrupt, "the signed room")
		fails(t, errorOf(program().keys.NewReader().Open(s.ctx, stripped)), ErrCorrupt, "the signed room")
		s.beHonest()
	}

	tell(&s.liar, func(answer *v1.GetRoomResponse) { answer.Room.Policy.Sign = false })
	s.refuses(s.diskless(), "created signed")
	s.disguise(s.room.Subject())
	fails(t, errorOf(s.attempt(s.diskless())), ErrInvalid, "signature")
}
