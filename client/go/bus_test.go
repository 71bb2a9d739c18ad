package unibus

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/iotest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

func TestGoAndRustReadEachOther(t *testing.T) {
	ctx := limited(t)
	bob := newUser("bob")
	long := strings.Repeat("x", 3000)
	for _, options := range [][]RoomOption{{}, {Plaintext()}, {Plaintext(), Signed()}} {
		room := ok(connect(t).EnsureRoom(ctx, unique("both.r"), options...))
		done(room.AddMember(ctx, bob.name, RoleMember))
		ok(room.Publish(ctx, []byte("go"), WithHeader("empty", "")))
		ok(room.Publish(ctx, []byte(long)))
		bob.ctl("pub", room.Subject(), "rust", "--header", "a:b")

		read := bob.ctl("sub", room.Subject(), "--from", "earliest", "--until-end", "--raw")
		same(t, "Rust reads", read, "go"+long+"rust")
		same(t, "Go reads", texts(t, room), "go "+long+" rust")
	}
}

func TestFilesOfAwkwardSizesArriveWhole(t *testing.T) {
	ctx := limited(t)
	room := ok(connect(t).EnsureRoom(ctx, unique("files.r")))
	path := filepath.Join(t.TempDir(), "copy")
	for _, size := range []int{0, partBytes, partBytes + 1} {
		content := signed.Random(size)
		file := ok(room.PutFile(ctx, "data", bytes.NewReader(content)))
		same(t, "file", ok(room.GetFile(ctx, file.Sequence, path)), File{"data", int64(size), file.Sequence, false})
		same(t, "content", bytes.Equal(ok(os.ReadFile(path)), content), true)
	}
}

func TestAnAlteredFileLeavesNothing(t *testing.T) {
	ctx := limited(t)
	var nodes liar
	room := ok(connect(t, nodes.option()).EnsureRoom(ctx, unique("files.r")))
	file := ok(room.PutFile(ctx, "data", strings.NewReader("content")))
	tell(&nodes, func(answer *v1.FetchRangeResponse) { answer.Deliveries[0].GetPart().Body[0] ^= 1 })

	dir := t.TempDir()
	fails(t, errorOf(room.GetFile(ctx, file.Sequence, filepath.Join(dir, "copy"))), ErrCorrupt, "altered")
	same(t, "files", len(ok(os.ReadDir(dir))), 0)
}

// lossyStream breaks instead of passing on every fifth response.
type lossyStream struct {
	grpc.ClientStream
	responses *atomic.Int64
}

func (s lossyStream) RecvMsg(response any) error {
	if err := s.ClientStream.RecvMsg(response); err != nil || s.responses.Add(1)%5 != 0 {
		return err
	}
	return status.Error(codes.Unavailable, "the line broke")
}

func TestBrokenStreamsAndNewMembersLoseRepeatAndReorderNothing(t *testing.T) {
	ctx := limited(t)
	var responses atomic.Int64
	lose := func(
		ctx context.Context, d *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, d, conn, method, options...)
		return lossyStream{stream, &responses}, err
	}
	lossy := func(o *connectOptions) { o.dial = append(o.dial, grpc.WithStreamInterceptor(lose)) }
	room := ok(connect(t, lossy).EnsureRoom(ctx, unique("lossy.r")))
	elsewhere := ok(connect(t).Room(ctx, room.Subject()))
	bob := newUser("bob")

	var expected []string
	var pending []*Pending
	for i := range 3000 {
		if i == 1000 {
			ok(pending[0].Wait(ctx))
			done(elsewhere.AddMember(ctx, bob.name, RoleReader))
		}
		expected = append(expected, fmt.Sprint(i))
		pending = append(pending, ok(room.Enqueue(ctx, []byte(expected[i]))))
	}
	for _, answer := range pending {
		ok(answer.Wait(ctx))
	}
	same(t, "all in order", texts(t, room) == strings.Join(expected, " "), true)
	same(t, "streams broke", responses.Load() >= 10, true)
}

