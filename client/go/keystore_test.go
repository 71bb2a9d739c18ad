package unibus

// These tests share pins between Go programs and unibusctl. scene.pinned does the same for the lies of lies_test.go.

import (
	"os"
	"path/filepath"
	"strings"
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
	var subjects []string
	for range 2 {
		subjects = append(subjects, unique("team.r"))
		s.alice.ctl("room", "create", subjects[len(subjects)-1])
	}

	for _, subject := range subjects {
		s.disguise(subject)
		fails(t, errorOf(s.diskless().Room(s.ctx, subject)), ErrCorrupt, "the encrypted room")
		s.beHonest()
	}
	done(os.Truncate(ok(filepath.Glob(filepath.Join(dir, "*", "*.pins", "subjects-")))[0], 100))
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
	store := ok(filepath.Glob(filepath.Join(dir, "*", "*.pins", "subjects-")))[0]

	done(os.WriteFile(store, []byte("damaged"), 0o600))
	fails(t, errorOf(s.attempt(s.diskless())), ErrInvalid, "key store")
	// Root may open any folder, so a link to itself stands for one that the device may not look into.
	done(os.Remove(store))
	done(os.Symlink(store, store))
	fails(t, errorOf(s.attempt(s.diskless())), ErrInvalid, "key store")

	same(t, "stored", texts(t, s.room), "")
}

func TestOnlyAPersonsRemovalFailsIfItCannotBeSaved(t *testing.T) {
	s := newScene(t)
	// Root may write to any folder, so one below a file stands for a read-only disk.
	file := filepath.Join(t.TempDir(), "file")
	done(os.WriteFile(file, nil, 0o600))
	t.Setenv("UNIBUS_KEY_STORE", filepath.Join(file, "keys"))
	room := ok(connect(t).EnsureRoom(s.ctx, unique("team.r")))
	done(room.AddMember(s.ctx, s.bob.name, RoleMember))

	err := room.RemoveMember(s.ctx, s.bob.name)

	fails(t, err, ErrInvalid, "could not pin it")
	same(t, "happened", err.(*Error).Happened, HappenedUnknown)
	same(t, "members", len(ok(room.Members(s.ctx))), 2)
	done(ok(s.diskless().Room(s.ctx, s.room.Subject())).RemoveMember(s.ctx, s.bob.name))
}

func TestTheNextRoomOfAFreedSubjectNeedsAccepting(t *testing.T) {
	s := newScene(t)
	leaver := newCreator("leaver")
	subject := unique("team.r")
	done(ok(leaver.connect(t).EnsureRoom(s.ctx, subject, Private())).AddMember(s.ctx, s.alice.name, RoleMember))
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

func TestAKeyStoreWhosePinsWereNotImportedIsRefusedUntilTheyAre(t *testing.T) {
	s := newScene(t)
	dir := s.withKeyStore()
	s.alice.ctl("pub", s.room.Subject(), "pinned")
	// An earlier release leaves a file of keys without a folder of pins, and so does an incomplete copy.
	folder := ok(filepath.Glob(filepath.Join(dir, "*", "*.pins")))[0]
	done(os.RemoveAll(folder))

	alice := s.diskless()
	fails(t, errorOf(s.attempt(alice)), ErrInvalid, "unibusctl device list")
	// unibusctl knows that these keys had a folder, and takes only an empty one in its place.
	done(os.Mkdir(folder, 0o700))
	fails(t, errorOf(s.attempt(alice)), ErrInvalid, "unibusctl device list")
	s.alice.ctl("device", "list")
	ok(s.attempt(alice))
}

func TestUnibusctlAcceptsARestoreThatOnlyAGoProgramHasNoticed(t *testing.T) {
	inProtectedRooms(t, func(s *scene) {
		s.withKeyStore()
		alice := s.diskless()
		ok(s.attempt(alice))
		// The device remembers a removal that the nodes do not have.
		_, head, err := alice.keys.Head(s.ctx, s.room.id)
		done(err)
		removal := &v1.RosterEvent{RoomId: []byte(s.room.id), PreviousHash: head[:], SubjectUser: s.bob.name}
		done(alice.keys.NoteRemoval(s.room.id, ok(alice.keys.EndedBy(s.ctx, removal))))

		accept := func() string { return s.alice.ctl("room", "accept-restore", s.room.Subject(), "--yes") }
		same(s.T, "accepted", strings.HasPrefix(accept(), "accepted"), true)
		ok(s.attempt(alice))
		same(s.T, "nothing is left", strings.HasPrefix(accept(), "nothing"), true)
		bobs := ok(s.bob.connect(s.T).Room(s.ctx, s.room.Subject()))
		same(s.T, "bob reads", texts(s.T, bobs), "for members alone for members alone")
	})
}

func TestKvAcceptReachesARunningGoProgram(t *testing.T) {
	s := newScene(t)
	bob := s.stateOf(s.bob.connect(t))
	old := s.put(bob, "k", "old")
	s.withKeyStore()
	alice := s.stateOf(s.diskless())
	s.put(alice, "k", "new")
	s.gets(alice, old, "ROLLBACK")

	s.alice.ctl("kv", "accept", s.room.Subject(), "--yes")

	s.gets(s.stateOf(s.diskless()), old, "old")
	s.gets(alice, old, "old")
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
	s.replay(s.devicesOf(s.eve))
	fails(t, room.AddMember(s.ctx, invited, RoleMember), ErrForbidden, "is not certified")
}
