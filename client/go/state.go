package unibus

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

const nameBytesMax = 255

const (
	keyKind      = v1.StateKind_STATE_KIND_KEY
	lockKind     = v1.StateKind_STATE_KIND_LOCK
	scheduleKind = v1.StateKind_STATE_KIND_SCHEDULE
)

// State holds the keys, locks and schedules of one stored room. In an encrypted room the nodes can read their names
// and times, but not their values.
type State struct {
	room    *Room
	conn    *transport.Conn
	service v1.StateServiceClient
	// seals is nil in a room that is neither encrypted nor signed.
	seals  *e2e.Entries
	leader atomic.Uint64

	mu sync.Mutex
	// position is the highest one that nodes have stated.
	position uint64
	// idle holds the writers that have no write in flight.
	idle []stateWriter
}

// State opens the room's keys, locks and schedules. In an encrypted room it also gives their encryption keys to the
// members who lack them. Keep the result, because each call asks the nodes.
func (r *Room) State(ctx context.Context) (*State, error) {
	if !r.info.Policy.Persist {
		err := fault.New(fault.Invalid, "room %s is ephemeral, and stores no keys, locks or schedules", r.Subject())
		return nil, fault.Advise(err, "use a stored room")
	}
	s := &State{room: r, conn: r.bus.conn, service: v1.NewStateServiceClient(r.bus.conn)}
	s.leader.Store(r.info.Leader)

	if r.protection != e2e.Plaintext {
		var err error
		if s.seals, err = r.bus.keys.NewEntries(r.id, r.protection); err != nil {
			return nil, err
		}
		s.seals.ShareOrWarn(ctx)
	}
	r.state.CompareAndSwap(nil, s)
	return r.state.Load(), nil
}

// Entry is a key, a held lock or a schedule. If [Entry.Value] returns an error, only the nodes vouch for its fields.
type Entry struct {
	Name string
	// Revision belongs to the last change. For a lock it is the fencing token.
	Revision uint64
	// User has made that change at Time.
	User string
	Time time.Time
	// Due is the time at which a key or lock expires, or a schedule fires next. It is zero if there is none.
	Due time.Time

	// When and Headers belong to a schedule, which has published Firings messages since it was put.
	When    When
	Headers []Header
	Firings uint64
	// Suspended is the reason why a schedule cannot fire. It resumes with [State.Resume], or when its author regains the
	// right to publish.
	Suspended string

	kind       v1.StateKind
	terms      *v1.StateTerms
	content    e2e.Envelope
	unreadable *Error
}

// Value returns the value of a key or a lock or the body of a schedule's messages, or the reason why this device
// cannot read it.
func (e *Entry) Value() ([]byte, error) {
	if e.unreadable != nil {
		return nil, e.unreadable
	}
	return e.content.Body, nil
}

func (e *Entry) isRefusedAs(refusal e2e.Refusal) bool {
	return e.unreadable != nil && e.unreadable.Refusal == string(refusal)
}

// String names the entry, and keeps its value out of logs.
func (e *Entry) String() string {
	return fmt.Sprintf("%s at revision %d", entryName(e.kind, e.Name), e.Revision)
}

func entryName(kind v1.StateKind, name string) string {
	return fmt.Sprintf("%s %.255q", strings.ToLower(strings.TrimPrefix(kind.String(), "STATE_KIND_")), name)
}

func checkEntryName(kind v1.StateKind, name string) error {
	if isText(name, nameBytesMax) && !strings.ContainsFunc(name, unicode.IsControl) {
		return nil
	}
	const problem = "%s: its name has %d bytes, expected 1 to 255 bytes of UTF-8 without control characters"
	return fault.New(fault.Invalid, problem, entryName(kind, name), len(name))
}

// dueTime converts a time of the API, in which 0 means never.
func dueTime(dueMs uint64) time.Time {
	if dueMs == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(dueMs))
}

// Get returns a key. The read is linearizable. The error is [ErrNotFound] only if the key is absent: a value that this
// device cannot read gives an error with a Refusal.
func (s *State) Get(ctx context.Context, key string) (*Entry, error) {
	entry, err := s.get(ctx, keyKind, key)
	if err == nil && entry.unreadable != nil {
		return nil, entry.unreadable
	}
	return entry, err
}

