package unibus

import (
	"testing"

	v1 "unibus/v1"
)

func TestNothingIsSignedForAnotherRoomThatANodeCallsPlaintext(t *testing.T) {
	s := newScene(t)
	lobby := s.create(unique("team.lobby"))
	tell(&s.liar, func(answer *v1.GetRoomResponse) { answer.Room.RoomId = []byte(s.room.id) })
	s.disguise(lobby.Subject())
	disguised := ok(s.diskless().Room(s.ctx, lobby.Subject()))
	s.beHonest()

	fails(t, disguised.AddMember(s.ctx, s.eve.name, RoleMember), ErrCorrupt, "nothing was signed")
	same(t, "members", len(ok(s.room.listMembers(s.ctx))), 3)
}

func TestANodeCannotAnswerACreationWithAnotherRoom(t *testing.T) {
	s := newScene(t)
	subject := unique("team.r")
	alice := s.diskless()
	tell(&s.liar, func(answer *v1.CreateRoomResponse) { answer.Room.RoomId = []byte(s.room.id) })
	created := ok(alice.EnsureRoom(s.ctx, subject, Plaintext()))
	same(t, "room", created.id, ok(s.diskless().Room(s.ctx, subject)).id)
}
