package unibus

import (
	"bytes"
	"context"
	"iter"
	"maps"
	"slices"
	"strings"
	"time"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	v1 "unibus/v1"
)

const (
	// One call waits this long for a change, so that a node which has died is noticed soon.
	changeWait = 2 * time.Second
	// A watch pauses this long after the cluster could not be reached for the whole time limit of a call.
	outagePause = 500 * time.Millisecond
	// An attempt at a snapshot fails if the room drops changes faster than its pages are read.
	snapshotAttemptsMax = 8
	// A watch keeps looking for this many missing keyrings. A member gives all that it has at once, so a few suffice.
	pendingMax = 8
)

// Snapshot holds entries as they were at one moment.
type Snapshot struct {
	// Revision is the moment, from which [AfterRevision] continues.
	Revision uint64
	// Entries are in order of their names, and include those whose values cannot be read.
	Entries []*Entry
}

// Change is an item of a watch. Exactly one of Snapshot, Put and Removed is set.
type Change struct {
	// Revision is the one from which [AfterRevision] continues.
	Revision uint64
	// Snapshot replaces all that the program knew. A watch begins with one, and sends another if it has fallen behind
	// the changes that the room keeps, if the cluster was restored, or if values that were unreadable for want of a key,
	// or because they were older, can now be read.
	Snapshot *Snapshot
	Put      *Entry
	Removed  *Removal
}

// Removal is the end of an entry.
type Removal struct {
	Name string
	// User has removed the entry. It is empty if the entry has expired.
	User string
}

// WatchOption is an option of [State.Watch] and [State.WatchLocks].
type WatchOption func(*watchOptions)

type watchOptions struct {
	// position is the one after the changes that were fetched. It is nil if a snapshot comes next.
	position *uint64
}

// AfterRevision continues after a revision that a list or an earlier watch has reached. A snapshot comes first only if
// the room no longer has all changes since then.
func AfterRevision(revision uint64) WatchOption {
	return func(o *watchOptions) { o.position = &revision }
}

// List returns the keys that begin with a prefix.
func (s *State) List(ctx context.Context, prefix string) (Snapshot, error) {
	return s.list(ctx, keyKind, prefix)
}

// Watch iterates over a snapshot of the keys that begin with a prefix, and then over each change. Once the cluster has
// answered, it waits out an outage of any length. The iteration ends after an error.
func (s *State) Watch(ctx context.Context, prefix string, options ...WatchOption) iter.Seq2[Change, error] {
	return s.watch(ctx, keyKind, prefix, options)
}

func (s *State) list(ctx context.Context, kind v1.StateKind, prefix string) (Snapshot, error) {
	if err := checkPrefix(prefix); err != nil {
		return Snapshot{}, err
	}
	return (&watcher{state: s, kind: kind, prefix: prefix}).snapshot(ctx)
}

func (s *State) watch(
	ctx context.Context, kind v1.StateKind, prefix string, options []WatchOption,
) iter.Seq2[Change, error] {
	return func(yield func(Change, error) bool) {
		if err := checkPrefix(prefix); err != nil {
			yield(Change{}, err)
			return
		}
		ctx, cancel := s.conn.Bind(ctx)
		defer cancel(nil)
		w := &watcher{watchOptions: apply(watchOptions{}, options), state: s, kind: kind, prefix: prefix}
		w.leastBases = e2e.Bounds{}
		if s.hasBases(kind) {
			w.generation = s.seals.Bases.Generation()
		}
		for {
			if change, err := w.next(ctx); !yield(change, err) || err != nil {
				return
			}
		}
	}
}

func checkPrefix(prefix string) error {
	if prefix == "" || isText(prefix, nameBytesMax) {
		return nil
	}
	return fault.New(fault.Invalid, "prefix %.80q: found %d bytes, expected up to 255 of UTF-8", prefix, len(prefix))
}

type watcher struct {
	watchOptions
	state  *State
	kind   v1.StateKind
	prefix string

	fetched    []*v1.StateEntry
	leastBases e2e.Bounds
	hasBegun   bool

	// pending holds an entry that was delivered as unreadable for each keyring that this device lacked.
	pending []*v1.StateEntry
	// generation is that of leastBases. hasRefusedOld is set if a value was below them since the last snapshot began.
	generation    int
	hasRefusedOld bool
}

func (w *watcher) next(ctx context.Context) (Change, error) {
	for ctx.Err() == nil {
		change, err := w.advance(ctx)
		switch {
		case err == nil && change != Change{}:
			return change, nil
		case err == nil:
		case !w.hasBegun || !fault.IsTransient(err):
			return Change{}, err
		default:
			w.state.room.bus.noteWaiting("a watch", "room", w.state.room.Subject(), "error", err)
			sleep(ctx, outagePause)
		}
	}
	return Change{}, fault.Ended(ctx)
}

// advance returns the next item, or the zero value after it has fetched changes. An error leaves its place unchanged.
func (w *watcher) advance(ctx context.Context) (Change, error) {
	if len(w.fetched) > 0 {
		change, err := w.open(ctx, w.fetched[0])
		if err == nil {
			w.fetched = w.fetched[1:]
		}
		return change, err
	}
	if w.position == nil {
		snapshot, err := w.snapshot(ctx)
		return Change{Revision: snapshot.Revision, Snapshot: &snapshot}, err
	}

	if canReadMore, err := w.canReadMore(ctx); err != nil {
		return Change{}, err
	} else if canReadMore {
		w.position = nil
		return Change{}, nil
	}

	w.state.saveBases()
	answer, err := w.state.changes(ctx, w.kind, w.prefix, *w.position, changeWait)
	if err != nil {
		return Change{}, err
	}
	w.hasBegun = true
	w.fetched = answer.Changes
	w.position = &answer.Position
	if answer.IsReset {
		w.position = nil
	}
	return Change{}, nil
}

