package unibus

import (
	"strconv"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	v1 "unibus/v1"
)

func TestWaitingMessagesFormRunsThatGoAndRustRead(t *testing.T) {
	ctx := limited(t)
	bus := connect(t)
	room := ok(bus.EnsureRoom(ctx, unique("runs.r")))
	bob := newUser("bob")
	done(room.AddMember(ctx, bob.name, RoleReader))

	var expected []string
	publishBurst := func() (inRuns int) {
		var pending []*Pending
		for range 200 {
			body := strconv.Itoa(len(expected))
			expected = append(expected, body)
			pending = append(pending, ok(room.Enqueue(ctx, []byte(body), WithHeader("number", body))))
		}
		for _, answer := range pending {
			stored := ok(bus.fetchRange(ctx, room.id, ok(answer.Wait(ctx)).Sequence, 1))
			sealed := &v1.SealedBody{}
			done(proto.Unmarshal(stored[0].GetMessage().GetBody(), sealed))
			if len(sealed.Run.Path) > 0 {
				inRuns++
			}
		}
		return inRuns
	}
	same(t, "most messages are in runs", publishBurst() > 100, true)

	// The publisher learns of a new member only when the nodes reject its runs.
	user{}.ctl("room", "member", "add", room.Subject(), newUser("carol").name)
	same(t, "most rejected messages are in runs", publishBurst() > 100, true)

	same(t, "Go reads", texts(t, ok(bob.connect(t).Room(ctx, room.Subject()))), strings.Join(expected, " "))
	read := bob.ctl("sub", room.Subject(), "--from", "earliest", "--until-end", "--raw")
	same(t, "Rust reads", read, strings.Join(expected, ""))
}
