package unibus

import (
	"context"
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

func TestARunningProgramKeepsLossesOfAccessAcrossARestore(t *testing.T) {
	home := t.TempDir()
	ctx := limited(t)
	t.Setenv("HOME", home)
	start := func() *devcluster.Cluster {
		dev := ok(devcluster.Start(filepath.Join(bin, "unibus-node"), home, "--shards", "1"))
		t.Cleanup(dev.Close)
		return dev
	}
	dev := start()
	alice := newCreator("alice")
	removed := newUser("removed")
	revoked := newUser("revoked")
	room := ok(alice.connect(t).EnsureRoom(ctx, "ledger"))
	done(room.AddMember(ctx, removed.name, RoleMember))
	user{}.ctl("backup", "create", filepath.Join(home, "backup"))

	// The operator's machine knows of neither loss.
	t.Setenv("XDG_DATA_HOME", t.TempDir())
	user{}.ctl("user", "revoke", revoked.name, "--yes")
	lateBundle := alice.refreshed(t)
	t.Setenv("XDG_DATA_HOME", "")
	done(room.RemoveMember(ctx, removed.name))
	dev.Close()
	restoreNode(home)

	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		for room.bus.Health(waiting) != nil && waiting.Err() == nil {
			time.Sleep(100 * time.Millisecond)
		}
	}()
	start()

	ok(room.Publish(ctx, []byte("after the restore")))
	fails(t, errorOf(Connect(ctx, Credentials(revoked.bundle))), ErrForbidden, "revoked")
	if _, err := removed.connect(t).Room(ctx, "ledger"); err == nil {
		t.Error("the removed member has access again")
	}
	same(t, "with a bundle that has a lost head", texts(t, ok(lateBundle.connect(t).Room(ctx, "ledger"))), "after the restore")
}