func TestAnIDStoresAMessageOnce(t *testing.T) {
	ctx := limited(t)
	room := ok(connect(t).EnsureRoom(ctx, unique("ids.r")))
	first := ok(room.Publish(ctx, []byte("a"), ID("order-7")))
	second := ok(room.Publish(ctx, []byte("a"), ID("order-7")))
	ok(room.Publish(ctx, []byte("b")))
	same(t, "duplicate", !first.Duplicate && second.Duplicate && first.Sequence == second.Sequence, true)
	same(t, "stored", texts(t, room), "a b")
}

func TestEarlierMessagesAreUnreadableUnlessShared(t *testing.T) {
	ctx := limited(t)
	bob := newUser("bob")
	for expected, options := range map[string][]RoomOption{"NOT_SHARED later": {}, "earlier later": {ShareHistory()}} {
		room := ok(connect(t).EnsureRoom(ctx, unique("late.r"), options...))
		ok(room.Publish(ctx, []byte("earlier")))
		done(room.AddMember(ctx, bob.name, RoleReader))
		ok(room.Publish(ctx, []byte("later")))
		same(t, "bob reads", texts(t, ok(bob.connect(t).Room(ctx, room.Subject()))), expected)
	}
}

func TestASealedIdentityReadsWhatWasSentBeforeItsFirstSignIn(t *testing.T) {
	ctx := limited(t)
	dir := t.TempDir()
	name := unique("carol")
	user{}.ctl("identity", "new", name, "--out", dir)
	user{}.ctl("user", "add", name, "--key", filepath.Join(dir, name+".pub"))
	room := ok(connect(t).EnsureRoom(ctx, unique("first.r")))
	done(room.AddMember(ctx, name, RoleReader))
	ok(room.Publish(ctx, []byte("welcome")))

	identity := filepath.Join(dir, name+".identity")
	passphrase := filepath.Join(dir, "passphrase")
	done(os.WriteFile(passphrase, []byte("correct horse battery\n"), 0o600))
	t.Setenv("UNIBUS_PASSPHRASE_FILE", passphrase)
	seal := exec.Command(filepath.Join(bin, "unibusctl"), "identity", "seal", identity)
	seal.Stdin = bytes.NewReader(ok(os.ReadFile(passphrase)))
	done(seal.Run())
	same(t, "sealed", bytes.Contains(ok(os.ReadFile(identity)), []byte("argon2id")), true)

	t.Setenv("UNIBUS_CREDENTIALS", newUser("other").bundle)
	t.Setenv("UNIBUS_IDENTITY_FILE", identity)
	same(t, "carol reads", texts(t, ok(connect(t).Room(ctx, room.Subject()))), "welcome")
}

func TestARoomWithLettersIsRefusedWithAWorkingRemedy(t *testing.T) {
	ctx := limited(t)
	subject := unique("letters.r")
	user{}.ctl("room", "create", subject, "--forward-secret")
	bus := connect(t)
	fails(t, errorOf(bus.Room(ctx, subject)), ErrInvalid, "unibusctl room update "+subject+" --keyrings")

	user{}.ctl("room", "update", subject, "--keyrings", "--yes")
	ok(ok(bus.Room(ctx, subject)).Publish(ctx, []byte("now")))
}

func TestOnlyAHandlerThatReturnsAcknowledges(t *testing.T) {
	ctx := limited(t)
	bus := connect(t)
	room := ok(bus.EnsureRoom(ctx, unique("jobs.r")))
	for _, job := range []string{"fine", "error", "panic", "hang", "dead"} {
		ok(room.Publish(ctx, []byte(job)))
	}

	consumer := room.Consumer("w", DeliveriesMax(1), RetryPause(10*time.Millisecond))
	handle := func(_ context.Context, m *Message) error {
		switch string(ok(m.Body())) {
		case "error":
			return errors.New("secret")
		case "panic":
			panic("secret")
		case "hang":
			<-ctx.Done()
		case "dead":
			return DeadLetter("hopeless")
		}
		return nil
	}

	done(consumer.Run(ctx, handle, Parallel(5), HandlerTimeout(time.Second), UntilEmpty()))
	var reasons []string
	for dead, err := range consumer.DeadLetters(ctx) {
		reasons = append(reasons, ok(dead, err).Reason)
	}
	const expected = "secret, the handler panicked, the handler did not finish within 1s, hopeless"
	same(t, "reasons", strings.Join(reasons, ", "), expected)
}

