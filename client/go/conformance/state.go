package main

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"runtime"
	"slices"
	"time"

	"unibus"
)

// stateRequest holds the fields that only requests about keys, locks and schedules have.
type stateRequest struct {
	Key, Zone string
	Value     []byte
	Cron      *string
	Fence     *unibus.Fence
	After     *uint64
	Forget    bool

	IfRevision *uint64       `json:"if_revision"`
	KeepExpiry bool          `json:"keep_expiry"`
	At         *int64        `json:"at_ms"`
	TTL        *milliseconds `json:"ttl_ms"`
	Wait       *milliseconds `json:"wait_ms"`
	In         *milliseconds `json:"after_ms"`
	Every      *milliseconds `json:"every_ms"`
}

func (d *driver) stateOf(ctx context.Context, room *unibus.Room) (state *unibus.State, err error) {
	d.locked(func() { state = d.states[room] })
	if state == nil {
		state, err = room.State(ctx)
		d.locked(func() { d.states[room] = state })
	}
	return state, err
}

func (d *driver) inState(ctx context.Context, room *unibus.Room, q request) (object, error) {
	state, err := d.stateOf(ctx, room)
	if err != nil {
		return nil, err
	}
	switch q.Op {
	case "kv_get":
		return describeFound(state.Get(ctx, q.Key))
	case "kv_put":
		return describeWritten(state.Put(ctx, q.Key, q.Value, writeOptions(q)...))
	case "kv_delete":
		return describeWritten(state.Delete(ctx, q.Key, writeOptions(q)...))
	case "kv_list":
		snapshot, err := state.List(ctx, q.Prefix)
		return describeSnapshot(snapshot), err
	case "kv_watch":
		var options []unibus.WatchOption
		if q.After != nil {
			options = append(options, unibus.AfterRevision(*q.After))
		}
		return object{}, d.follow(q, state.Watch(ctx, q.Prefix, options...))
	case "lock":
		return object{}, d.hold(ctx, state, q)
	case "holder":
		return describeFound(state.Holder(ctx, q.Name))
	case "watch_locks":
		return object{}, d.follow(q, state.WatchLocks(ctx, q.Prefix))
	case "break_lock":
		return describeWritten(state.BreakLock(ctx, q.Name))
	case "schedule":
		return describeWritten(state.Schedule(ctx, q.Name, when(q), q.Body, writeOptions(q)...))
	case "unschedule":
		return describeWritten(state.Unschedule(ctx, q.Name))
	case "resume":
		written, err := state.Resume(ctx, q.Name)
		if errors.Is(err, unibus.ErrNotFound) {
			err = nil
		}
		return describeWritten(written, err)
	case "reseal":
		resealed, err := state.Reseal(ctx)
		return object{"keys": resealed.Keys}, err
	case "accept_older":
		return object{}, state.AcceptOlder()
	case "locks":
		snapshot, err := state.Locks(ctx, q.Prefix)
		return describeSnapshot(snapshot), err
	case "schedules":
		snapshot, err := state.Schedules(ctx, q.Prefix)
		return describeSnapshot(snapshot), err
	}
	return nil, fmt.Errorf("unknown op %q", q.Op)
}

func writeOptions(q request) (options []unibus.WriteOption) {
	if q.IfRevision != nil {
		options = append(options, unibus.IfRevision(*q.IfRevision))
	}
	if q.Fence != nil {
		options = append(options, unibus.IfHeld(*q.Fence))
	}
	if q.TTL != nil {
		options = append(options, unibus.ExpireAfter(q.TTL.duration()))
	}
	if q.KeepExpiry {
		options = append(options, unibus.KeepExpiry())
	}
	for _, name := range slices.Sorted(maps.Keys(q.Headers)) {
		options = append(options, unibus.ScheduleHeader(name, q.Headers[name]))
	}
	return options
}

func when(q request) unibus.When {
	switch {
	case q.In != nil:
		return unibus.After(q.In.duration())
	case q.At != nil:
		return unibus.At(time.UnixMilli(*q.At))
	case q.Every != nil:
		return unibus.Every(q.Every.duration())
	case q.Cron != nil:
		return unibus.Cron(*q.Cron, q.Zone)
	}
	return unibus.When{}
}

func (d *driver) follow(q request, changes iter.Seq2[unibus.Change, error]) error {
	for change, err := range changes {
		switch {
		case err != nil:
			return err
		case change.Snapshot != nil:
			d.write(q, "item", object{"snapshot": describeSnapshot(*change.Snapshot)})
		case change.Put != nil:
			d.write(q, "item", object{"put": describeEntry(change.Put)})
		default:
			removed := object{"name": change.Removed.Name, "revision": change.Revision, "user": nil}
			if change.Removed.User != "" {
				removed["user"] = change.Removed.User
			}
			d.write(q, "item", object{"removed": removed})
		}
	}
	return nil
}

func (d *driver) hold(ctx context.Context, state *unibus.State, q request) error {
	options := []unibus.LockOption{unibus.LockValue(q.Value)}
	if q.TTL != nil {
		options = append(options, unibus.LockTTL(q.TTL.duration()))
	}
	if q.Wait != nil {
		options = append(options, unibus.LockWait(q.Wait.duration()))
	}
	lock, err := state.Lock(ctx, q.Name, options...)
	if err != nil {
		return err
	}
	d.write(q, "item", object{"held": object{"token": lock.Fence().Token}})
	if q.Forget {
		runtime.GC()
		return nil
	}

	select {
	case <-ctx.Done():
		return lock.Release(context.WithoutCancel(ctx))
	case <-lock.Context().Done():
		return context.Cause(lock.Context())
	}
}

func describeDue(due time.Time) any {
	if due.IsZero() {
		return nil
	}
	return due.UnixMilli()
}

func describeWritten(written unibus.Written, err error) (object, error) {
	return object{"revision": written.Revision, "due_ms": describeDue(written.Due)}, err
}

func describeFound(entry *unibus.Entry, err error) (object, error) {
	if errors.Is(err, unibus.ErrNotFound) {
		return object{"entry": nil}, nil
	} else if err != nil {
		return nil, byRefusal(err)
	}
	return object{"entry": describeEntry(entry)}, nil
}

// byRefusal makes the refusal of an unreadable value the code of its error, as the protocol has it.
func byRefusal(err error) error {
	e, ok := errors.AsType[*unibus.Error](err)
	if !ok || e.Refusal == "" {
		return err
	}
	named := *e
	named.Code = unibus.Code(e.Refusal)
	return &named
}

func describeEntry(e *unibus.Entry) object {
	described := object{"name": e.Name, "revision": e.Revision, "user": e.User, "due_ms": describeDue(e.Due)}
	if value, err := e.Value(); err != nil {
		described["unreadable"] = describe(byRefusal(err))["code"]
	} else {
		described["value"] = text(value)
	}
	return described
}

func describeSnapshot(snapshot unibus.Snapshot) object {
	entries := []object{}
	for _, entry := range snapshot.Entries {
		entries = append(entries, describeEntry(entry))
	}
	return object{"revision": snapshot.Revision, "entries": entries}
}
