package unibus

// These tests use credentials without a root.

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"unibus/internal/credentials"
	v1 "unibus/v1"
)

// becomeNewPerson adds a person whose credentials have no root, and puts them into the environment.
func (s *scene) becomeNewPerson() (name string) {
	name = unique("dora")
	dir := s.TempDir()
	user{}.ctl("identity", "new", name, "--out", dir)
	user{}.ctl("user", "add", name, "--key", filepath.Join(dir, name+".pub"))
	s.Setenv("UNIBUS_IDENTITY_FILE", filepath.Join(dir, name+".identity"))
	s.Setenv("UNIBUS_CA_FILE", filepath.Join(os.Getenv("HOME"), "dev/n1/client-ca.crt"))
	s.Setenv("UNIBUS_NODES", strings.Join(ok(credentials.FromBundle(s.alice.bundle)).Nodes, ","))
	return name
}

// showRoot makes the node report another root, or none, to a client that asks for it.
func (s *scene) showRoot(root *v1.ClusterRoot) {
	tell(&s.liar, func(answer *v1.ReadAccessResponse) { answer.Root = root })
}

func TestTheFirstRootIsKeptForGoAndRust(t *testing.T) {
	s := newScene(t)
	genuine := s.room.bus.root()
	other := &v1.ClusterRoot{Fingerprint: bytes.Repeat([]byte{7}, 32)}
	s.becomeNewPerson()

	s.withKeyStore()
	user{}.ctl("room", "create", unique("team.r"))
	s.showRoot(other)
	same(t, "the root that unibusctl has kept", bytes.Equal(connect(t, s.option()).root(), genuine), true)

	s.withKeyStore()
	same(t, "the first root", bytes.Equal(connect(t, s.option()).root(), other.Fingerprint), true)
	s.beHonest()
	subject := unique("team.r")
	fails(t, errorOf(connect(t).EnsureRoom(s.ctx, subject)), ErrForbidden, "another root")
	user{}.ctlExiting(4, "room", "create", subject)

	t.Setenv("UNIBUS_CREDENTIALS", s.alice.bundle)
	same(t, "the root of the credentials", bytes.Equal(connect(t).root(), genuine), true)
}

func TestWithoutARootOnlyPlaintextRoomsWorkUntilThereIsOne(t *testing.T) {
	s := newScene(t)
	name := s.becomeNewPerson()
	signedRoom := s.create(unique("team.r"), Plaintext(), Signed())
	done(s.room.AddMember(s.ctx, name, RoleMember))
	done(signedRoom.AddMember(s.ctx, name, RoleMember))
	bus := connect(t, s.option())
	s.showRoot(nil)

	subject := unique("team.r")
	fails(t, errorOf(bus.Room(s.ctx, s.room.Subject())), ErrForbidden, "unibusctl trust init")
	fails(t, errorOf(bus.Room(s.ctx, signedRoom.Subject())), ErrForbidden, "unibusctl trust init")
	fails(t, errorOf(bus.EnsureRoom(s.ctx, subject, Private())), ErrForbidden, "unibusctl trust init")
	plain := ok(bus.EnsureRoom(s.ctx, unique("team.r"), Plaintext()))
	done(plain.AddMember(s.ctx, s.bob.name, RoleMember))
	ok(plain.Publish(s.ctx, nil))
	s.showRoot(&v1.ClusterRoot{Fingerprint: []byte("short")})
	fails(t, errorOf(bus.Room(s.ctx, s.room.Subject())), ErrVersionSkew, "expected 32")

	s.beHonest()
	ok(s.attempt(bus))
	members := ok(ok(bus.EnsureRoom(s.ctx, subject)).Members(s.ctx))
	same(t, "has the spare admin", slices.Contains(members, Member{rootUser, RoleAdmin}), true)
}
