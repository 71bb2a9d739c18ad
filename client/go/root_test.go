package unibus

import (
	"context"
	"encoding/hex"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

const rootUser = "recovery"

// isolatedScene has a cluster of its own, in which only the admin is entitled to create rooms. Its room belongs to
// the admin.
type isolatedScene struct {
	*scene
	admin *Bus
}

func newIsolatedScene(t *testing.T) *isolatedScene {
	home := t.TempDir()
	t.Setenv("HOME", home)
	t.Setenv("UNIBUS_KEY_STORE", "memory")
	t.Cleanup(ok(startNode(home)))
	s := &isolatedScene{&scene{T: t, ctx: limited(t)}, connect(t)}
	s.alice = newUser("alice")
	s.bob = newUser("bob")
	s.eve = newUser("eve")
	s.room = s.roomOf(s.admin, unique("team.r"))
	return s
}

func (b *Bus) root() []byte { return ok(b.keys.FindRoot(context.Background()))[:] }

// roomOf creates a room with alice as a second admin.
func (s *isolatedScene) roomOf(creator *Bus, subject string, options ...RoomOption) *Room {
	room := ok(creator.EnsureRoom(s.ctx, subject, options...))
	done(room.AddMember(s.ctx, s.alice.name, RoleAdmin))
	return room
}

func TestAServiceUsesOnlyTheRoomsOfEntitledCreators(t *testing.T) {
	s := newIsolatedScene(t)
	alice := s.diskless()
	eve := s.eve.connect(t)
	ok(s.attempt(alice))
	s.roomOf(eve, "billing.cards")
	s.roomOf(eve, "billing.plain", Plaintext())

	grant := "unibusctl grant add " + s.eve.name + " create billing."
	fails(t, errorOf(alice.EnsureRoom(s.ctx, "billing.cards")), ErrForbidden, grant+"cards")
	user{}.ctl("grant", "add", s.eve.name, "create", "billing.cards")
	ok(alice.EnsureRoom(s.ctx, "billing.cards"))
	fails(t, errorOf(alice.Room(s.ctx, "billing.plain")), ErrForbidden, grant+"plain")

	answers := "agent." + s.alice.name + ".to."
	ok(alice.Room(s.ctx, s.roomOf(eve, answers+s.eve.name).Subject()))
	fails(t, errorOf(alice.Room(s.ctx, s.roomOf(s.admin, answers+s.bob.name).Subject())), ErrForbidden, "only the agent")

	ok(s.admin.EnsureRoom(s.ctx, "metrics.cpu", Plaintext()))
	user{}.ctl("grant", "add", s.alice.name, "publish", "metrics.>")
	ok(ok(alice.Room(s.ctx, "metrics.cpu")).Publish(s.ctx, []byte("by a grant")))
}

func TestAListedRoomCoversNoOtherRoom(t *testing.T) {
	s := newIsolatedScene(t)
	eve := s.eve.connect(t)
	s.roomOf(eve, "cards", Plaintext())
	alice := s.diskless()
	fails(t, errorOf(alice.Room(s.ctx, "cards")), ErrForbidden, "trust room cards")

	user{}.ctl("trust", "room", "cards", "--yes")
	ok(ok(alice.Room(s.ctx, "cards")).Publish(s.ctx, []byte("accepted")))

	s.eve.ctl("room", "remove", "cards", "--yes")
	s.roomOf(s.eve.connect(t), "cards", Plaintext())
	fails(t, errorOf(s.diskless().Room(s.ctx, "cards")), ErrForbidden, "trust room cards")
}

func TestAStrangersRoomHoldsUpNoReaderOfAFilter(t *testing.T) {
	s := newIsolatedScene(t)
	ok(s.roomOf(s.eve.connect(t), "team.a").Publish(s.ctx, []byte("planted")))
	ok(s.room.Publish(s.ctx, []byte("genuine")))

	var bodies []string
	for m, err := range s.diskless().Messages(s.ctx, "team.>", Earliest(), UntilEnd()) {
		if body, err := ok(m, err).Body(); err != nil {
			fails(t, err, ErrForbidden, "grant add")
		} else {
			bodies = append(bodies, string(body))
		}
	}
	err := s.diskless().Consumer("team.>", "w").Run(s.ctx, func(_ context.Context, m *Message) error {
		bodies = append(bodies, string(ok(m.Body())))
		return nil
	}, UntilEmpty())
	fails(t, err, ErrForbidden, "grant add")
	same(t, "bodies", strings.Join(bodies, " "), "genuine genuine")
}

func TestLiesAboutCreatorsAndTheAccessLog(t *testing.T) {
	s := newIsolatedScene(t)
	tell(&s.liar, func(answer *v1.GetRoomResponse) { answer.Room.Policy.Encrypt = false })
	s.refuses(s.diskless(), "created encrypted")
	last := func(page *v1.ReadAccessResponse) *v1.AccessRecord { return page.Records[len(page.Records)-1] }
	tell(&s.liar, func(page *v1.ReadAccessResponse) { last(page).Seal.Head.Signatures = nil })
	s.refuses(s.diskless(), "not signed")
	tell(&s.liar, func(page *v1.ReadAccessResponse) { last(page).Seal = nil })
	s.refuses(s.diskless(), "no seal")
	tell(&s.liar, func(page *v1.ReadAccessResponse) { page.Hash[0] ^= 1 })
	s.refuses(s.diskless(), "do not lead to its head")
	s.showAccess(&v1.ReadAccessResponse{Root: &v1.ClusterRoot{}})
	fails(t, errorOf(s.attempt(s.diskless())), ErrForbidden, "trust init")
	invented := s.inventedRoster()
	tell(&s.liar, func(page *v1.ReadRosterResponse) { page.Entries = invented })
	s.refuses(s.diskless(), "two different creations")

	ofEve := s.devicesOf(s.eve).UserKey
	room := ok(s.diskless().Room(s.ctx, s.room.Subject()))
	tell(&s.liar, func(answer *v1.GetDeviceListResponse) { answer.UserKey = ofEve })
	fails(t, room.AddMember(s.ctx, s.bob.name, RoleMember), ErrForbidden, "not certified")
	s.beHonest()

	t.Setenv("UNIBUS_CREDENTIALS", s.alice.bundle)
	t.Setenv("UNIBUS_TRUST_ROOT", strings.Repeat("AB:", 32))
	fails(t, errorOf(s.attempt(connect(t))), ErrForbidden, "another root")
	fails(t, errorOf(connect(t).EnsureRoom(s.ctx, "team.new")), ErrForbidden, "another root")
	t.Setenv("UNIBUS_TRUST_ROOT", "abc")
	fails(t, errorOf(Connect(s.ctx)), ErrInvalid, "UNIBUS_TRUST_ROOT")
}

func TestAFirstPublishReadsOneBriefPageOfTheAccessLog(t *testing.T) {
	s := newIsolatedScene(t)
	counted := &relay{}
	ok(s.attempt(s.alice.connect(t, counted.option())))
	var reads []*v1.ReadAccessRequest
	for _, request := range counted.sent() {
		if read, isRead := request.(*v1.ReadAccessRequest); isRead {
			reads = append(reads, read)
		}
	}
	same(t, "reads", len(reads), 1)
	same(t, "the read is brief", reads[0].IsBrief, true)
}

func TestNewRoomsGetTheSpareAdminUnlessTheyArePrivate(t *testing.T) {
	s := newIsolatedScene(t)
	hasSpare := func(subject string, options ...RoomOption) bool {
		room := ok(s.diskless().EnsureRoom(s.ctx, subject, options...))
		return slices.Contains(ok(room.Members(s.ctx)), Member{rootUser, RoleAdmin})
	}
	same(t, "by default", hasSpare("own.usual"), true)
	same(t, "plaintext", hasSpare("own.plain", Plaintext()), true)
	same(t, "private", hasSpare("own.private", Private()) || hasSpare("own.private"), false)
	same(t, "answers", hasSpare("agent."+s.alice.name+".to.admin"), false)
	fails(t, errorOf(s.diskless().EnsureRoom(s.ctx, "own.usual", Private())), ErrAlreadyExists, "member remove")
	s.alice.ctl("room", "member", "remove", "own.usual", rootUser)
	same(t, "after its removal", hasSpare("own.usual"), false)

	interrupted, cancel := context.WithCancel(s.ctx)
	defer cancel()
	tell(&s.liar, func(*v1.CreateRoomResponse) { cancel() })
	fails(t, errorOf(s.diskless().EnsureRoom(interrupted, "own.interrupted")), ErrCancelled, "")
	room := ok(s.diskless().Room(s.ctx, "own.interrupted"))
	same(t, "after an interruption", slices.Contains(ok(room.Members(s.ctx)), Member{rootUser, RoleAdmin}), true)
	same(t, "the first sequence", ok(room.Publish(s.ctx, nil)).Sequence, 1)
}

func TestAPersonEnsuresOnlyTheRoomOfAnEntitledCreator(t *testing.T) {
	s := newIsolatedScene(t)
	eve := s.eve.connect(t)
	for subject, options := range map[string][]RoomOption{"ops.secrets": nil, "ops.plain": {Plaintext()}} {
		done(s.roomOf(eve, subject, options...).AddMember(s.ctx, s.admin.User(), RoleMember))
		ok(s.admin.Room(s.ctx, subject))

		fails(t, errorOf(s.admin.EnsureRoom(s.ctx, subject, options...)), ErrForbidden, "trust room "+subject)
		user{}.ctl("trust", "room", subject, "--yes")
		ok(s.admin.EnsureRoom(s.ctx, subject, options...))
	}
}

func TestAPersonRefusesAStrangersRoomUnderASubjectThatWasEncrypted(t *testing.T) {
	s := newIsolatedScene(t)
	subject := s.room.Subject()
	replace := func(room *Room, by user) *Room {
		done(room.Remove(s.ctx))
		next := ok(by.connect(t).EnsureRoom(s.ctx, subject))
		done(next.AddMember(s.ctx, s.admin.User(), RoleMember))
		return next
	}

	ofEve := replace(s.room, s.eve)
	fails(t, errorOf(s.admin.Room(s.ctx, subject)), ErrForbidden, "trust room "+subject)
	// Alice has been an admin of the first room.
	replace(ofEve, s.alice)
	ok(s.admin.Room(s.ctx, subject))
}

func TestAnInvitedMemberReadsWhatGoHasWrittenMeanwhile(t *testing.T) {
	s := newIsolatedScene(t)
	room := s.roomOf(s.admin, "team.wiki", ShareHistory())
	token := filepath.Join(t.TempDir(), "token")
	done(os.WriteFile(token, []byte(user{}.ctl("user", "invite", "dana", "--room", "team.wiki")), 0o600))
	written := ok(s.diskless().Room(s.ctx, room.Subject()))
	ok(written.Publish(s.ctx, []byte("news")))
	ok(ok(written.State(s.ctx)).Put(s.ctx, "key", []byte("value")))

	user{}.ctl("join", token)
	joined := ok(connect(t, Profile("dana")).Room(s.ctx, room.Subject()))
	same(t, "history", texts(t, joined), "news")
	same(t, "value", string(ok(ok(ok(joined.State(s.ctx)).Get(s.ctx, "key")).Value())), "value")
	same(t, "root", hex.EncodeToString(joined.bus.root()), hex.EncodeToString(s.admin.root()))
	done(s.room.AddMember(s.ctx, "dana", RoleReader))
}

func TestARotatedServiceGoesOnWithoutTheUserKey(t *testing.T) {
	s := newIsolatedScene(t)
	t.Chdir(t.TempDir())
	deployed := func() *Bus { return connect(t, Credentials(string(ok(os.ReadFile("billing.credentials"))))) }
	user{}.ctl("service", "new", "billing", "--keeper", "billing.keeper")
	old := ok(deployed().EnsureRoom(s.ctx, "billing.jobs"))
	same(t, "has the user key", old.bus.identity.UserSigner != nil, false)
	ok(old.Publish(s.ctx, []byte("before")))
	scheduleTicks := func(bus *Bus) {
		state := ok(ok(bus.EnsureRoom(s.ctx, "billing.ticks")).State(s.ctx))
		ok(state.Schedule(s.ctx, "tick", Every(time.Second), []byte("tick")))
	}
	scheduleTicks(old.bus)

	user{}.ctl("service", "rotate", "billing")
	ok(old.Publish(s.ctx, []byte("during")))
	user{}.ctl("service", "rotate", "billing", "--finish")
	room := ok(deployed().EnsureRoom(s.ctx, "billing.jobs"))
	ok(room.Publish(s.ctx, []byte("after")))
	same(t, "messages", texts(t, room), "before during after")

	// The first schedule belongs to a retired device, and the second was signed again after a leak.
	awaitTick := func(bus *Bus) {
		for m, err := range bus.Messages(s.ctx, "billing.ticks") {
			same(t, "firing", string(ok(ok(m, err).Body())), "tick")
			return
		}
	}
	awaitTick(room.bus)
	scheduleTicks(room.bus)
	user{}.ctlExiting(3, "service", "rotate", "billing", "--leaked", "--yes")
	user{bundle: string(ok(os.ReadFile("billing.credentials")))}.ctl("schedule", "resume", "billing.ticks", "tick")
	awaitTick(deployed())
}

func TestACertifiedChangeReplacesAKnownKey(t *testing.T) {
	s := newIsolatedScene(t)
	alice := s.diskless()
	room := ok(alice.Room(s.ctx, s.room.Subject()))
	done(room.AddMember(s.ctx, s.bob.name, RoleMember))
	ok(s.attempt(alice))
	done(room.RemoveMember(s.ctx, s.bob.name))
	earlier := s.devicesOf(s.bob).UserKey
	earlierLog := s.readAccess()
	t.Chdir(t.TempDir())
	user{}.ctl("identity", "new", s.bob.name)
	user{}.ctl("user", "rekey", s.bob.name, "--key", s.bob.name+".pub", "--yes")

	done(room.AddMember(s.ctx, s.bob.name, RoleMember))
	same(t, "wrapped", isWrapped(ok(s.attempt(alice)), signed.ShortID(s.devicesOf(s.bob).UserKey)), true)

	tell(&s.liar, func(answer *v1.GetDeviceListResponse) { answer.UserKey = earlier })
	s.showAccess(earlierLog)
	fails(t, room.AddMember(s.ctx, s.bob.name, RoleMember), ErrForbidden, "is not certified")
}

func TestACertifiedGuestIsVerified(t *testing.T) {
	s := newIsolatedScene(t)
	user{}.ctl("room", "create", "drop", "--guests")
	earlier := s.readAccess()
	s.bob = newUser("bob")
	user{}.ctl("room", "member", "add", "drop", s.alice.name)
	user{}.ctl("grant", "add", s.bob.name, "publish", "drop")
	s.bob.ctl("pub", "drop", "hello")
	marks := func() (found []bool) {
		for m, err := range s.diskless().Messages(s.ctx, "drop", Earliest(), UntilEnd()) {
			found = append(found, strings.Contains(fmt.Sprint(ok(m, err).Headers), "unibus-unverified"))
		}
		return found
	}

	same(t, "marks", fmt.Sprint(marks()), "[false]")
	s.showAccess(earlier)
	same(t, "marks without a certificate", fmt.Sprint(marks()), "[true]")
}
