package unibus

// These tests misstate the node's time, as chaos/tests/sdk/signed_times.rs does for the Rust SDK.

import (
	"encoding/json"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"unibus/internal/names"
	v1 "unibus/v1"
)

// misdate makes a program believe that the nodes' clocks are off. The node would refuse a sign-in at that time, so the
// program keeps its token.
func (s *scene) misdate(program *Bus, by time.Duration) {
	falseMs := func() uint64 { return uint64(time.Now().Add(by).UnixMilli()) }
	program.conn.SetClock(falseMs())
	tell(&s.liar, func(challenge *v1.ChallengeResponse) { challenge.NowMs = falseMs() })
}

// eventTimes returns the signed times of a room's roster events.
func (s *scene) eventTimes(room *Room) (times []uint64) {
	request := &v1.ReadRosterRequest{Room: names.ByID(room.id)}
	for _, entry := range ok(v1.NewRoomServiceClient(room.bus.conn).ReadRoster(s.ctx, request)).Entries {
		e := &v1.RosterEvent{}
		done(proto.Unmarshal(entry.Event.Payload, e))
		times = append(times, e.CreatedMs)
	}
	return times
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
		times := s.eventTimes(room)
		same(t, "creation", isSince(began, times[0]), true)
		same(t, "new member", isSince(began, times[len(times)-1]), true)
	}
}

func TestAnEncryptedRoomIsDatedAfterThePinnedOne(t *testing.T) {
	s := newScene(t)
	var trust map[string]any
	done(json.Unmarshal([]byte(s.alice.ctl("trust", "export")), &trust))
	pinnedMs := uint64(time.Now().Add(time.Hour).UnixMilli())
	for _, pinned := range trust["rooms"].([]any) {
		pinned.(map[string]any)["created_ms"] = pinnedMs
	}
	done(s.room.Remove(s.ctx))
	t.Setenv("UNIBUS_CREDENTIALS", s.alice.bundle)
	t.Setenv("UNIBUS_TRUST", string(ok(json.Marshal(trust))))

	room := ok(connect(t).EnsureRoom(s.ctx, s.room.Subject()))

	same(t, "creation", s.eventTimes(room)[0], pinnedMs+1)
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
