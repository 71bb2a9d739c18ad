package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	"unibus"
)

const (
	lockName   = "counter"
	lockTTL    = 10 * time.Second
	counterKey = "count"
	// A waiting holder shows this often that it still runs.
	heartbeat = 50 * time.Millisecond
)

// step is a sign of life of a holder. Its kind is read, waiting, sent, written or fenced.
type step struct {
	Kind  string
	Token uint64
	// Count is the value that the holder writes.
	Count   int
	Process int
	Time    int64
}

func increment(ctx context.Context, subject string, waits bool) error {
	state, err := open(ctx, subject)
	if err != nil {
		return err
	}
	if text, isCommand := os.LookupEnv("UNIBUS_LOCK_TOKEN"); isCommand {
		token, err := strconv.ParseUint(text, 10, 64)
		if err != nil {
			return err
		}
		return incrementUnder(ctx, state, unibus.Fence{Lock: lockName, Token: token}, waits)
	}

	lock, err := state.Lock(ctx, lockName, unibus.LockTTL(lockTTL))
	if err != nil {
		return err
	}
	if err := incrementUnder(ctx, state, lock.Fence(), waits); err != nil {
		return err
	}
	if err := lock.Release(ctx); !errors.Is(err, unibus.ErrLockLost) {
		return err
	}
	return nil
}

// incrementUnder is a careless holder: it ignores the loss of its lock and SIGTERM, and its write has no condition
// besides the fence.
func incrementUnder(ctx context.Context, state *unibus.State, fence unibus.Fence, waits bool) error {
	signal.Ignore(syscall.SIGTERM)
	resumed := make(chan os.Signal, 1)
	signal.Notify(resumed, syscall.SIGUSR1)

	count, err := readCounter(ctx, state)
	if err != nil {
		return err
	}
	report := func(kind string) { emit(step{kind, fence.Token, count + 1, os.Getpid(), now()}) }
	report("read")
	for ; waits && len(resumed) == 0; time.Sleep(heartbeat) {
		report("waiting")
	}

	// The process may be killed during the write.
	report("sent")
	_, err = state.Put(ctx, counterKey, fmt.Appendf(nil, "%d %d", count+1, fence.Token), unibus.IfHeld(fence))
	switch {
	case err == nil:
		report("written")
	case errors.Is(err, unibus.ErrLockLost):
		report("fenced")
	default:
		return err
	}
	return nil
}

func readCounter(ctx context.Context, state *unibus.State) (int, error) {
	entry, err := state.Get(ctx, counterKey)
	if errors.Is(err, unibus.ErrNotFound) {
		return 0, nil
	} else if err != nil {
		return 0, err
	}
	value, err := entry.Value()
	if err != nil {
		return 0, err
	}
	var count int
	_, err = fmt.Sscan(string(value), &count)
	return count, err
}
