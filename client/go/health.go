package unibus

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"unibus/internal/fault"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

const (
	// A health call is retried for this time, which outlasts an election.
	healthPatience = time.Second
	probeInterval  = time.Second
	// Failures that end within this time are a failover, and no outage.
	outageMin = 5 * time.Second
	// A lasting condition is logged at this interval, and refused credentials are tried again at it.
	reminderInterval = time.Minute
)

// ConnectionState says whether a bus can use its cluster.
type ConnectionState string

// Only a [Lazy] bus is ever in StateConnecting.
const (
	StateConnecting   ConnectionState = "connecting"
	StateConnected    ConnectionState = "connected"
	StateDisconnected ConnectionState = "disconnected"
)

// EventKind is the kind of a [ConnectionEvent].
type EventKind string

const (
	// EventConnected is the first connection of a [Lazy] bus, without an outage before it.
	EventConnected EventKind = "connected"
	// EventDisconnected means that the cluster has been unavailable for 5 seconds, or refuses the credentials.
	EventDisconnected EventKind = "disconnected"
	// EventStillDisconnected follows once a minute.
	EventStillDisconnected EventKind = "still_disconnected"
	// EventReconnected ends an outage.
	EventReconnected EventKind = "reconnected"
)

// ConnectionEvent reports the beginning, the duration or the end of an outage.
type ConnectionEvent struct {
	Kind EventKind
	// Down is the duration of the outage so far.
	Down time.Duration
	// Err is the last failure, or nil if the cluster is available.
	Err error
}

// String returns the sentence that the SDK logs.
func (e ConnectionEvent) String() string {
	switch e.Kind {
	case EventDisconnected:
		return fmt.Sprintf("the cluster is unavailable: %v", e.Err)
	case EventStillDisconnected:
		return fmt.Sprintf("the cluster is still unavailable after %.0f s: %v", e.Down.Seconds(), e.Err)
	case EventReconnected:
		return fmt.Sprintf("the cluster is available again after %.0f s", e.Down.Seconds())
	}
	return "connected to the cluster"
}

// OnConnection calls a function for each event, in order. The bus notices no further change until the function returns.
func OnConnection(notify func(ConnectionEvent)) ConnectOption {
	return func(o *connectOptions) { o.onConnection = notify }
}

// Stats holds the state of a bus, and its counters since [Connect].
type Stats struct {
	State ConnectionState `json:"state"`
	// Published counts the messages and files that were handed to the bus, and Received the messages of subscriptions.
	Published uint64 `json:"published"`
	Received  uint64 `json:"received"`
	// JobsDone and JobsFailed count the results that the cluster has recorded.
	JobsDone   uint64 `json:"jobs_done"`
	JobsFailed uint64 `json:"jobs_failed"`
	// Requests counts the requests that were begun.
	Requests uint64 `json:"requests"`
	// Retries counts the attempts at a node that have failed for a transient reason.
	Retries uint64 `json:"retries"`
	// Outages counts the events of the kind [EventDisconnected].
	Outages uint64 `json:"outages"`
}

type counters struct{ published, received, jobsDone, jobsFailed, requests, outages atomic.Uint64 }

// verdict is the result of the last probes.
type verdict struct {
	state ConnectionState
	err   error
	// replaced is closed when there is a newer verdict.
	replaced chan struct{}
}

// Stats returns the state and the counters without asking a node.
func (b *Bus) Stats() Stats {
	stats := Stats{
		State:      b.verdict.Load().state,
		Published:  b.counters.published.Load(),
		Received:   b.counters.received.Load(),
		JobsDone:   b.counters.jobsDone.Load(),
		JobsFailed: b.counters.jobsFailed.Load(),
		Requests:   b.counters.requests.Load(),
		Retries:    b.conn.Retries(),
		Outages:    b.counters.outages.Load(),
	}
	if b.conn.Life().Err() != nil {
		stats.State = StateDisconnected
	}
	return stats
}

