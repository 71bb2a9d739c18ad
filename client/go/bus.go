// Package unibus is the Go SDK of unibus. It signs in, fails over, resends without duplicates and encrypts end to end.
// All types are safe for concurrent use.
//
//	bus, err := unibus.Connect(ctx)
//	room, err := bus.EnsureRoom(ctx, "ops.jobs")
//	ack, err := room.Publish(ctx, body, unibus.ID("order-7"))
//	err = room.Consumer("workers").Run(ctx, handle, unibus.Parallel(8))
//
// The SDK logs through the default logger of [log/slog].
package unibus

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"unibus/internal/credentials"
	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/publish"
	"unibus/internal/recent"
	"unibus/internal/signed"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

const (
	defaultPatience = 30 * time.Second
	pageSize        = 1000
)

// Bus is a signed-in connection to a cluster.
type Bus struct {
	conn     *transport.Conn
	identity *signed.Identity
	unseen   unseen
	// closed is closed once the first Close has set closeErr.
	closed   chan struct{}
	closeErr error
	// accepting ends when Close begins, which stops the workers and services. All else works until isClosed is set.
	accepting     context.Context
	stopAccepting context.CancelFunc
	// workers counts the workers and services, and unfinished their jobs and requests whose result is not yet sent.
	workers    sync.WaitGroup
	unfinished atomic.Int64
	invited    invited
	publishers *publish.Group
	// rosterChanges counts the changes of members that the bus has made, or seen as a requester. Each ends the
	// invitations that it has received, because their sender may have lost its access.
	rosterChanges atomic.Uint64

	// keys depend on the cluster's id, so loadKeys sets them once a node has answered a sign-in. See start.
	keys      *e2e.Keys
	loadKeys  func() error
	isStarted atomic.Bool
	// signInHistory is the cluster's history at the last sign-in.
	signInHistory atomic.Uint64

	tracer       Tracer
	onConnection func(ConnectionEvent)
	verdict      atomic.Pointer[verdict]
	counters     counters
	waitWarnings throttle
	jobWarnings  throttle
	// batches has a key for each Batch with open jobs.
	batches sync.Map

	mu sync.Mutex
	// rooms holds the rooms in use by id, so that all lookups of a room share one publisher.
	rooms    recent.Map[Room]
	locks    map[*Lock]struct{}
	isClosed bool
	// lockRequests counts the requests for locks that are under way.
	lockRequests sync.WaitGroup
}

// ConnectOption is an option of [Connect].
type ConnectOption func(*connectOptions)

type connectOptions struct {
	profile      string
	bundle       *string
	patience     time.Duration
	dial         []grpc.DialOption
	isLazy       bool
	tracer       Tracer
	onConnection func(ConnectionEvent)
}

// Profile signs in with a profile of unibusctl. The empty name has no effect.
func Profile(name string) ConnectOption { return func(o *connectOptions) { o.profile = name } }

// Credentials signs in with a bundle from `unibusctl service new` that the program has fetched itself.
func Credentials(bundle string) ConnectOption { return func(o *connectOptions) { o.bundle = &bundle } }

// RetryFor sets the time for which a call is retried while the cluster does not answer. The default is 30 seconds.
func RetryFor(limit time.Duration) ConnectOption {
	return func(o *connectOptions) { o.patience = limit }
}

// Lazy lets a program start while the cluster is down: [Connect] only reads the credentials, and signs in in the
// background. [Consumer.Run] and [Bus.Messages] wait for that without a limit, and other calls as in any outage.
func Lazy() ConnectOption { return func(o *connectOptions) { o.isLazy = true } }

func apply[T any, O ~func(*T)](settings T, options []O) T {
	for _, option := range options {
		option(&settings)
	}
	return settings
}

