package unibus

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"unibus/internal/devcluster"
)

// restoreNode replaces the stopped node in home/dev by one with the same ports, and the data of home/backup.
func restoreNode(home string) {
	config := string(ok(os.ReadFile(filepath.Join(home, "dev/n1/node.toml"))))
	hosts := "shards = 1\n[[node]]\nname = \"n1\"\nhost = \"127.0.0.1\"\ndata_dir = \"data\"\n"
	for _, name := range []string{"client", "peer", "admin"} {
		port := regexp.MustCompile(`(?m)^` + name + ` = "[\d.]+:(\d+)"`).FindStringSubmatch(config)[1]
		hosts += fmt.Sprintf("%s_port = %s\n", name, port)
	}
	done(os.WriteFile(filepath.Join(home, "cluster.toml"), []byte(hosts), 0o600))
	done(os.Rename(filepath.Join(home, "dev"), filepath.Join(home, "lost")))

	restore := exec.Command(filepath.Join(bin, "unibus-node"),
		"restore", "backup", "--hosts", "cluster.toml", "--out", "dev", "--ca", "lost/ca")
	restore.Dir = home
	if output, err := restore.CombinedOutput(); err != nil {
		panic(fmt.Sprintf("restore: %v: %s", err, output))
	}
	for _, file := range []string{"admin.identity", "admin.root"} {
		done(os.Link(filepath.Join(home, "lost", file), filepath.Join(home, "dev", file)))
	}
}

// restorable is a cluster of one test. Its home directory is the operator's machine.
type restorable struct {
	*testing.T
	home string
	dev  *devcluster.Cluster
}

func newRestorable(t *testing.T) *restorable {
	c := &restorable{T: t, home: t.TempDir()}
	t.Setenv("HOME", c.home)
	c.start()
	return c
}

// start starts the node, and opens the cluster if it was restored.
func (c *restorable) start() {
	c.dev = ok(devcluster.Start(filepath.Join(bin, "unibus-node"), c.home, "--shards", "1"))
	c.Cleanup(c.dev.Close)
}

func (c *restorable) backUp() { user{}.ctl("backup", "create", filepath.Join(c.home, "backup")) }

// restore leaves the node stopped.
func (c *restorable) restore() {
	c.dev.Close()
	restoreNode(c.home)
}

// onMachine runs the programs of a machine other than the operator's, whose data folder is dir. unibusctl keeps
// its journal there, whatever its key store is.
func (c *restorable) onMachine(dir string, run func()) {
	c.Setenv("XDG_DATA_HOME", dir)
	c.Setenv("UNIBUS_KEY_STORE", filepath.Join(dir, "unibus/keys"))
	defer os.Unsetenv("XDG_DATA_HOME")
	defer os.Unsetenv("UNIBUS_KEY_STORE")
	run()
}

// roomsWith creates a room of each protection with a member.
func roomsWith(ctx context.Context, bus *Bus, member user) (rooms []*Room) {
	for _, options := range [][]RoomOption{nil, {Plaintext()}, {Plaintext(), Signed()}} {
		room := ok(bus.EnsureRoom(ctx, unique("ledger"), options...))
		done(room.AddMember(ctx, member.name, RoleMember))
		rooms = append(rooms, room)
	}
	return rooms
}

// accessTo counts the rooms that a bus can open.
func accessTo(ctx context.Context, bus *Bus, rooms []*Room) (count int) {
	for _, room := range rooms {
		if _, err := bus.Room(ctx, room.Subject()); !errors.Is(err, ErrRoomNotFound) {
			done(err)
			count++
		}
	}
	return count
}

func awaitNoAccess(ctx context.Context, bus *Bus, rooms []*Room) {
	for accessTo(ctx, bus, rooms) > 0 {
		time.Sleep(50 * time.Millisecond)
	}
}

func TestAProgramThatStartsAtAClosedClusterHandsInItsKeyStoresJournal(t *testing.T) {
	c := newRestorable(t)
	ctx := limited(t)
	machine := t.TempDir()
	alice := newCreator("alice")
	removed := newUser("removed")
	revoked := newUser("revoked")
	rooms := roomsWith(ctx, alice.connect(t), removed)
	c.backUp()
	c.onMachine(t.TempDir(), func() { user{}.ctl("user", "revoke", revoked.name, "--yes") })
	c.onMachine(machine, func() {
		bus := alice.connect(t)
		for _, room := range rooms {
			done(ok(bus.Room(ctx, room.Subject())).RemoveMember(ctx, removed.name))
		}
		done(bus.Close(ctx))
	})
	done(rooms[0].bus.Close(ctx))
	c.restore()

	// This user cannot repeat the losses, so only the opening can replay them.
	c.onMachine(machine, func() {
		bus := removed.connect(t, Lazy())
		go bus.Rooms(ctx, ">")
	})
	c.start()

	same(t, "rooms of the removed member", accessTo(ctx, removed.connect(t), rooms), 0)
	fails(t, errorOf(Connect(ctx, Credentials(revoked.bundle))), ErrForbidden, "revoked")
}