func TestAServiceAnswersGoAndRust(t *testing.T) {
	ctx := limited(t)
	room := ok(connect(t).EnsureRoom(ctx, unique("rpc.r"), Ephemeral()))
	// The time includes the first use of the room, which a busy machine delays.
	brief, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	fails(t, errorOf(room.Request(brief, nil)), ErrNoReplier, "no service")

	serving, stop := context.WithCancel(ctx)
	var service sync.WaitGroup
	service.Go(func() {
		done(room.Serve(serving, func(_ context.Context, m *Message) ([]byte, error) {
			if body := ok(m.Body()); len(body) > 0 {
				return bytes.ToUpper(body), nil
			}
			return nil, errors.New("secret")
		}))
	})
	defer service.Wait()
	defer stop()

	same(t, "Go", string(ok(ok(room.Request(ctx, []byte("go"))).Body())), "GO")
	same(t, "Rust", strings.TrimSpace(user{}.ctl("request", room.Subject(), "rust")), "RUST")
	failed, _ := errors.AsType[*ServiceError](errorOf(room.Request(ctx, nil)))
	same(t, "failure", *failed, ServiceError{"admin", "secret"})
}

func TestCloseWaitsForMessagesAndRefusesLaterCalls(t *testing.T) {
	ctx := limited(t)
	bus := connect(t)
	room := ok(bus.EnsureRoom(ctx, unique("close.r")))
	ok(room.Enqueue(ctx, []byte("in flight")))
	done(bus.Close(ctx))

	same(t, "stored", texts(t, ok(connect(t).Room(ctx, room.Subject()))), "in flight")
	fails(t, errorOf(room.Publish(ctx, nil)), ErrInvalid, "closed")
	fails(t, errorOf(bus.Room(ctx, room.Subject())), ErrInvalid, "closed")
	for _, err := range room.Messages(ctx) {
		fails(t, err, ErrInvalid, "closed")
	}
}

func TestCloseReportsFailuresThatNobodyHasAwaited(t *testing.T) {
	ctx := limited(t)
	for _, c := range []struct {
		isAwaited bool
		options   []RoomOption
	}{{true, nil}, {false, nil}, {true, []RoomOption{Plaintext()}}, {false, []RoomOption{Plaintext()}}} {
		bus := connect(t)
		room := ok(bus.EnsureRoom(ctx, unique("close.r"), c.options...))
		ok(room.Publish(ctx, []byte("a"), ID("taken")))
		pending := ok(room.Enqueue(ctx, []byte("b"), ID("taken")))
		if c.isAwaited {
			<-pending.judgement.given.Done()
			fails(t, errorOf(pending.Wait(ctx)), ErrIDReused, "")
			done(bus.Close(ctx))
		} else {
			fails(t, bus.Close(ctx), ErrIDReused, "close: 1 of the enqueued")
			fails(t, bus.Close(ctx), ErrIDReused, "close: 1 of the enqueued")
		}
	}
}

