package unibus

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"unibus/internal/signed"
)

func TestARefusedStreamPushesNothingOut(t *testing.T) {
	s := newScene(t)
	s.alice.ctl("room", "update", s.room.Subject(), "--retain-bytes", "10MiB")
	// A buffer cannot tell its size, and this much does not stay in memory.
	content := signed.Random(9 << 20)
	kept := ok(s.room.PutFile(s.ctx, "kept", bytes.NewBuffer(content)))

	_, err := s.room.PutFile(s.ctx, "large", bytes.NewBuffer(make([]byte, 11<<20)))

	fails(t, err, ErrQuotaExceeded, "retention")
	path := filepath.Join(t.TempDir(), "kept")
	ok(s.room.GetFile(s.ctx, kept.Sequence, path))
	same(t, "the earlier file is whole", bytes.Equal(ok(os.ReadFile(path)), content), true)
}

func TestAFileThatWouldFillTheQuotaLeavesNoParts(t *testing.T) {
	s := newScene(t)
	user{}.ctl("policy", "quota", s.room.Subject(), "--room-bytes", "1MiB")
	ok(s.room.PutFile(s.ctx, "first", bytes.NewBuffer(make([]byte, 500<<10))))

	_, err := s.room.PutFile(s.ctx, "second", bytes.NewBuffer(make([]byte, 900<<10)))

	fails(t, err, ErrDiskFull, "quota")
	fails(t, err, ErrDiskFull, "bytes with the overhead")
	ok(s.room.PutFile(s.ctx, "third", bytes.NewBuffer(make([]byte, 400<<10))))
}

func TestAPublisherWaitsForAFullRoomInOrder(t *testing.T) {
	s := newScene(t)
	user{}.ctl("policy", "quota", s.room.Subject(), "--room-bytes", "20KiB")
	var pending []*Pending
	for range 20 {
		pending = append(pending, ok(s.room.Enqueue(s.ctx, make([]byte, 30<<10))))
	}
	first := ok(pending[0].Wait(s.ctx)).Sequence

	user{}.ctl("policy", "quota", s.room.Subject(), "--room-bytes", "none")

	for i, answer := range pending {
		same(t, "the sequence", ok(answer.Wait(s.ctx)).Sequence, first+uint64(i))
	}
}
