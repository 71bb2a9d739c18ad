package unibus

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"unibus/internal/devcluster"
)

var bin = os.Getenv("BIN")

// TestMain runs the tests against a node of their own, with the programs in $BIN.
func TestMain(m *testing.M) {
	if err := withNode(m); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func withNode(m *testing.M) error {
	if bin == "" {
		return errors.New("set BIN to the absolute path of the directory with unibus-node and unibusctl")
	}
	home, err := os.MkdirTemp("", "unibus-go-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(home)
	for _, entry := range os.Environ() {
		name, _, _ := strings.Cut(entry, "=")
		if strings.HasPrefix(name, "UNIBUS_") || strings.HasPrefix(name, "XDG_") {
			os.Unsetenv(name)
		}
	}
	os.Setenv("HOME", home)

	stop, err := startNode(home)
	if err != nil {
		return err
	}
	defer stop()
	m.Run()
	return nil
}

// startNode starts a cluster of one node, which becomes the default profile of a home directory.
func startNode(home string) (stop func(), err error) {
	dev, err := devcluster.Start(filepath.Join(bin, "unibus-node"), home)
	if err != nil {
		return nil, err
	}
	return dev.Close, nil
}

// ok unwraps the result of a step that sets a test up.
func ok[T any](value T, err error) T {
	done(err)
	return value
}

func done(err error) {
	if err != nil {
		panic(err)
	}
}

func errorOf[T any](_ T, err error) error { return err }

func same[T comparable](t *testing.T, what string, found, expected T) {
	t.Helper()
	if found != expected {
		t.Errorf("%s: found %v, expected %v", what, found, expected)
	}
}

func fails(t *testing.T, err error, code Code, says string) {
	t.Helper()
	if !errors.Is(err, code) || !strings.Contains(err.Error(), says) {
		t.Errorf("found %v, expected %s with %q", err, code, says)
	}
}

func limited(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	t.Cleanup(cancel)
	return ctx
}

var serial atomic.Int64

func unique(prefix string) string { return fmt.Sprintf("%s%d", prefix, serial.Add(1)) }

// user has a credential bundle. The zero value is the cluster's admin.
type user struct{ name, bundle string }

func newUser(prefix string) user {
	name := unique(prefix)
	return user{name, strings.TrimSpace(user{}.ctl("service", "new", name, "--out", "-"))}
}

// newCreator returns a user whose rooms all services accept.
func newCreator(prefix string) user {
	u := newUser(prefix)
	user{}.ctl("grant", "add", u.name, "create", ">")
	return u
}

// ctl runs unibusctl, which stands for the Rust SDK.
func (u user) ctl(arguments ...string) string { return u.ctlExiting(0, arguments...) }

func (u user) ctlExiting(code int, arguments ...string) string {
	command := exec.Command(filepath.Join(bin, "unibusctl"), arguments...)
	if u.bundle != "" {
		command.Env = append(os.Environ(), "UNIBUS_CREDENTIALS="+u.bundle)
	}
	var complaints strings.Builder
	command.Stderr = &complaints
	output, err := command.Output()
	if command.ProcessState.ExitCode() != code {
		panic(fmt.Sprintf("unibusctl %v: %v: %s", arguments, err, &complaints))
	}
	return string(output)
}

func (u user) connect(t *testing.T, options ...ConnectOption) *Bus {
	if u.bundle != "" {
		options = append(options, Credentials(u.bundle))
	}
	return connect(t, options...)
}

func connect(t *testing.T, options ...ConnectOption) *Bus {
	bus := ok(Connect(limited(t), options...))
	t.Cleanup(func() { bus.Close(t.Context()) })
	return bus
}

// texts reads a room, and returns the refusal in place of each unreadable body.
func texts(t *testing.T, room *Room) string {
	var found []string
	for m, err := range room.Messages(limited(t), Earliest(), UntilEnd()) {
		done(err)
		body, err := m.Body()
		if e, isRefused := errors.AsType[*Error](err); isRefused {
			body = []byte(e.Refusal)
		}
		found = append(found, string(body))
	}
	return strings.Join(found, " ")
}