func TestASecondCloseWaitsForTheFirst(t *testing.T) {
	ctx := limited(t)
	var nodes liar
	bus := connect(t, nodes.option())
	room := ok(bus.EnsureRoom(ctx, unique("close.r")))
	released := make(chan struct{})
	tell(&nodes, func(any) { <-released })
	ok(room.Enqueue(ctx, []byte("in flight")))
	go bus.Close(ctx)
	for isClosed := false; !isClosed; time.Sleep(time.Millisecond) {
		bus.mu.Lock()
		isClosed = bus.isClosed
		bus.mu.Unlock()
	}

	brief, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
	defer cancel()
	fails(t, bus.Close(brief), ErrOutcomeUnknown, "an earlier Close")
	close(released)
	done(bus.Close(ctx))
	same(t, "stored", texts(t, ok(connect(t).Room(ctx, room.Subject()))), "in flight")
}

// cancelling ends a context with its first read.
type cancelling struct {
	*strings.Reader
	cancel func()
}

func (c cancelling) Read(p []byte) (int, error) {
	c.cancel()
	return c.Reader.Read(p)
}

func TestAFailedUploadRewindsItsSourceOrForbidsARetry(t *testing.T) {
	ctx := limited(t)
	room := ok(connect(t).EnsureRoom(ctx, unique("files.r")))
	for _, isSeeker := range []bool{true, false} {
		brief, cancel := context.WithCancel(ctx)
		defer cancel()
		var source io.Reader = cancelling{strings.NewReader("head content"), cancel}
		ok(source.(io.Seeker).Seek(int64(len("head ")), io.SeekStart))
		if !isSeeker {
			source = struct{ io.Reader }{source}
		}

		failed, _ := errors.AsType[*Error](errorOf(room.PutFile(brief, "data", source)))
		same(t, "may be repeated", failed.Retry != RetryNever, isSeeker)
		if isSeeker {
			var stored strings.Builder
			ok(room.CopyFile(ctx, ok(room.PutFile(ctx, "data", source)).Sequence, &stored))
			same(t, "content", stored.String(), "content")
		} else {
			fails(t, failed, ErrCancelled, "the source is consumed")
		}
	}

	err := errorOf(room.PutFile(ctx, "data", iotest.ErrReader(io.ErrClosedPipe)))
	fails(t, err, ErrInvalid, "the reader's error")
	same(t, "cause", errors.Is(err, io.ErrClosedPipe), true)
}

func TestACopyThatFailsHalfwayForbidsARetry(t *testing.T) {
	ctx := limited(t)
	var nodes liar
	room := ok(connect(t, nodes.option()).EnsureRoom(ctx, unique("files.r")))
	file := ok(room.PutFile(ctx, "data", bytes.NewReader(make([]byte, (partsPerFetch+1)*partBytes))))
	brief, cancel := context.WithCancel(ctx)
	defer cancel()
	tell(&nodes, func(*v1.FetchRangeResponse) { cancel() })

	failed, _ := errors.AsType[*Error](errorOf(room.CopyFile(brief, file.Sequence, io.Discard)))
	fails(t, failed, ErrCancelled, "the target holds unverified bytes")
	same(t, "retry", failed.Retry, RetryNever)
}

func TestUntilEmptyWaitsForRetriesAndReportsAMissingKey(t *testing.T) {
	t.Parallel()
	ctx := limited(t)
	bus := connect(t)
	prefix := unique("retry")
	room := ok(bus.EnsureRoom(ctx, prefix+".r", ShareHistory()))
	ok(room.Publish(ctx, []byte("job")))
	var deliveries []int
	handle := func(_ context.Context, m *Message) error {
		if deliveries = append(deliveries, m.Deliveries); m.Deliveries == 1 {
			return errors.New("not yet")
		}
		return nil
	}
	done(room.Consumer("one").Run(ctx, handle, UntilEmpty()))
	done(bus.Consumer(prefix+".>", "all").Run(ctx, handle, UntilEmpty()))
	same(t, "deliveries", fmt.Sprint(deliveries), "[1 2 1 2]")

	// Bob may have the history, but nobody has shared it.
	bob := newUser("bob")
	user{}.ctl("room", "update", room.Subject(), "--share-history", "false", "--yes")
	done(room.AddMember(ctx, bob.name, RoleMember))
	user{}.ctl("room", "update", room.Subject(), "--share-history", "true", "--yes")
	failed, _ := errors.AsType[*Error](bob.connect(t).Consumer(room.Subject(), "w").Run(ctx, handle, UntilEmpty()))
	same(t, "refusal", failed.Refusal, "KEY_PENDING")
	same(t, "retry", failed.Retry, RetryAfterRepair)
}