// Connect signs in. Without options it uses the profile in UNIBUS_PROFILE, or else the credentials in the
// environment, or else the default profile. The context limits only this call.
func Connect(ctx context.Context, options ...ConnectOption) (*Bus, error) {
	o := apply(connectOptions{patience: defaultPatience}, options)
	var given *credentials.Credentials
	var err error
	switch {
	case o.patience <= 0:
		err = fault.New(fault.Invalid, "connect: RetryFor is %v, expected a positive time", o.patience)
	case o.bundle != nil && o.profile != "":
		err = fault.New(fault.Invalid, "connect: found both Profile and Credentials, expected one")
	case o.bundle != nil:
		given, err = credentials.FromBundle(*o.bundle)
	default:
		given, err = credentials.Load(ctx, o.profile)
	}
	if err != nil {
		return nil, err
	}
	trust, err := e2e.ParseTrust(given.Trust)
	if err != nil {
		return nil, err
	}

	conn, err := transport.New(given, o.patience, o.dial...)
	if err != nil {
		return nil, err
	}
	bus := &Bus{
		conn:         conn,
		identity:     given.Identity,
		closed:       make(chan struct{}),
		tracer:       cmp.Or[Tracer](o.tracer, noTracer{}),
		onConnection: o.onConnection,
		publishers:   publish.NewGroup(conn),
		locks:        map[*Lock]struct{}{},
	}
	bus.accepting, bus.stopAccepting = context.WithCancel(context.Background())
	conn.Trace = bus.tracer.Current
	conn.OnClosed = bus.handIn
	conn.OnSignIn = bus.noteHistory
	bus.loadKeys = sync.OnceValue(func() (err error) {
		bus.keys, err = e2e.New(conn, conn.Cluster(), given, trust)
		return err
	})

	if o.isLazy {
		bus.setVerdict(StateConnecting, nil)
	} else if err := bus.start(ctx, o.patience); err == nil {
		bus.setVerdict(StateConnected, nil)
	} else {
		conn.Close(err)
		return nil, err
	}
	go bus.monitor()
	return bus, nil
}

// start signs in for the first time, and checks the cluster against the trust file. It must precede each use of keys.
func (b *Bus) start(ctx context.Context, patience time.Duration) error {
	if b.isStarted.Load() {
		return nil
	}
	if err := b.conn.SignIn(ctx, patience); err != nil {
		return err
	}
	err := b.loadKeys()
	b.isStarted.Store(err == nil)
	return err
}

// User returns the name of the signed-in user.
func (b *Bus) User() string { return b.identity.Device.User }

// Conn returns a connection for the generated clients in package unibus/v1. It signs in, and retries unary calls at
// other nodes. It neither encrypts nor verifies anything.
func (b *Bus) Conn() grpc.ClientConnInterface { return b.conn }

func checkSubject(subject string) error {
	if names.IsSubject(subject) {
		return nil
	}
	return fault.New(fault.Invalid, "subject %.80q: expected 1 to 16 tokens of A-Z a-z 0-9 _ - joined by dots", subject)
}

func checkFilter(filter string) error {
	if names.IsFilter(filter) {
		return nil
	}
	const problem = "filter %.80q: expected a subject, with * for a token or a last > for the rest"
	return fault.New(fault.Invalid, problem, filter)
}

func (b *Bus) lookUp(ctx context.Context, room *v1.RoomRef) (*v1.Room, error) {
	if err := b.start(ctx, b.conn.Patience); err != nil {
		return nil, err
	}
	b.keys.Preload(b.conn.Life())
	answer, err := v1.NewRoomServiceClient(b.conn).GetRoom(ctx, &v1.GetRoomRequest{Room: room})
	return answer.GetRoom(), err
}

// Room finds a room and verifies it. It never creates one: the error is [ErrRoomNotFound] if the room does not exist
// or the user may not read it. It is [ErrForbidden] if the room's creator is not certified, or, for a service or an
// agent, is not entitled to its subject.
func (b *Bus) Room(ctx context.Context, subject string) (*Room, error) {
	if err := checkSubject(subject); err != nil {
		return nil, err
	}
	found, err := b.lookUp(ctx, names.BySubject(subject))
	if err != nil {
		return nil, err
	}
	return b.open(ctx, subject, found)
}

