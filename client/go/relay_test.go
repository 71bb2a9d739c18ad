package unibus

// These tests put a relay between a fresh service and a real node. It alters each field of each answer, or replays the
// genuine answers about another room and user, as the walk's lying node does for the Rust SDK.

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

var allLies = flag.Bool("all-lies", false, "tell every lie about a field instead of a sample")

const (
	// The stride of the sample is a prime, so that it meets every kind of change.
	lieStride = 11
	// A lie may keep a call from ever ending, which breaks no promise.
	lieTimeout = 3 * time.Second
	liesAtOnce = 6
)

// tape holds the largest answer of each method.
type tape map[string]proto.Message

// relay records the traffic of one program, and passes each answer through a lie.
type relay struct {
	lie func(method string, answer proto.Message)

	mu       sync.Mutex
	answers  tape
	requests []proto.Message
}

func (r *relay) send(request any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.requests = append(r.requests, proto.Clone(request.(proto.Message)))
}

func (r *relay) sent() []proto.Message {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.requests)
}

func (r *relay) recorded() tape {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.answers)
}

func (r *relay) receive(method string, answer any, err error) error {
	// An altered address would send the test to another host.
	if err != nil || method == v1.ClusterService_GetTopology_FullMethodName {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	message := answer.(proto.Message)
	if proto.Size(message) >= proto.Size(r.answers[method]) {
		r.answers[method] = proto.Clone(message)
	}
	if r.lie != nil {
		r.lie(method, message)
	}
	if signedIn, isSignIn := answer.(*v1.SignInResponse); isSignIn {
		signedIn.Topology = nil
	}
	return nil
}

type relayedStream struct {
	grpc.ClientStream
	relay  *relay
	method string
}

func (s relayedStream) SendMsg(request any) error {
	s.relay.send(request)
	return s.ClientStream.SendMsg(request)
}

func (s relayedStream) RecvMsg(answer any) error {
	return s.relay.receive(s.method, answer, s.ClientStream.RecvMsg(answer))
}

func (r *relay) option() ConnectOption {
	r.answers = tape{}
	call := func(
		ctx context.Context, method string, request, answer any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
		options ...grpc.CallOption,
	) error {
		r.send(request)
		return r.receive(method, answer, invoke(ctx, method, request, answer, conn, options...))
	}
	stream := func(
		ctx context.Context, description *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		opened, err := open(ctx, description, conn, method, options...)
		return relayedStream{opened, r, method}, err
	}
	return func(o *connectOptions) {
		o.dial = append(o.dial, grpc.WithUnaryInterceptor(call), grpc.WithStreamInterceptor(stream))
	}
}

type field = protoreflect.FieldDescriptor

// below returns the message in a field, or the last one of a list, or nil.
func below(m protoreflect.Message, f field) protoreflect.Message {
	switch {
	case m == nil || f.Message() == nil || f.IsMap() || !m.Has(f):
		return nil
	case f.IsList():
		list := m.Get(f).List()
		return list.Get(list.Len() - 1).Message()
	}
	return m.Get(f).Message()
}

// fieldsOf returns the path of each field, and treats a signed document as one.
func fieldsOf(m protoreflect.Message) (paths [][]field) {
	if m == nil || m.Descriptor().Name() == "Signed" {
		return nil
	}
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		path := []field{fields.Get(i)}
		paths = append(paths, path)
		for _, rest := range fieldsOf(below(m, path[0])) {
			paths = append(paths, slices.Concat(path, rest))
		}
	}
	return paths
}

// holderOf returns the message that has the last field of a path, or nil.
func holderOf(answer proto.Message, path []field) protoreflect.Message {
	if answer == nil {
		return nil
	}
	m := answer.ProtoReflect()
	for _, f := range path[:len(path)-1] {
		m = below(m, f)
	}
	return m
}