// canReadMore reports whether a value that was delivered as unreadable has become readable.
func (w *watcher) canReadMore(ctx context.Context) (bool, error) {
	for _, stored := range w.pending {
		entry, err := w.state.open(ctx, stored, "")
		if err != nil || !entry.isRefusedAs(e2e.KeyPending) {
			return err == nil, err
		}
	}
	return w.hasRefusedOld && w.state.seals.Bases.Refresh() > w.generation, nil
}

func (w *watcher) open(ctx context.Context, stored *v1.StateEntry) (Change, error) {
	if stored.Content == nil {
		return Change{Revision: stored.Revision, Removed: &Removal{stored.Name, stored.User}}, nil
	}
	entry, err := w.openPut(ctx, stored)
	return Change{Revision: stored.Revision, Put: entry}, err
}

// openPut opens an entry, and notes that the next value of its key must be a newer one.
func (w *watcher) openPut(ctx context.Context, stored *v1.StateEntry) (*Entry, error) {
	entry, err := w.state.open(ctx, stored, w.leastBases[stored.Name])
	if err != nil {
		return nil, err
	}
	hasSameKeyring := func(other *v1.StateEntry) bool {
		return bytes.Equal(other.Content.GetTerms().GetKeyringId(), entry.terms.GetKeyringId())
	}
	switch {
	case entry.unreadable == nil && w.state.hasBases(w.kind):
		w.leastBases.Raise(entry.Name, e2e.RankAfter(entry.terms.GetBasis()))
	case entry.isRefusedAs(e2e.Rollback):
		w.hasRefusedOld = true
	case entry.isRefusedAs(e2e.KeyPending):
		if len(w.pending) < pendingMax && !slices.ContainsFunc(w.pending, hasSameKeyring) {
			w.pending = append(w.pending, stored)
		}
	}
	return entry, nil
}

// snapshot reads a snapshot, after which the watch continues.
func (w *watcher) snapshot(ctx context.Context) (Snapshot, error) {
	if w.state.hasBases(w.kind) {
		w.generation = w.state.seals.Bases.Refresh()
		w.leastBases = w.state.seals.Bases.OfPrefix(w.prefix)
	}
	for range snapshotAttemptsMax {
		stored, revision, err := w.readPages(ctx)
		if err != nil {
			return Snapshot{}, err
		} else if stored == nil {
			continue
		}

		w.pending = nil
		w.hasRefusedOld = false
		snapshot := Snapshot{Revision: revision}
		for _, name := range slices.Sorted(maps.Keys(stored)) {
			entry, err := w.openPut(ctx, stored[name])
			if err != nil {
				return Snapshot{}, err
			}
			snapshot.Entries = append(snapshot.Entries, entry)
			delete(stored, name)
		}
		w.state.saveBases()
		w.state.notePosition(revision)
		w.position = &revision
		w.hasBegun = true
		return snapshot, nil
	}
	const problem = "list the state of %s: it changes faster than this client reads it"
	err := fault.New(fault.Overloaded, problem, w.state.room.Subject())
	return Snapshot{}, fault.Advise(err, "choose a longer prefix, or try again later")
}

// readPages reads all pages, and applies the changes that were made meanwhile. The map is nil if the room no longer
// has those.
func (w *watcher) readPages(ctx context.Context) (map[string]*v1.StateEntry, uint64, error) {
	s := w.state
	entries := map[string]*v1.StateEntry{}
	var position, end uint64
	request := &v1.ListStateRequest{RoomId: []byte(s.room.id), Kind: w.kind, Prefix: w.prefix}
	for hasMore := true; hasMore; {
		page, err := s.service.ListState(ctx, request, s.route())
		if err != nil {
			return nil, 0, fault.Harmless(err)
		}
		if err := checkSelected(page.Entries, w.kind, w.prefix); err != nil {
			return nil, 0, err
		}
		if request.After == "" {
			position = page.Position
		}
		end = page.Position

		last := ""
		for _, entry := range page.Entries {
			last = entry.Name
			if entry.Revision <= position {
				entries[entry.Name] = entry
			}
		}
		hasMore = page.HasMore && last > request.After
		request.After = last
	}

	for position < end {
		answer, err := s.changes(ctx, w.kind, w.prefix, position, 0)
		if err != nil || answer.IsReset || answer.Position <= position {
			return nil, 0, err
		}
		for _, change := range answer.Changes {
			entries[change.Name] = change
			if change.Content == nil {
				delete(entries, change.Name)
			}
		}
		position = answer.Position
	}
	return entries, position, nil
}

// changes makes one call for the changes after a position.
func (s *State) changes(
	ctx context.Context, kind v1.StateKind, prefix string, after uint64, wait time.Duration,
) (*v1.WatchStateResponse, error) {
	answer, err := s.service.WatchState(ctx, &v1.WatchStateRequest{
		RoomId: []byte(s.room.id),
		Kind:   kind,
		Prefix: prefix,
		After:  after,
		WaitMs: uint32(millis(wait)),
	}, s.route())
	if err != nil {
		return nil, fault.Harmless(err)
	}
	s.notePosition(answer.Position)
	return answer, checkSelected(answer.Changes, kind, prefix)
}

// checkSelected refuses entries that were not asked for. Their signatures may be good, so only this check notices them.
func checkSelected(entries []*v1.StateEntry, kind v1.StateKind, prefix string) error {
	for _, entry := range entries {
		if entry.Kind != kind || !strings.HasPrefix(entry.Name, prefix) {
			const problem = "a node has returned the %s, which was not asked for"
			return fault.New(fault.Corrupt, problem, entryName(entry.Kind, entry.Name))
		}
	}
	return nil
}