// Health returns nil if the cluster has a quorum and accepts the credentials. It retries for only a second.
func (b *Bus) Health(ctx context.Context) error {
	if err := b.start(ctx, healthPatience); err != nil {
		return err
	}
	route := transport.Route{Patience: healthPatience}
	if _, err := v1.NewUserServiceClient(b.conn).GetUser(ctx, &v1.GetUserRequest{Handle: b.User()}, route); err != nil {
		return fault.Harmless(err)
	}
	return nil
}

// WaitConnected waits for [StateConnected] until the context ends. It fails if the credentials are refused.
func (b *Bus) WaitConnected(ctx context.Context) error {
	ctx, cancel := b.conn.Bind(ctx)
	defer cancel(nil)
	for ctx.Err() == nil {
		last := b.verdict.Load()
		if last.state == StateConnected || last.err != nil && !fault.IsTransient(last.err) {
			return last.err
		}
		select {
		case <-last.replaced:
		case <-ctx.Done():
		}
	}
	return fault.Ended(ctx)
}

// awaitStart waits for the first connection of a lazy bus.
func (b *Bus) awaitStart(ctx context.Context) error {
	if b.isStarted.Load() {
		return nil
	}
	return b.WaitConnected(ctx)
}

func (b *Bus) setVerdict(state ConnectionState, err error) {
	if last := b.verdict.Swap(&verdict{state, err, make(chan struct{})}); last != nil {
		close(last.replaced)
	}
}

// monitor probes the cluster after each failed attempt at a node, until the bus is closed.
func (b *Bus) monitor() {
	if b.verdict.Load().state == StateConnecting {
		b.probe()
	}
	for {
		select {
		case <-b.conn.Trouble():
			b.probe()
		case <-b.conn.Life().Done():
			return
		}
	}
}

// probe repeats the health call until it succeeds, and reports an outage if that takes too long.
func (b *Bus) probe() {
	life := b.conn.Life()
	begun := time.Now()
	var reminders throttle
	for {
		err := b.Health(life)
		state := b.verdict.Load().state
		switch down := time.Since(begun); {
		case life.Err() != nil:
			return
		case err == nil && state == StateConnecting:
			b.announceEvent(StateConnected, ConnectionEvent{Kind: EventConnected})
		case err == nil && state == StateDisconnected:
			b.announceEvent(StateConnected, ConnectionEvent{EventReconnected, down, nil})
		case err == nil, fault.IsTransient(err) && down < outageMin:
		case !reminders.allows():
			b.setVerdict(state, err)
		case state == StateDisconnected:
			b.announceEvent(state, ConnectionEvent{EventStillDisconnected, down, err})
		default:
			b.counters.outages.Add(1)
			b.announceEvent(StateDisconnected, ConnectionEvent{EventDisconnected, down, err})
		}

		if err != nil && !fault.IsTransient(err) {
			sleep(life, reminderInterval)
		} else if sleep(life, probeInterval); err == nil {
			return
		}
	}
}

func (b *Bus) announceEvent(state ConnectionState, event ConnectionEvent) {
	b.setVerdict(state, event.Err)
	if event.Kind == EventConnected {
		slog.Info("unibus: " + event.String())
	} else {
		// The end of an outage is a warning too, so that a log which shows its beginning also shows its end.
		fault.Warn("OUTAGE", event.String())
	}
	if b.onConnection != nil {
		b.onConnection(event)
	}
}

// noteWaiting logs a call that keeps failing although no outage is reported, such as one to a shard without a leader.
func (b *Bus) noteWaiting(caller string, attributes ...any) {
	if b.verdict.Load().state != StateDisconnected && b.waitWarnings.allows() {
		fault.Warn("OUTAGE", caller+" is waiting for the cluster", attributes...)
	}
}

// throttle allows one warning in each reminderInterval.
type throttle struct {
	mu   sync.Mutex
	last time.Time
}

func (t *throttle) allows() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if time.Since(t.last) < reminderInterval {
		return false
	}
	t.last = time.Now()
	return true
}
