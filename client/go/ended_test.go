package unibus

import (
	"bytes"
	"encoding/hex"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

// refreshed returns the user with a bundle that has the current head of the access log.
func (u user) refreshed(t *testing.T) user {
	path := filepath.Join(t.TempDir(), "service.credentials")
	done(os.WriteFile(path, []byte(u.bundle), 0o600))
	user{}.ctl("service", "refresh", path)
	return user{u.name, string(ok(os.ReadFile(path)))}
}

// readAccess returns the whole access log, with all seals.
func (s *scene) readAccess() *v1.ReadAccessResponse {
	return ok(v1.NewAccessServiceClient(s.room.bus.conn).ReadAccess(s.ctx, &v1.ReadAccessRequest{FromHeight: 1}))
}

// showAccess makes the node answer each read of the access log with an earlier one.
func (s *scene) showAccess(earlier *v1.ReadAccessResponse) {
	tell(&s.liar, func(answer *v1.ReadAccessResponse) {
		proto.Reset(answer)
		proto.Merge(answer, earlier)
	})
}

func TestARevokedUserGetsNoKeyFromAProgramThatKnowsTheEnd(t *testing.T) {
	s := newIsolatedScene(t)
	bob := s.bob.connect(t).identity.Device.DeviceId
	done(s.room.AddMember(s.ctx, s.bob.name, RoleMember))
	earlier := s.readAccess()
	user{}.ctl("user", "revoke", s.bob.name, "--yes")
	wrapsForBob := func(program *Bus) bool {
		s.showBob(func(member *v1.AudienceMember) { member.User.Status = v1.UserStatus_USER_STATUS_ACTIVE })
		// The node's state machine is honest, and may refuse the keyring. It has seen the wraps by then.
		puts, _ := s.attempt(program)
		return isWrapped(puts, bob)
	}

	s.showAccess(earlier)
	same(t, "without the end", wrapsForBob(s.diskless()), true)
	same(t, "with the end from a node", wrapsForBob(s.diskless()), false)
	informed := s.alice.refreshed(t)
	s.showAccess(earlier)
	same(t, "with the head in the bundle", wrapsForBob(informed.connect(t, s.option())), false)
	for i, start := range s.pinned() {
		if isTrustFile := i == 1; !isTrustFile {
			s.changeRoster()
			s.showAccess(earlier)
			same(t, "with the end on disk", wrapsForBob(start()), false)
		}
	}

	done(os.Unsetenv("UNIBUS_CREDENTIALS"))
	user{}.ctl("user", "reinstate", s.bob.name)
	same(t, "after a reinstatement", wrapsForBob(informed.connect(t, s.option())), true)
}

func TestADemotedAdminKeepsOnlyTheEarlierRooms(t *testing.T) {
	s := newIsolatedScene(t)
	user{}.ctl("user", "role", s.eve.name, "admin", "--yes")
	s.roomOf(s.eve.connect(t), "earlier")
	asAdmin := s.readAccess()

	user{}.ctl("user", "role", s.eve.name, "member", "--yes")
	s.roomOf(s.eve.connect(t), "later")
	ok(s.diskless().Room(s.ctx, "earlier"))
	fails(t, errorOf(s.diskless().Room(s.ctx, "later")), ErrForbidden, "is not certified")
	informed := s.alice.refreshed(t)

	s.showAccess(asAdmin)
	ok(s.diskless().Room(s.ctx, "later"))
	fails(t, errorOf(informed.connect(t, s.option()).Room(s.ctx, "later")), ErrUnreachable, "this device has seen")
}

func TestGoAndRustShareThePinOfTheAccessLog(t *testing.T) {
	s := newIsolatedScene(t)
	earlier := s.readAccess()
	newUser("later")
	for i, start := range s.pinned() {
		if isTrustFile := i == 1; !isTrustFile {
			s.showAccess(earlier)
			fails(t, errorOf(s.attempt(start())), ErrUnreachable, "this device has seen")
			done(os.Unsetenv("UNIBUS_CREDENTIALS"))
			newUser("latest")
			ok(s.attempt(start()))
		}
	}

	s.withKeyStore()
	t.Setenv("UNIBUS_CREDENTIALS", s.alice.bundle)
	ok(s.attempt(connect(t)))
	s.alice.ctl("pub", s.room.Subject(), "after Go has pinned the log")
}

func TestADeviceThatTheRosterEndsGetsNoKey(t *testing.T) {
	s := newIsolatedScene(t)
	done(s.room.AddMember(s.ctx, s.bob.name, RoleAdmin))
	s.bob.connect(t)
	first := s.devicesOf(s.bob).Bundles[0]
	s.bob.ctl("device", "add", "--out", filepath.Join(t.TempDir(), "laptop.identity"))
	withLaptop := s.devicesOf(s.bob)
	isNew := func(bundle *v1.Signed) bool { return !proto.Equal(bundle, first) }
	laptop := &v1.DeviceBundle{}
	done(signed.Peek(withLaptop.Bundles[slices.IndexFunc(withLaptop.Bundles, isNew)], laptop))
	s.bob.ctl("device", "revoke", hex.EncodeToString(laptop.DeviceId), "--yes")

	s.showBob(func(bob *v1.AudienceMember) { bob.Devices = withLaptop })
	puts := ok(s.attempt(s.diskless()))
	same(t, "keyring sent", len(puts) > 0, true)
	same(t, "wrapped for the laptop", isWrapped(puts, laptop.DeviceId), false)
}

func TestAPersonsDeviceChecksTheCreatorOfANewRoom(t *testing.T) {
	s := newIsolatedScene(t)
	home := t.TempDir()
	t.Chdir(home)
	user{}.ctl("device", "add", "--out", "laptop.identity", "--kind", "person")
	profile := ok(os.ReadFile(filepath.Join(os.Getenv("HOME"), ".config/unibus/profiles/dev.json")))
	before, after, _ := bytes.Cut(profile, []byte(`"identity": "`))
	_, after, _ = bytes.Cut(after, []byte(`"`))
	profile = slices.Concat(before, []byte(`"identity": "`+filepath.Join(home, "laptop.identity")+`"`), after)
	done(os.WriteFile(filepath.Join(os.Getenv("HOME"), ".config/unibus/profiles/laptop.json"), profile, 0o600))
	open := func() error { return errorOf(connect(t, Profile("laptop"), s.option()).Room(s.ctx, "lounge")) }
	earlier := s.readAccess()
	done(s.roomOf(newUser("later").connect(t), "lounge").AddMember(s.ctx, s.admin.User(), RoleMember))

	s.showAccess(earlier)
	fails(t, open(), ErrForbidden, "may have invented the room")
	s.beHonest()
	done(open())
}

func TestACertifiedRoomTakesThePlaceOfAPinnedOne(t *testing.T) {
	s := newIsolatedScene(t)
	trust := s.trustFile(0)
	user{}.ctl("room", "remove", s.room.Subject(), "--yes")
	s.roomOf(s.eve.connect(t), s.room.Subject())
	t.Setenv("UNIBUS_CREDENTIALS", s.alice.bundle)
	t.Setenv("UNIBUS_TRUST", trust)
	pinning := connect(t)
	done(os.Unsetenv("UNIBUS_CREDENTIALS"))
	done(os.Unsetenv("UNIBUS_TRUST"))

	fails(t, errorOf(pinning.Room(s.ctx, s.room.Subject())), ErrCorrupt, "the trust file pins")
	user{}.ctl("trust", "room", s.room.Subject(), "--yes")
	ok(pinning.Room(s.ctx, s.room.Subject()))
}