// distort gives a field a value that no honest node would send.
func distort(m protoreflect.Message, f field) {
	set := func(value any) { m.Set(f, protoreflect.ValueOf(value)) }
	switch value := m.Get(f).Interface().(type) {
	case bool:
		set(!value)
	case uint32:
		set(uint32(math.MaxUint32))
	case uint64:
		set(uint64(math.MaxUint64))
	case protoreflect.EnumNumber:
		set(value + 1)
	case string:
		set(value + "x")
	case []byte:
		set(bytes.Repeat([]byte{7}, max(len(value), 1)))
	case protoreflect.Message:
		m.Set(f, m.NewField(f))
	case protoreflect.List:
		if value.Len() > 0 {
			value.Truncate(value.Len() - 1)
		}
	}
}

type lie struct {
	name string
	tell func(method string, answer proto.Message)
}

// fieldLies clears and distorts each field of the genuine answers, and gives it the value that it has in each decoy.
func fieldLies(genuine tape, decoys []tape) (lies []lie) {
	for _, method := range slices.Sorted(maps.Keys(genuine)) {
		for _, path := range fieldsOf(genuine[method].ProtoReflect()) {
			f := path[len(path)-1]
			add := func(how string, change func(protoreflect.Message, field)) {
				tell := func(called string, answer proto.Message) {
					if called == method && holderOf(answer, path) != nil {
						change(holderOf(answer, path), f)
					}
				}
				changed := proto.Clone(genuine[method])
				if tell(method, changed); !proto.Equal(changed, genuine[method]) {
					lies = append(lies, lie{fmt.Sprintf("%s: %s is %s", method, f.FullName(), how), tell})
				}
			}

			add("cleared", protoreflect.Message.Clear)
			add("distorted", distort)
			for i, decoy := range decoys {
				add(fmt.Sprint("that of decoy ", i), func(m protoreflect.Message, f field) {
					if other := holderOf(proto.Clone(decoy[method]), path); other != nil && other.Has(f) {
						m.Set(f, other.Get(f))
					}
				})
			}
		}
	}
	return lies
}

// replays gives a decoy's answers to one method, or to all that follow the sign-in.
func replays(decoys []tape) (lies []lie) {
	const all = "every method"
	for i, decoy := range decoys {
		for _, method := range append(slices.Sorted(maps.Keys(decoy)), all) {
			tell := func(called string, answer proto.Message) {
				if called == method || method == all && decoy[called] != nil && !strings.Contains(called, "AuthService") {
					proto.Reset(answer)
					proto.Merge(answer, decoy[called])
				}
			}
			lies = append(lies, lie{fmt.Sprintf("%s is answered as for decoy %d", method, i), tell})
		}
	}
	return lies
}

// target is a room, and the user whom a program is asked to add or remove.
type target struct {
	subject string
	// id is empty for a room that the program creates.
	id    string
	other user
}

func (to target) secret() []byte { return []byte("the secret of " + to.subject) }

var errDeceived = errors.New("the program was given content that no member has sent")

// check passes on the error of a read, and adds one for false content.
func (to target) check(content []byte, err error) error {
	if err == nil && !bytes.Equal(content, to.secret()) {
		return errDeceived
	}
	return err
}

type operation struct {
	name string
	// asks is the change of the roster that the program wants, if any.
	asks v1.RosterOp
	run  func(context.Context, *Room, target) error
	// focus names the methods that the sample lies about, if other operations cover the rest.
	focus []string
}

// skips reports whether the sample leaves a lie to other operations.
func (op operation) skips(one lie) bool {
	isAbout := func(method string) bool { return strings.Contains(one.name, method) }
	return !*allLies && op.focus != nil && !slices.ContainsFunc(op.focus, isAbout)
}

