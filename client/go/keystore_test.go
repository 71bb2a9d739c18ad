package unibus

// These tests hold a Go program to the pins of unibusctl. scene.pinned does the same for the lies of lies_test.go.

import (
	"os"
	"path/filepath"
	"testing"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

// withKeyStore gives alice's unibusctl and Go programs one key store.
func (s *scene) withKeyStore() string {
	dir := s.TempDir()
	s.Setenv("UNIBUS_KEY_STORE", dir)
	return dir
}

func TestEveryRoomThatUnibusctlHasCreatedStaysEncrypted(t *testing.T) {
	s := newScene(t)
	dir := s.withKeyStore()
	// Their records fill several pages of the file.
	var subjects []string
	for range 15 {
		subjects = append(subjects, unique("team.r"))
		s.alice.ctl("room", "create", subjects[len(subjects)-1])
	}

	tell(&s.liar, func(answer *v1.GetRoomResponse) { answer.Room.Policy.Encrypt = false })
	for _, subject := range subjects {
		fails(t, errorOf(s.diskless().Room(s.ctx, subject)), ErrCorrupt, "the encrypted room")
	}
	done(os.Truncate(ok(filepath.Glob(filepath.Join(dir, "*", "*.keys")))[0], 5000))
	fails(t, errorOf(s.diskless().Room(s.ctx, subjects[0])), ErrInvalid, "damaged")
}

func TestASubjectThatUnibusctlKnewAsEncryptedNeedsAccepting(t *testing.T) {
	s := newScene(t)
	subject := s.room.Subject()
	s.withKeyStore()
	s.alice.ctl("room", "remove", subject, "--yes")
	done(ok(s.eve.connect(t).EnsureRoom(s.ctx, subject, Plaintext())).AddMember(s.ctx, s.alice.name, RoleMember))

	alice := s.diskless()
	s.refuses(alice, "unibusctl room accept-plaintext "+subject)
	s.alice.ctl("room", "accept-plaintext", subject, "--yes")
	ok(s.attempt(alice))
}

func TestADeviceThatCannotReadItsKeyStoreSendsNoPlaintext(t *testing.T) {
	s := newScene(t)
	subject := s.room.Subject()
	dir := s.withKeyStore()
	s.alice.ctl("room", "remove", subject, "--yes")
	s.room = ok(s.eve.connect(t).EnsureRoom(s.ctx, subject, Plaintext()))
	done(s.room.AddMember(s.ctx, s.alice.name, RoleMember))
	store := ok(filepath.Glob(filepath.Join(dir, "*", "*.keys")))[0]

	done(os.WriteFile(store, []byte("damaged"), 0o600))
	fails(t, errorOf(s.attempt(s.diskless())), ErrInvalid, "key store")
	// Root may open any folder, so a link to itself stands for one that the device may not look into.
	done(os.Remove(store))
	done(os.Symlink(store, store))
	fails(t, errorOf(s.attempt(s.diskless())), ErrInvalid, "key store")

	same(t, "stored", texts(t, s.room), "")
}

func TestTheNextRoomOfAFreedSubjectNeedsAccepting(t *testing.T) {
	s := newScene(t)
	leaver := newUser("leaver")
	subject := unique("team.r")
	done(ok(leaver.connect(t).EnsureRoom(s.ctx, subject)).AddMember(s.ctx, s.alice.name, RoleMember))
	running := s.diskless()
	ok(running.Room(s.ctx, subject))
	s.withKeyStore()
	s.alice.ctl("pub", subject, "pinned")
	user{}.ctl("user", "revoke", leaver.name, "--yes")
	user{}.ctl("room", "remove", subject, "--force", "--yes")
	s.room = ok(s.bob.connect(t).EnsureRoom(s.ctx, subject))
	done(s.room.AddMember(s.ctx, s.alice.name, RoleMember))

	s.refuses(running, "restart this program")
	s.refuses(s.diskless(), "unibusctl room accept-new "+subject)
	s.alice.ctl("room", "accept-new", subject, "--yes")
	ok(s.attempt(s.diskless()))
}

func TestOnlyTheKeyThatUnibusctlWasGivenIsAdded(t *testing.T) {
	s := newScene(t)
	added := unique("added")
	invited := unique("invited")
	t.Chdir(t.TempDir())
	user{}.ctl("identity", "new", added)
	user{}.ctl("user", "add", added, "--key", added+".pub")
	user{}.ctl("user", "invite", invited)
	genuine := signed.Sum(s.devicesOf(user{name: added}).UserKey)
	ofEve := s.devicesOf(s.eve).UserKey

	admin := connect(t, s.option())
	room := ok(admin.EnsureRoom(s.ctx, unique("team.r")))
	tell(&s.liar, func(answer *v1.GetDeviceListResponse) { answer.UserKey = ofEve })
	done(room.AddMember(s.ctx, added, RoleMember))
	same(t, "signed key", signed.HashOf(ok(room.listMembers(s.ctx))[0].KeyFingerprint), genuine)
	fails(t, room.AddMember(s.ctx, invited, RoleMember), ErrForbidden, "has not accepted the invitation")
}
