package unibus

import (
	"testing"
	"time"

	"unibus/internal/names"
)

func TestARoomIsEnsuredWithItsIDWindow(t *testing.T) {
	s := newScene(t, IDWindow(10*time.Minute))
	subject := s.room.Subject()
	ensure := func(options ...RoomOption) error { return errorOf(s.room.bus.EnsureRoom(s.ctx, subject, options...)) }

	same(t, "window", ok(s.room.bus.lookUp(s.ctx, names.BySubject(subject))).IdWindowMs, 600_000)
	done(ensure())
	done(ensure(IDWindow(10 * time.Minute)))
	fails(t, ensure(IDWindow(time.Hour)), ErrAlreadyExists, "found 10m0s, expected 1h0m0s")
	fails(t, ensure(IDWindow(0)), ErrInvalid, "expected 2m0s to 24h0m0s")
	fails(t, ensure(Ephemeral(), IDWindow(time.Hour)), ErrInvalid, "Ephemeral")
}