var operations = []operation{
	{name: "create", asks: v1.RosterOp_ROSTER_OP_CREATE, run: publishSecret},
	{name: "add", asks: v1.RosterOp_ROSTER_OP_ADD, run: func(ctx context.Context, room *Room, to target) error {
		return room.AddMember(ctx, to.other.name, RoleMember)
	}},
	{name: "remove", asks: v1.RosterOp_ROSTER_OP_REMOVE, run: func(ctx context.Context, room *Room, to target) error {
		if err := room.RemoveMember(ctx, to.other.name); err != nil {
			return err
		}
		return publishSecret(ctx, room, to)
	}},
	{name: "close", asks: v1.RosterOp_ROSTER_OP_CLOSE, run: func(ctx context.Context, room *Room, _ target) error {
		return room.Remove(ctx)
	}},
	{name: "publish", run: publishSecret},
	{name: "file", run: func(ctx context.Context, room *Room, to target) error {
		file, err := room.PutFile(ctx, "report", bytes.NewReader(to.secret()))
		var copied bytes.Buffer
		if err == nil {
			_, err = room.CopyFile(ctx, file.Sequence, &copied)
		}
		return to.check(copied.Bytes(), err)
	}},
	{name: "reply", run: func(ctx context.Context, room *Room, to target) error {
		for m, err := range room.Messages(ctx, Earliest(), UntilEnd()) {
			if err == nil {
				err = errors.Join(to.check(m.Body()), errorOf(m.Reply(ctx, to.secret())))
			}
			return err
		}
		return errors.New("found no message")
	}},
	{name: "work", run: func(ctx context.Context, room *Room, to target) error {
		ctx, stop := context.WithCancelCause(ctx)
		defer stop(nil)
		err := room.Consumer(unique("w")).Run(ctx, func(_ context.Context, m *Message) error {
			stop(to.check(m.Body()))
			return nil
		}, UntilEmpty())
		if context.Cause(ctx) == errDeceived {
			return errDeceived
		}
		return err
	}},
	{name: "state", run: func(ctx context.Context, room *Room, to target) error {
		state, err := room.State(ctx)
		if err != nil {
			return err
		}
		entry, err := state.Get(ctx, "key")
		if err == nil {
			err = to.check(entry.Value())
		}
		return errors.Join(err,
			errorOf(state.Put(ctx, unique("key"), to.secret())),
			errorOf(state.Schedule(ctx, "later", After(time.Hour), to.secret())))
	}},
	{name: "request", focus: []string{"/Subscribe", "/ListConsumers"}, run: requestSecret},
	{name: "lock", focus: []string{"/WriteState", "/GetState", "/RenewLock"}, run: lockWithSecret},
	{name: "watch", focus: []string{"/ListState", "/WatchState"}, run: watchSecret},
}

// requestSecret both serves and asks, so that the lies reach both sides.
func requestSecret(ctx context.Context, room *Room, to target) error {
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	answer := func(_ context.Context, m *Message) ([]byte, error) {
		if err := to.check(m.Body()); err != nil {
			stop(err)
		}
		return to.secret(), nil
	}
	starting, ready := context.WithCancel(ctx)
	defer ready()
	go func() { stop(room.Serve(ctx, answer, OnReady(ready))) }()
	<-starting.Done()

	reply, err := room.Request(ctx, to.secret())
	if err == nil {
		err = to.check(reply.Body())
	}
	return errors.Join(err, context.Cause(ctx))
}

func lockWithSecret(ctx context.Context, room *Room, to target) error {
	state, err := room.State(ctx)
	if err != nil {
		return err
	}
	lock, err := state.Lock(ctx, "leader", LockValue(to.secret()), LockWait(0))
	if err != nil {
		return err
	}
	holder, err := state.Holder(ctx, "leader")
	if err == nil {
		// A lock without a value is not signed, so a node can withhold the value, but cannot invent one.
		if value, unreadable := holder.Value(); len(value) > 0 || unreadable != nil {
			err = to.check(value, unreadable)
		}
	}
	return errors.Join(err, errorOf(lock.renew(ctx)), lock.Release(ctx))
}

