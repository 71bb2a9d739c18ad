package e2e

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	v1 "unibus/v1"
)

// lateKeyrings is a node that has no keyring for its caller before a given time.
type lateKeyrings struct {
	*world
	arrival time.Time
}

func (n lateKeyrings) Invoke(ctx context.Context, method string, request, answer any, _ ...grpc.CallOption) error {
	if _, isKeyring := answer.(*v1.GetKeyringResponse); isKeyring && time.Now().Before(n.arrival) {
		return nil
	}
	return n.world.Invoke(ctx, method, request, answer)
}

func TestANewMemberWaitsForSharedHistoryUntilTheJoinIsTwentySecondsOld(t *testing.T) {
	for name, c := range map[string]struct {
		upload, wait time.Duration
		expected     string
	}{
		"a slow upload": {upload: 18 * time.Second, wait: 18 * time.Second, expected: "earlier"},
		"no upload":     {upload: time.Hour, wait: 20 * time.Second, expected: "KEY_PENDING"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t, &v1.RoomPolicy{Encrypt: true, Persist: true, ShareHistory: true})
				writer := w.writer(w.alice)
				first := seal(writer, 11, "earlier")
				second := seal(writer, 12, "earlier")
				w.add(w.alice, about(v1.RosterOp_ROSTER_OP_ADD, w.eve, memberRole))
				joinedAt := time.Now()
				for _, stored := range w.keyrings {
					ring, _ := w.alice.unlock(stored)
					wraps := w.alice.wraps(ring, []recipient{{key: w.eve.identity.Device.Curve25519Key}})
					stored.Wraps = append(stored.Wraps, wraps[0].Ciphertext)
				}
				w.eve.conn = lateKeyrings{w, joinedAt.Add(c.upload)}

				reader := w.eve.NewReader()
				w.reads(reader, first, c.expected)
				w.reads(reader, second, c.expected)

				if waited := time.Since(joinedAt); waited != c.wait {
					t.Errorf("waited %v, expected %v", waited, c.wait)
				}
			})
		})
	}
}
