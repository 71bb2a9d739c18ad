// Package unibustest tests programs that use unibus, with constructed messages or against a real node.
//
//	box := unibustest.New(t)
//	room, err := box.Connect("app").EnsureRoom(t.Context(), box.Subject("orders"))
//
// The node is the program in UNIBUS_TEST_NODE, or else unibus-node on the PATH. It ends with the test process, even if
// that is killed.
package unibustest

import (
	"context"
	"encoding/hex"
	"slices"
	"sync"
	"time"

	"unibus"
	"unibus/internal/signed"
)

// A bus whose node was stopped delays the end of its test by at most this time.
const closeTimeout = 5 * time.Second

// Message returns message 1 of the room "test" from the user "test". Set its fields to change that. It belongs to no
// bus, so [unibus.Message.Reply] fails.
func Message(body []byte) *unibus.Message {
	m := unibus.NewMessage(body)
	m.Subject = "test"
	m.Sequence = 1
	m.Time = time.Now()
	m.User = "test"
	return m
}

// Job returns a [Message] at its first delivery.
func Job(body []byte) *unibus.Message {
	m := Message(body)
	m.Deliveries = 1
	return m
}

// TB is the part of [testing.TB] that this package uses.
type TB interface {
	Helper()
	Cleanup(func())
	Fatal(values ...any)
}

// Sandbox gives one test its own users and subjects. The users are services with the grant `create PREFIX.>`. Its
// methods fail that test instead of returning errors.
type Sandbox struct {
	// Prefix is the random beginning of all names in the sandbox.
	Prefix string

	t       TB
	cluster *Cluster
	mu      sync.Mutex
	bundles map[string]string
}

var shared = sync.OnceValues(start)

// New returns a sandbox on the cluster that all tests of this process share. The first call starts that cluster.
func New(t TB) *Sandbox {
	t.Helper()
	cluster, err := shared()
	check(t, err)
	return cluster.Sandbox(t)
}

// Sandbox returns a new sandbox on the cluster.
func (c *Cluster) Sandbox(t TB) *Sandbox {
	return &Sandbox{Prefix: "t" + hex.EncodeToString(signed.Random(6)), t: t, cluster: c, bundles: map[string]string{}}
}

// Subject returns the subject or filter PREFIX.name.
func (s *Sandbox) Subject(name string) string { return s.Prefix + "." + name }

// User returns the handle PREFIX-name, and creates that user at the first call.
func (s *Sandbox) User(name string) string {
	s.t.Helper()
	s.Credentials(name)
	return s.Prefix + "-" + name
}

// Credentials returns the bundle of a [Sandbox.User], for [unibus.Credentials] or the variable UNIBUS_CREDENTIALS.
func (s *Sandbox) Credentials(name string) string {
	s.t.Helper()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.bundles[name] == "" {
		bundle, err := s.cluster.addUser(context.Background(), s.Prefix+"-"+name, s.Subject(">"))
		check(s.t, err)
		s.bundles[name] = bundle
	}
	return s.bundles[name]
}

// Connect signs in as a [Sandbox.User]. The bus is closed at the end of the test.
func (s *Sandbox) Connect(name string, options ...unibus.ConnectOption) *unibus.Bus {
	s.t.Helper()
	options = append(slices.Clip(options), unibus.Credentials(s.Credentials(name)))
	bus, err := unibus.Connect(context.Background(), options...)
	check(s.t, err)
	s.t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
		defer cancel()
		bus.Close(ctx)
	})
	return bus
}

func check(t TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal("unibustest:", err)
	}
}