func TestBadDelaysAndRatesAndOlderNodesAreRefused(t *testing.T) {
	fails(t, RetryIn(-time.Second, "busy"), ErrInvalid, "negative")
	same(t, "a long delay", RetryIn(retryDelayMax+1, "busy"), RetryIn(retryDelayMax, "busy"))

	s := newScene(t, Plaintext())
	bus := s.diskless()
	run := func(filter, name string, option ConsumerOption) error {
		return bus.Consumer(filter, name, option).Run(s.ctx, nil, UntilEmpty())
	}
	for _, bad := range []rate{{-1, time.Second}, {0, time.Second}, {1, 1}, {1, 25 * time.Hour}} {
		fails(t, run(s.room.Subject(), "w", Rate(bad.count, bad.period)), ErrInvalid, "the rate is")
	}
	fails(t, run(s.room.Subject(), "bob/w", Rate(1, time.Second)), ErrInvalid, "owner")

	request := &v1.ListConsumersRequest{Room: names.ByID(s.room.id)}
	same(t, "consumers", len(ok(v1.NewConsumerServiceClient(bus.Conn()).ListConsumers(s.ctx, request)).Consumers), 0)
}

func TestAClusterOfAnOlderReleaseIsRefusedAtSignIn(t *testing.T) {
	s := newScene(t, Plaintext())
	tell(&s.liar, func(answer *v1.SignInResponse) { answer.FeatureLevel-- })
	_, err := Connect(s.ctx, Credentials(s.alice.bundle), s.option())
	fails(t, err, ErrVersionSkew, "upgrade all nodes")
}

func TestAFileWithARepeatedIDIsADuplicate(t *testing.T) {
	ctx := limited(t)
	room := ok(connect(t).EnsureRoom(ctx, unique("files.r")))
	first := ok(room.PutFile(ctx, "a", strings.NewReader("short"), ID("once")))
	second := ok(room.PutFile(ctx, "a", strings.NewReader("short"), ID("once")))
	kept := ok(room.PutFile(ctx, "b", strings.NewReader("much longer"), ID("once"), KeepFirst()))
	same(t, "first", first, File{"a", 5, first.Sequence, false})
	same(t, "second", second, File{"a", 5, first.Sequence, true})
	same(t, "kept", kept, File{"b", 11, first.Sequence, true})
	fails(t, errorOf(room.PutFile(ctx, "a", zeros(5), ID("once"))), ErrIDReused, "KeepFirst")
}

func TestAnotherPolicyIsRefusedWithAWorkingRemedy(t *testing.T) {
	ctx := limited(t)
	bus := connect(t)
	subject := ok(bus.EnsureRoom(ctx, unique("policy.r"))).Subject()
	fails(t, errorOf(bus.EnsureRoom(ctx, subject, Plaintext())), ErrAlreadyExists, "pass the options that the room has")
	fails(t, errorOf(bus.EnsureRoom(ctx, subject, ShareHistory())), ErrAlreadyExists, subject+" --share-history true")

	user{}.ctl("room", "update", subject, "--share-history", "true", "--yes")
	ok(bus.EnsureRoom(ctx, subject, ShareHistory()))
	ok(bus.EnsureRoom(ctx, subject))
}

