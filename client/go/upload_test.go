package unibus

import (
	"bytes"
	"context"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"

	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

func (s *scene) size() uint64 { return ok(s.room.bus.lookUp(s.ctx, names.ByID(s.room.id))).SizeBytes }

// step is a reader without bytes, which lets a test act in the middle of an upload.
type step func()

func (act step) Read([]byte) (int, error) {
	act()
	return 0, io.EOF
}

func zeros(count int) io.Reader { return bytes.NewBuffer(make([]byte, count)) }

func TestABrokenUploadKeepsTheLastFileAndLeavesNoParts(t *testing.T) {
	s := newScene(t, RetainBytes(4<<20))
	kept := ok(s.room.PutFile(s.ctx, "dump", zeros(3<<20)))
	before := s.size()
	// The parts of a stream arrive before its end, so they are in no temporary copy.
	sent := step(func() { await(s.ctx, func() bool { return s.size() > before+2<<20 }) })
	brief, cancel := context.WithCancel(s.ctx)
	defer cancel()

	ends := map[Code]io.Reader{ErrInvalid: iotest.ErrReader(io.ErrClosedPipe), ErrCancelled: step(cancel)}
	for code, end := range ends {
		ctx := s.ctx
		if code == ErrCancelled {
			ctx = brief
		}
		err := errorOf(s.room.PutFile(ctx, "dump", io.MultiReader(zeros(3<<20), sent, end)))

		fails(t, err, code, "")
		same(t, "happened", err.(*Error).Happened, HappenedNone)
		await(soon(t), func() bool { return s.size() == before })
		same(t, "the last file", ok(s.room.CopyFile(s.ctx, kept.Sequence, io.Discard)).Size, 3<<20)
	}
}

func TestAnUploadWhosePartsArePurgedIsNoLostReply(t *testing.T) {
	s := newScene(t)
	purge := step(func() {
		await(s.ctx, func() bool { return s.size() > partBytes })
		s.alice.ctl("room", "purge", s.room.Subject(), "--before", "latest", "--yes")
	})

	err := errorOf(s.room.PutFile(s.ctx, "dump", io.MultiReader(zeros(1<<20), purge, zeros(1<<20))))

	fails(t, err, ErrOutOfRange, "no longer has all its parts")
	same(t, "speaks of a reply", strings.Contains(err.Error(), "reply"), false)
}

func TestAWorkQueueHoldsAFileUntilItIsDone(t *testing.T) {
	s := newScene(t, WorkQueue())
	content := signed.Random(3*partBytes + 1)
	ok(s.room.PutFile(s.ctx, "job", bytes.NewReader(content)))

	var bodies [][]byte
	done(s.room.Consumer("w").Run(s.ctx, func(_ context.Context, m *Message) error {
		bodies = append(bodies, ok(m.Body()))
		return nil
	}, UntilEmpty()))

	same(t, "has its content", len(bodies) == 1 && bytes.Equal(bodies[0], content), true)
	await(soon(t), func() bool { return s.size() < partBytes })
}

func TestAnEmptyPartMeansThatTheFileWasDeleted(t *testing.T) {
	s := newScene(t)
	file := ok(s.room.PutFile(s.ctx, "dump", zeros(10)))
	room := ok(s.diskless().Room(s.ctx, s.room.Subject()))
	tell(&s.liar, func(answer *v1.FetchRangeResponse) {
		if part := answer.Deliveries[0].GetPart(); part != nil {
			part.Body = nil
		}
	})

	fails(t, errorOf(room.CopyFile(s.ctx, file.Sequence, io.Discard)), ErrOutOfRange, "the file was deleted")
}

func TestARefusedStreamPushesNothingOut(t *testing.T) {
	s := newScene(t, RetainBytes(10<<20))
	// A buffer cannot tell its size.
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
	before := s.size()

	_, err := s.room.PutFile(s.ctx, "second", bytes.NewBuffer(make([]byte, 900<<10)))

	fails(t, err, ErrDiskFull, "quota")
	fails(t, err, ErrDiskFull, "bytes with the overhead")
	await(soon(t), func() bool { return s.size() == before })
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

func TestARepeatedFileIsNotUploadedAgain(t *testing.T) {
	for _, options := range [][]RoomOption{nil, {Plaintext()}} {
		s := newScene(t, options...)
		user{}.ctl("policy", "quota", s.room.Subject(), "--room-bytes", "1MiB")
		content := signed.Random(700 << 10)
		first := ok(s.room.PutFile(s.ctx, "a", bytes.NewReader(content), ID("file")))

		again := ok(s.room.PutFile(s.ctx, "a", bytes.NewReader(content), ID("file")))
		same(t, "the repetition", again, File{Name: "a", Size: first.Size, Sequence: first.Sequence, Duplicate: true})
		fails(t, errorOf(s.room.PutFile(s.ctx, "a", bytes.NewReader(content[1:]), ID("file"))), ErrIDReused, "")
	}
}
