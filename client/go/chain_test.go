package unibus

import (
	"testing"

	v1 "unibus/v1"
)

func TestNothingIsSignedForAnotherRoomThatANodeCallsPlaintext(t *testing.T) {
	s := newScene(t)
	lobby := s.create(unique("team.lobby"))
	tell(&s.liar, func(answer *v1.GetRoomResponse) {
		answer.Room.RoomId = []byte(s.room.id)
		answer.Room.Policy.Encrypt = false
	})
	disguised := ok(s.diskless().Room(s.ctx, lobby.Subject()))
	s.beHonest()

	fails(t, disguised.AddMember(s.ctx, s.eve.name, RoleMember), ErrCorrupt, "nothing was signed")
	same(t, "members", len(ok(s.room.listMembers(s.ctx))), 2)
}