func TestAProgramThatMissedTheOpeningRepeatsItsRemovals(t *testing.T) {
	// Each SDK must read the journal that the other one has written.
	for _, sdks := range [][2]string{{"go", "go"}, {"rust", "go"}, {"go", "rust"}} {
		t.Run(sdks[0]+" removes and "+sdks[1]+" repeats", func(t *testing.T) {
			c := newRestorable(t)
			ctx := limited(t)
			machine := t.TempDir()
			alice := newCreator("alice")
			removed := newUser("removed")
			rooms := roomsWith(ctx, alice.connect(t), removed)
			done(rooms[0].bus.Close(ctx))
			c.backUp()
			c.onMachine(machine, func() {
				bus := alice.connect(t)
				for _, room := range rooms {
					if sdks[0] == "rust" {
						alice.ctl("room", "member", "remove", room.Subject(), removed.name)
					} else {
						done(ok(bus.Room(ctx, room.Subject())).RemoveMember(ctx, removed.name))
					}
				}
				done(bus.Close(ctx))
			})
			c.restore()
			c.start()
			returned := removed.connect(t)
			same(t, "rooms before the program returns", accessTo(ctx, returned, rooms), len(rooms))

			c.onMachine(machine, func() {
				if sdks[1] == "rust" {
					alice.ctl("room", "list")
				} else {
					alice.connect(t)
				}
			})

			awaitNoAccess(ctx, returned, rooms)
		})
	}
}

func TestARepeatSparesAMemberWhoWasAddedAgain(t *testing.T) {
	c := newRestorable(t)
	ctx := limited(t)
	machine := t.TempDir()
	alice := newCreator("alice")
	bob := newUser("bob")
	var rooms []*Room
	c.onMachine(machine, func() { rooms = roomsWith(ctx, alice.connect(t), bob) })
	for _, room := range rooms {
		done(room.RemoveMember(ctx, bob.name))
		done(room.AddMember(ctx, bob.name, RoleMember))
	}
	done(rooms[0].bus.Close(ctx))
	c.backUp()
	c.restore()
	c.start()

	c.onMachine(machine, func() { alice.connect(t) })
	for len(ok(filepath.Glob(filepath.Join(machine, "unibus/keys/*", "journal", "removed-*")))) == 0 {
		done(ctx.Err())
		time.Sleep(50 * time.Millisecond)
	}

	same(t, "bob's rooms", accessTo(ctx, bob.connect(t), rooms), len(rooms))
}

func TestARunningProgramKeepsLossesOfAccessAcrossARestore(t *testing.T) {
	c := newRestorable(t)
	ctx := limited(t)
	alice := newCreator("alice")
	removed := newUser("removed")
	revoked := newUser("revoked")
	room := ok(alice.connect(t).EnsureRoom(ctx, "ledger"))
	done(room.AddMember(ctx, removed.name, RoleMember))
	c.backUp()

	// The operator's machine knows of neither loss.
	t.Setenv("XDG_DATA_HOME", t.TempDir())
	user{}.ctl("user", "revoke", revoked.name, "--yes")
	lateBundle := alice.refreshed(t)
	t.Setenv("XDG_DATA_HOME", "")
	done(room.RemoveMember(ctx, removed.name))
	c.restore()

	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		for room.bus.Health(waiting) != nil && waiting.Err() == nil {
			time.Sleep(100 * time.Millisecond)
		}
	}()
	c.start()

	ok(room.Publish(ctx, []byte("after the restore")))
	fails(t, errorOf(Connect(ctx, Credentials(revoked.bundle))), ErrForbidden, "revoked")
	if _, err := removed.connect(t).Room(ctx, "ledger"); err == nil {
		t.Error("the removed member has access again")
	}
	same(t, "with a bundle that has a lost head", texts(t, ok(lateBundle.connect(t).Room(ctx, "ledger"))), "after the restore")
}
