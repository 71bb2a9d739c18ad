package unibus

// These tests misstate the node's time, as chaos/tests/sdk/signed_times.rs does for the Rust SDK.

import (
	"testing"
	"time"

	v1 "unibus/v1"
)

// misdate makes a program believe that the nodes' clocks are off. The node would refuse a sign-in at that time, so the
// program keeps its token.
func (s *scene) misdate(program *Bus, by time.Duration) {
	falseMs := func() uint64 { return uint64(time.Now().Add(by).UnixMilli()) }
	program.conn.SetClock(falseMs())
	tell(&s.liar, func(challenge *v1.ChallengeResponse) { challenge.NowMs = falseMs() })
}

func isSince(began time.Time, timeMs uint64) bool {
	return began.UnixMilli() <= int64(timeMs) && int64(timeMs) <= time.Now().UnixMilli()
}

func TestRosterEventsStateTheTimeOfTheDevice(t *testing.T) {
	s := newScene(t)
	for _, by := range []time.Duration{time.Hour, -time.Hour} {
		program := s.diskless()
		s.misdate(program, by)
		began := time.Now()

		room := ok(program.EnsureRoom(s.ctx, unique("team.r")))
		done(room.AddMember(s.ctx, s.bob.name, RoleMember))

		s.beHonest()
		events, _ := s.roster(room)
		same(t, "creation", isSince(began, events[0].CreatedMs), true)
		same(t, "new member", isSince(began, events[len(events)-1].CreatedMs), true)
	}
}

func TestAnEncryptedRoomIsDatedAfterThePinnedOne(t *testing.T) {
	s := newScene(t)
	pinned, _ := s.roster(s.room)
	trust := s.trustFile(time.Hour)
	done(s.room.Remove(s.ctx))
	t.Setenv("UNIBUS_CREDENTIALS", s.alice.bundle)
	t.Setenv("UNIBUS_TRUST", trust)

	room := ok(connect(t).EnsureRoom(s.ctx, s.room.Subject()))

	events, _ := s.roster(room)
	same(t, "creation", events[0].CreatedMs, pinned[0].CreatedMs+uint64(time.Hour.Milliseconds())+1)
}

func TestANodeCannotDateASignedScheduleBack(t *testing.T) {
	s := newScene(t)
	program := s.diskless()
	state := s.stateOf(program)
	began := time.Now()

	s.misdate(program, -2*time.Minute)
	ok(state.Schedule(s.ctx, "hourly", Every(time.Hour), nil))
	same(t, "signed time", isSince(began, ok(state.Schedules(s.ctx, "")).Entries[0].terms.SignedMs), true)

	s.misdate(program, -time.Hour)
	fails(t, errorOf(state.Schedule(s.ctx, "late", Every(time.Hour), nil)), ErrInvalid, "ahead of the nodes' clocks")
	ok(state.Schedule(s.ctx, "fixed", At(began.Add(time.Hour)), nil))
	ok(state.Unschedule(s.ctx, "hourly"))
}
