package unibustest

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"strings"
	"testing"
	"time"

	"unibus"
)

func TestAProgramStartsDuringAnOutage(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	cluster := NewCluster(t)
	box := cluster.Sandbox(t)
	room, err := box.Connect("app").EnsureRoom(ctx, box.Subject("orders"))
	check(t, err)
	check(t, room.AddMember(ctx, box.User("late"), unibus.RoleReader))
	_, err = room.Publish(ctx, []byte("order"))
	check(t, err)

	cluster.StopNode(t)
	late := box.Connect("late", unibus.Lazy(), unibus.RetryFor(time.Millisecond))
	if _, err := late.Room(ctx, room.Subject()); !errors.Is(err, unibus.ErrUnreachable) {
		t.Errorf("found %v, expected UNREACHABLE", err)
	}
	stopped, stop := context.WithCancel(ctx)
	stop()
	check(t, late.Consumer(room.Subject(), "w").Run(stopped, nil))
	check(t, late.Close(ctx))

	late = box.Connect("late", unibus.Lazy())
	cluster.StartNode(t)
	for m, err := range late.Messages(ctx, box.Subject(">"), unibus.Earliest()) {
		check(t, err)
		if body, err := m.Body(); string(body) != "order" {
			t.Errorf("found %q and %v", body, err)
		}
		break
	}

	cluster.dev.Close()
	if _, err := os.Stat(cluster.dev.Dir); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("found %v, expected that the cluster's files are gone", err)
	}
}

func TestARequestOnAnOpenLineBlamesNoServiceForAnOutage(t *testing.T) {
	cluster := NewCluster(t)
	box := cluster.Sandbox(t)
	room, err := box.Connect("app").EnsureRoom(t.Context(), box.Subject("prices"), unibus.Ephemeral())
	check(t, err)
	request := func(expected unibus.Code) {
		brief, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		if _, err := room.Request(brief, nil); !errors.Is(err, expected) {
			t.Errorf("found %v, expected %s", err, expected)
		}
	}

	request(unibus.ErrNoReplier)
	cluster.StopNode(t)
	request(unibus.ErrUnreachable)
}

func TestTheLimitOfACallHoldsInAnOutage(t *testing.T) {
	cluster := NewCluster(t)
	box := cluster.Sandbox(t)
	bus := box.Connect("app", unibus.RetryFor(5*time.Minute))
	room, err := bus.EnsureRoom(t.Context(), box.Subject("orders"))
	check(t, err)
	state, err := room.State(t.Context())
	check(t, err)
	cluster.StopNode(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	brief, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()

	errs := make(chan error)
	report := func(_ any, err error) { errs <- err }
	go func() { report(room.Request(brief, nil)) }()
	go func() { report(state.Lock(ctx, "lock", unibus.LockWait(time.Second))) }()
	go func() { report(bus.Consumer(room.Subject(), "w").Fetch(ctx, 1, time.Second)) }()
	for range 3 {
		if err := <-errs; !errors.Is(err, unibus.ErrUnreachable) {
			t.Errorf("found %v, expected UNREACHABLE", err)
		}
	}
	cluster.StartNode(t)
}

func TestUsersShareOnlyTheRoomsUnderTheirPrefix(t *testing.T) {
	ctx := t.Context()
	box := New(t)
	api := box.Connect("api")
	worker := box.Connect("worker")
	share := func(subject string) error {
		room, err := api.EnsureRoom(ctx, subject)
		check(t, err)
		check(t, room.AddMember(ctx, worker.User(), unibus.RoleMember))
		_, err = worker.Room(ctx, subject)
		return err
	}

	check(t, share(box.Subject("orders")))
	if err := share("outside." + box.Prefix); !errors.Is(err, unibus.ErrForbidden) {
		t.Errorf("found %v, expected FORBIDDEN as in production", err)
	}
}

func TestAWrongProgramIsExplained(t *testing.T) {
	for program, says := range map[string]string{"/no/such/node": "set UNIBUS_TEST_NODE", "false": "has not answered"} {
		t.Setenv("UNIBUS_TEST_NODE", program)
		if _, err := start(); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%s: found %v, expected %q", program, err, says)
		}
	}
}

func TestAConstructedMessageHasNoRoom(t *testing.T) {
	if _, err := Message(nil).Reply(t.Context(), nil); !errors.Is(err, unibus.ErrInvalid) {
		t.Errorf("found %v, expected INVALID", err)
	}
}