func (s *State) get(ctx context.Context, kind v1.StateKind, name string) (*Entry, error) {
	if err := checkEntryName(kind, name); err != nil {
		return nil, err
	}
	// The bound is taken before the request, so that concurrent reads do not accuse each other.
	var leastBasis e2e.Rank
	var generation int
	if s.hasBases(kind) {
		generation = s.seals.Bases.Generation()
		leastBasis = s.seals.Bases.OfKey(name)
	}
	request := &v1.GetStateRequest{RoomId: []byte(s.room.id), Kind: kind, Name: name}
	answer, err := s.service.GetState(ctx, request, s.route())
	if err != nil {
		return nil, fault.Harmless(err)
	}
	s.notePosition(answer.Position)
	if answer.Entry == nil {
		return nil, fault.New(fault.NotFound, "room %s has no %s", s.room.Subject(), entryName(kind, name))
	}

	// The signature is checked against the name that was asked for.
	answer.Entry.Kind = kind
	answer.Entry.Name = name
	defer s.saveBases()
	entry, err := s.open(ctx, answer.Entry, leastBasis)
	if err == nil && s.hasBases(kind) && entry.isRefusedAs(e2e.Rollback) && s.seals.Bases.Refresh() > generation {
		// A person has accepted older values since the bound was taken.
		return s.get(ctx, kind, name)
	}
	return entry, err
}

// open verifies and decrypts an entry. A key whose basis is below leastBasis is an old value.
func (s *State) open(ctx context.Context, stored *v1.StateEntry, leastBasis e2e.Rank) (*Entry, error) {
	terms := stored.Content.GetTerms()
	entry := &Entry{
		Name:      stored.Name,
		Revision:  stored.Revision,
		User:      stored.User,
		Time:      time.UnixMilli(int64(stored.TimeMs)),
		Due:       dueTime(stored.DueMs),
		When:      When{terms.GetTimetable()},
		Firings:   stored.Firings,
		Suspended: stored.Suspended,
		kind:      stored.Kind,
		terms:     terms,
	}
	entry.Headers = headersOf(terms.GetHeaders())
	if body := stored.Content.GetBody(); !s.isSealed(stored.Kind, body) {
		if len(terms.GetKeyringId()) > 0 {
			const problem = "%s is encrypted, but room %s was not when it was looked up"
			return nil, fault.New(fault.NotEncrypted, problem, entryName(stored.Kind, stored.Name), s.room.Subject())
		}
		entry.content = e2e.Envelope{Headers: terms.GetHeaders(), ID: terms.GetId(), Body: body}
		return entry, nil
	}

	content, refusal, err := s.seals.Open(ctx, stored)
	if err != nil {
		return nil, fault.Harmless(err)
	}
	if refusal == "" && s.hasBases(stored.Kind) {
		rank := e2e.RankOf(stored.Content)
		s.seals.Bases.Note(stored.Name, rank, terms.GetTtlMs() > 0)
		if rank < leastBasis {
			refusal = e2e.Rollback
		}
	}
	if refusal != "" {
		entry.unreadable = refusal.OfEntry(entryName(stored.Kind, stored.Name), s.room.Subject())
	} else {
		entry.content = content
		entry.Headers = headersOf(content.Headers)
	}
	return entry, nil
}

// isSealed reports whether an entry must be signed. A lock without a value is not.
func (s *State) isSealed(kind v1.StateKind, body []byte) bool {
	return s.seals != nil && (kind != lockKind || len(body) > 0)
}

func (s *State) hasBases(kind v1.StateKind) bool { return s.seals != nil && kind == keyKind }

func (s *State) saveBases() {
	if s.seals != nil {
		s.seals.Bases.Save()
	}
}

func (s *State) route() transport.Route {
	return transport.Route{Leader: s.leader.Load(), Patience: s.conn.Patience}
}

// notePosition records a position that a node has stated, and returns the highest one.
func (s *State) notePosition(position uint64) uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.position = max(s.position, position)
	return s.position
}

// Share gives the encryption keys of the state, and the room's naming key, to the members' devices that lack them, as far as
// this device has them. It returns the number of keyrings that it gave, counted once for each device.
func (s *State) Share(ctx context.Context) (int, error) {
	if !s.room.Encrypted() {
		return 0, nil
	}
	return s.room.bus.keys.ShareState(ctx, s.room.id)
}

// AcceptOlder makes this device accept values that are older than those it has seen, as is needed after a restore.
func (s *State) AcceptOlder() error {
	if s.seals == nil {
		return nil
	}
	return s.seals.Bases.Forget()
}