func (b *Bus) open(ctx context.Context, subject string, found *v1.Room) (*Room, error) {
	if found.GetPolicy() == nil {
		return nil, fault.New(fault.VersionSkew, "room %s: the node's answer has no policy", subject)
	}
	found.Subject = subject
	protection, err := b.keys.Resolve(ctx, subject, found)
	switch {
	case err != nil:
		return nil, err
	case protection == e2e.Letters:
		return nil, e2e.NoKeyrings(subject)
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	id := string(found.RoomId)
	known := b.rooms.Get(id)
	switch {
	case b.isClosed:
		return nil, publish.Closed()
	case known != nil && known.protection == protection && known.info.Subject == subject:
		return known, nil
	}
	room := &Room{bus: b, id: id, info: found, protection: protection, opening: make(chan struct{}, 1)}
	room.publisher = b.publishers.New(b.keys, found, protection)
	b.rooms.Put(id, room)
	return room, nil
}

// RoomOption is an option of [Bus.EnsureRoom].
type RoomOption func(*roomOptions)

type roomOptions struct {
	roomPolicy
	retention   retention
	idWindow    *time.Duration
	isWorkQueue bool
	isPrivate   bool
}

type roomPolicy struct{ Encrypted, Stored, Signed, ShareHistory bool }

// Plaintext turns encryption off, so that the nodes can read the room's messages.
func Plaintext() RoomOption { return func(o *roomOptions) { o.Encrypted = false } }

// Ephemeral delivers each message only to the current subscribers, and stores none.
func Ephemeral() RoomOption { return func(o *roomOptions) { o.Stored = false } }

// Signed makes every message of a [Plaintext] room carry its sender's signature.
func Signed() RoomOption { return func(o *roomOptions) { o.Signed = true } }

// ShareHistory lets a new member of an encrypted room read its earlier messages.
func ShareHistory() RoomOption { return func(o *roomOptions) { o.ShareHistory = true } }

// Private creates the room without the spare admin, who could read it. Only its own admins can then rescue it.
func Private() RoomOption { return func(o *roomOptions) { o.isPrivate = true } }

// EnsureRoom returns a room, and creates it first if it does not exist. Without options the room is encrypted and
// stored. The error is [ErrAlreadyExists] if an existing room differs in its encryption or in an option that you pass,
// or if the user may not read it. All other settings are left to the room's admins.
//
// A new room gets the cluster's spare admin. For an existing room, the error is [ErrForbidden] unless this user or an
// entitled creator has created it, or an admin has certified it.
func (b *Bus) EnsureRoom(ctx context.Context, subject string, options ...RoomOption) (*Room, error) {
	wanted := apply(roomOptions{roomPolicy: roomPolicy{Encrypted: true, Stored: true}}, options)
	if err := checkSubject(subject); err != nil {
		return nil, err
	}
	if wanted.Signed && wanted.Encrypted {
		return nil, fault.New(fault.Invalid, "ensure room %s: only a Plaintext room can be Signed", subject)
	}
	if err := cmp.Or(wanted.checkRetention(subject), wanted.checkIDWindow(subject)); err != nil {
		return nil, err
	}

	found, err := b.lookUp(ctx, names.BySubject(subject))
	if errors.Is(err, fault.RoomNotFound) {
		room, taken := b.create(ctx, subject, wanted)
		if !errors.Is(taken, fault.AlreadyExists) {
			return room, taken
		}
		// Another program has created the room meanwhile, or the user is not a member.
		if found, err = b.lookUp(ctx, names.BySubject(subject)); err != nil {
			return nil, taken
		}
	}
	if err != nil {
		return nil, err
	}
	return b.adopt(ctx, subject, found, wanted)
}

// adopt opens an existing room if it has the wanted options.
func (b *Bus) adopt(ctx context.Context, subject string, found *v1.Room, wanted roomOptions) (*Room, error) {
	difference := cmp.Or(
		wanted.compare(subject, found.GetPolicy()),
		wanted.compareRetention(subject, found),
		wanted.compareIDWindow(subject, found),
	)
	if err := cmp.Or(b.keys.CheckAdoption(ctx, subject, found), difference); err != nil {
		return nil, err
	}
	room, err := b.open(ctx, subject, found)
	if err == nil && wanted.isPrivate {
		err = room.checkPrivate(ctx)
	}
	if err != nil {
		return nil, err
	}
	return room, nil
}

func (wanted roomPolicy) compare(subject string, policy *v1.RoomPolicy) error {
	existing := roomPolicy{policy.GetEncrypt(), policy.GetPersist(), policy.GetSign(), policy.GetShareHistory()}
	// No option names the default of a setting, so the room may have any value there.
	wanted.Stored = wanted.Stored && existing.Stored
	wanted.Signed = wanted.Signed || existing.Signed
	wanted.ShareHistory = wanted.ShareHistory || existing.ShareHistory
	if existing == wanted {
		return nil
	}
	const problem = "ensure room %s: the room exists with a different policy: found %+v, expected %+v"
	err := fault.New(fault.AlreadyExists, problem, subject, existing, wanted)
	if existing.ShareHistory = wanted.ShareHistory; existing == wanted && wanted.Encrypted {
		const remedy = "an admin of the room can change it: unibusctl room update %s --share-history %t"
		return fault.Advise(err, fmt.Sprintf(remedy, subject, wanted.ShareHistory))
	}
	return fault.Advise(err, "pass the options that the room has, or use another subject")
}

func (b *Bus) create(ctx context.Context, subject string, wanted roomOptions) (*Room, error) {
	// The id begins with 6 bytes of the time, so that rooms sort by age.
	now := uint64(time.Now().UnixMilli())
	e := &v1.RosterEvent{
		RoomId:                append(binary.BigEndian.AppendUint64(nil, now)[2:], signed.Random(10)...),
		Op:                    v1.RosterOp_ROSTER_OP_CREATE,
		Subject:               subject,
		SubjectUser:           b.User(),
		SubjectKeyFingerprint: b.identity.Device.UserKeyFingerprint,
		Role:                  v1.RoomRole_ROOM_ROLE_ADMIN,
		Policy: &v1.RoomPolicy{
			Encrypt:      wanted.Encrypted,
			Persist:      wanted.Stored,
			Sign:         wanted.Signed,
			ShareHistory: wanted.ShareHistory,
			Retention:    wanted.retention.wire(),
		},
	}
	if wanted.isWorkQueue {
		e.UntilAcked = new(true)
	}
	if wanted.idWindow != nil {
		e.IdWindowMs = new(uint64(wanted.idWindow.Milliseconds()))
	}
	if wanted.Encrypted {
		e.Keyrings = new(true)
		e.HidesIds = true
	}
	if err := b.keys.CheckNewRoom(ctx, subject, e.Policy); err != nil {
		return nil, err
	}

	request, err := b.signCreation(ctx, e, wanted.isPrivate)
	if err != nil {
		return nil, err
	}
	answer, err := v1.NewRoomServiceClient(b.conn).CreateRoom(ctx, request)
	if err != nil {
		return nil, err
	}
	created := cmp.Or(answer.Room, &v1.Room{})
	created.RoomId = e.RoomId
	created.Policy = e.Policy
	if err := b.keys.NoteCreation(e, request.Event, created.History); err != nil {
		return nil, fault.Uncertain(err)
	}
	return b.open(ctx, subject, created)
}

// RoomInfo describes a room as the nodes list it. [Bus.Room] verifies it.
type RoomInfo struct {
	Subject   string
	Encrypted bool
	Stored    bool
	Signed    bool
}

// Rooms lists the rooms that a filter selects and the user may read, in order of their subjects. The filter ">"
// selects all.
func (b *Bus) Rooms(ctx context.Context, filter string) ([]RoomInfo, error) {
	if err := checkFilter(filter); err != nil {
		return nil, err
	}
	if err := b.start(ctx, b.conn.Patience); err != nil {
		return nil, err
	}
	var rooms []RoomInfo
	request := &v1.ListRoomsRequest{Filter: filter, PageSize: pageSize}
	for {
		page, err := v1.NewRoomServiceClient(b.conn).ListRooms(ctx, request)
		if err != nil {
			return nil, err
		}
		for _, room := range page.Rooms {
			policy := room.Policy
			rooms = append(rooms, RoomInfo{room.Subject, policy.GetEncrypt(), policy.GetPersist(), policy.GetSign()})
		}
		if request.PageToken = page.NextPageToken; request.PageToken == "" {
			return rooms, nil
		}
	}
}
