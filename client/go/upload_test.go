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