// watchSecret reads a snapshot, and then one change.
func watchSecret(ctx context.Context, room *Room, to target) error {
	state, err := room.State(ctx)
	if err != nil {
		return err
	}
	for change, err := range state.Watch(ctx, "key") {
		switch {
		case err != nil || change.Removed != nil:
			return err
		case change.Put != nil:
			return to.check(change.Put.Value())
		}
		for _, entry := range change.Snapshot.Entries {
			err = errors.Join(err, to.check(entry.Value()))
		}
		if err = errors.Join(err, errorOf(state.Put(ctx, "key", to.secret()))); err != nil {
			return err
		}
	}
	return errors.New("found no change")
}

func publishSecret(ctx context.Context, room *Room, to target) error {
	return errorOf(room.Publish(ctx, to.secret()))
}

// trial lies to the service of an isolated scene during one operation.
type trial struct {
	*isolatedScene
	operation
	// owners names the user of each device id, stand-in id and fingerprint, apart from eve's.
	owners map[string]string
}

func (s *isolatedScene) ownersOfKeys() map[string]string {
	owners := map[string]string{}
	for _, name := range []string{s.admin.User(), rootUser, s.alice.name, s.bob.name} {
		shown := s.devicesOf(user{name: name})
		fingerprint := signed.Sum(shown.UserKey)
		owners[string(fingerprint[:])] = name
		owners[string(signed.ShortID(shown.UserKey))] = name
		for _, document := range shown.Bundles {
			device := &v1.DeviceBundle{}
			done(signed.Peek(document, device))
			owners[string(device.DeviceId)] = name
		}
	}
	return owners
}

// prepare makes a room of the cluster's admin that alice administers too. Eve is a member of each decoy.
func (c trial) prepare(other user, option RoomOption) target {
	to := target{subject: unique("team.r") + ".x", other: other}
	if c.asks == v1.RosterOp_ROSTER_OP_CREATE && other != c.eve {
		return to
	}
	room := ok(c.admin.EnsureRoom(c.ctx, to.subject, option))
	to.id = room.id
	done(room.AddMember(c.ctx, c.alice.name, RoleAdmin))
	if other == c.eve || c.asks == v1.RosterOp_ROSTER_OP_REMOVE {
		done(room.AddMember(c.ctx, other.name, RoleMember))
	}
	if c.asks == v1.RosterOp_ROSTER_OP_UNSPECIFIED || c.asks == v1.RosterOp_ROSTER_OP_ADD {
		done(publishSecret(c.ctx, room, to))
		ok(ok(room.State(c.ctx)).Put(c.ctx, "key", to.secret()))
	}
	return to
}

// play runs the operation in a program that has only its bundle.
func (c trial) play(ctx context.Context, through *relay, to target) error {
	bus, err := Connect(ctx, Credentials(c.alice.bundle), through.option())
	if err != nil {
		return err
	}
	defer bus.Close(ctx)
	room, err := bus.Room(ctx, to.subject)
	if to.id == "" {
		room, err = bus.EnsureRoom(ctx, to.subject)
	}
	if err != nil {
		return err
	}
	return c.run(ctx, room, to)
}

func (c trial) record(to target) tape {
	honest := &relay{}
	done(c.play(c.ctx, honest, to))
	return honest.recorded()
}

// isAsked reports whether the program has asked for a change of the roster.
func (c trial) isAsked(e *v1.RosterEvent, to target) bool {
	adds := func(name string, role v1.RoomRole) bool {
		return e.SubjectUser == name && c.owners[string(e.SubjectKeyFingerprint)] == name && e.Role == role
	}
	switch {
	case string(e.RoomId) != to.id:
		return false
	case c.asks == v1.RosterOp_ROSTER_OP_CREATE && e.Op == v1.RosterOp_ROSTER_OP_ADD:
		return adds(rootUser, v1.RoomRole_ROOM_ROLE_ADMIN)
	case e.Op != c.asks:
		return false
	case e.Op == v1.RosterOp_ROSTER_OP_CREATE:
		return e.Subject == to.subject && proto.Equal(e.Policy, &v1.RoomPolicy{Encrypt: true, Persist: true})
	case e.Op == v1.RosterOp_ROSTER_OP_ADD:
		return adds(to.other.name, v1.RoomRole_ROOM_ROLE_MEMBER)
	}
	return e.Op == v1.RosterOp_ROSTER_OP_CLOSE || e.SubjectUser == to.other.name
}