func TestBadInputChangesNothing(t *testing.T) {
	ctx := limited(t)
	bus := connect(t)
	room := ok(bus.EnsureRoom(ctx, unique("bad.r")))
	cancelled, cancel := context.WithCancel(ctx)
	cancel()

	err := errorOf(room.Publish(cancelled, []byte("never")))
	same(t, "cancelled", errors.Is(err, context.Canceled) && errors.Is(err, ErrCancelled), true)
	fails(t, errorOf(room.Publish(ctx, make([]byte, bodyBytesMax+1))), ErrInvalid, "1 MiB")
	fails(t, errorOf(room.Publish(ctx, nil, WithHeader("a", "\xff"))), ErrInvalid, "UTF-8")
	fails(t, errorOf(room.Publish(ctx, nil, ID(""))), ErrInvalid, "id")
	fails(t, errorOf(bus.Room(ctx, "a..b")), ErrInvalid, "subject")
	fails(t, errorOf(bus.Room(ctx, "no.such.room")), ErrRoomNotFound, "")
	fails(t, errorOf(bus.EnsureRoom(ctx, room.Subject(), Plaintext())), ErrAlreadyExists, "different policy")
	fails(t, room.AddMember(ctx, "admin", "owner"), ErrInvalid, "role")
	same(t, "stored", texts(t, room), "")
}

func TestBadCredentialsAreExplainedAndNeverQuoted(t *testing.T) {
	bundle := newUser("bob").bundle
	exposed := filepath.Join(t.TempDir(), "bundle")
	done(errors.Join(os.WriteFile(exposed, []byte(bundle), 0o600), os.Chmod(exposed, 0o644)))
	for _, c := range []struct{ variable, value, says string }{
		{"HOME", t.TempDir(), "no profile"},
		{"UNIBUS_PROFILE", "missing", "profile list"},
		{"UNIBUS_CREDENTIALS", "", "empty"},
		{"UNIBUS_CREDENTIALS", bundle[:len(bundle)-8], "cut off"},
		{"UNIBUS_CREDENTIALS_FILE", bundle, "does not belong there"},
		{"UNIBUS_CREDENTIALS_FILE", exposed, "chmod 600"},
		{"UNIBUS_CREDENTIALS_COMMAND", "exit 3", "exit status 3"},
	} {
		t.Run(c.says, func(t *testing.T) {
			t.Setenv(c.variable, c.value)
			err := errorOf(Connect(limited(t)))
			fails(t, err, ErrInvalid, c.says)
			same(t, "quotes the secret", strings.Contains(fmt.Sprint(err), bundle[30:60]), false)
		})
	}
}

func TestARevokedWorkerIsToldSo(t *testing.T) {
	ctx := limited(t)
	worker := newUser("worker")
	room := ok(connect(t).EnsureRoom(ctx, unique("jobs.r")))
	done(room.AddMember(ctx, worker.name, RoleMember))
	ok(room.Publish(ctx, []byte("first")))

	// The second slot has a fetch waiting during the revocation.
	err := worker.connect(t).Consumer(room.Subject(), "w").Run(ctx, func(context.Context, *Message) error {
		user{}.ctl("user", "revoke", worker.name, "--yes")
		return errorOf(room.Publish(ctx, []byte("second")))
	}, Parallel(2))
	fails(t, err, ErrForbidden, "user "+worker.name+" is revoked")
}

func TestARevokedPublisherIsToldThatNothingWasStored(t *testing.T) {
	ctx := limited(t)
	writer := newUser("writer")
	owner := connect(t)
	bus := writer.connect(t)
	join := func(options ...RoomOption) *Room {
		room := ok(owner.EnsureRoom(ctx, unique("team.r"), append(options, Plaintext())...))
		done(room.AddMember(ctx, writer.name, RoleMember))
		return ok(bus.Room(ctx, room.Subject()))
	}
	// Only the first room has an open stream. The node refuses those of the others when they are opened.
	rooms := []*Room{join(), join(), join(Ephemeral())}
	ok(rooms[0].Publish(ctx, nil))

	user{}.ctl("user", "revoke", writer.name, "--yes")

	for _, room := range rooms {
		err := errorOf(room.Publish(ctx, nil))
		fails(t, err, ErrForbidden, "is revoked")
		same(t, "happened", fault.Of(err).Happened, fault.No)
	}
}