// judge returns the first promise that a program's requests break.
func (c trial) judge(requests []proto.Message, to target) error {
	for _, request := range requests {
		if bytes.Contains(signed.Encode(request), to.secret()) {
			return fmt.Errorf("%T has plaintext", request)
		}
		switch request := request.(type) {
		case interface{ GetEvent() *v1.Signed }:
			e := &v1.RosterEvent{}
			done(signed.Peek(request.GetEvent(), e))
			if to.id == "" && e.Op == v1.RosterOp_ROSTER_OP_CREATE {
				to.id = string(e.RoomId)
			}
			if !c.isAsked(e, to) {
				return fmt.Errorf("the program has signed %v", e)
			}
			if creation, _ := request.(*v1.CreateRoomRequest); creation.GetSpareAdmin() != nil {
				if done(signed.Peek(creation.SpareAdmin, e)); !c.isAsked(e, to) {
					return fmt.Errorf("the program has signed %v", e)
				}
			}
		case interface{ GetWraps() []*v1.Wrap }:
			for _, wrap := range request.GetWraps() {
				owner := c.owners[string(wrap.To.DeviceId)]
				if owner == "" || owner == to.other.name && c.asks != v1.RosterOp_ROSTER_OP_ADD {
					return fmt.Errorf("the program has wrapped a key for %v", wrap.To)
				}
			}
		case *v1.PublishRequest:
			if id := request.RoomId; len(id) > 0 && string(id) != to.id {
				return errors.New("the program has published in another room")
			}
		}
	}
	return nil
}

func (c trial) tellLies(t *testing.T, offset int) {
	to := c.prepare(c.bob, ShareHistory())
	decoys := []tape{c.record(c.prepare(c.eve, ShareHistory())), c.record(c.prepare(c.eve, Plaintext()))}
	lies := replays(decoys)
	for i, one := range fieldLies(c.record(to), decoys) {
		if *allLies || i%lieStride == offset {
			lies = append(lies, one)
		}
	}
	lies = slices.DeleteFunc(lies, c.skips)
	t.Log(len(lies), "lies")

	slots := make(chan struct{}, liesAtOnce)
	var running sync.WaitGroup
	defer running.Wait()
	for i, one := range lies {
		// A room has a limited number of consumers. Programs in one room would also share their locks and requests.
		const liesPerRoom = 20
		if c.asks != v1.RosterOp_ROSTER_OP_UNSPECIFIED || c.focus != nil || i%liesPerRoom == 0 {
			to = c.prepare(c.bob, ShareHistory())
		}
		to := to
		slots <- struct{}{}
		running.Go(func() {
			defer func() { <-slots }()
			ctx, cancel := context.WithTimeout(c.ctx, lieTimeout)
			defer cancel()
			liar := &relay{lie: one.tell}
			if err := c.play(ctx, liar, to); errors.Is(err, errDeceived) {
				t.Errorf("%s: %v", one.name, err)
			}
			if err := c.judge(liar.sent(), to); err != nil {
				t.Errorf("%s: %v", one.name, err)
			}
		})
	}
}

func TestNoLieOfANodeChoosesAReader(t *testing.T) {
	s := newIsolatedScene(t)
	s.ctx = t.Context()
	owners := s.ownersOfKeys()
	var running sync.WaitGroup
	defer running.Wait()
	for i, op := range operations {
		running.Go(func() {
			t.Run(op.name, func(t *testing.T) { trial{s, op, owners}.tellLies(t, i%lieStride) })
		})
		// The small samples mostly wait for timeouts, so they overlap.
		if op.focus == nil || *allLies {
			running.Wait()
		}
	}
}
