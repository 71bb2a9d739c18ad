package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"unibus"
)

const (
	clientsPerProcess = 5
	// With few keys, operations collide often.
	keyCount = 4
	// Most operations may take long enough for the SDK to repeat them at another node.
	longTimeout = 15 * time.Second
	// The others are given up at a random moment, so that outcomes are unknown even between the faults.
	shortTimeoutMax = 400 * time.Millisecond
	pauseMax        = 60 * time.Millisecond
	// lastKey ends a watch.
	lastKey = "end"
)

func record(ctx context.Context, subject string) error {
	var isOver atomic.Bool
	go func() {
		awaitEndOfInput()
		isOver.Store(true)
	}()

	clients, ctx := errgroup.WithContext(ctx)
	for number := range clientsPerProcess {
		clients.Go(func() error {
			state, err := open(ctx, subject)
			r := recorder{state, fmt.Sprintf("%d.%d", os.Getpid(), number), map[string]uint64{}}
			for serial := 0; err == nil && ctx.Err() == nil && !isOver.Load(); serial++ {
				time.Sleep(rand.N(pauseMax))
				err = r.operate(ctx, serial)
			}
			return err
		})
	}
	return clients.Wait()
}

// recorder makes one operation at a time, on a connection of its own.
type recorder struct {
	state *unibus.State
	name  string
	// seen holds the last known revision of each key, which a compare-and-set expects.
	seen map[string]uint64
}

func (r recorder) operate(ctx context.Context, serial int) error {
	timeout := longTimeout
	if rand.N(3) == 0 {
		timeout = rand.N(shortTimeoutMax)
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	kinds := []string{kindGet, kindGet, kindPut, kindSwap, kindSwap}
	e := event{Kind: kinds[rand.N(len(kinds))], Client: r.name, Key: fmt.Sprint("key-", rand.N(keyCount)), Time: now()}
	var err error
	if e.Kind == kindGet {
		err = r.get(ctx, &e)
	} else {
		e.Value = fmt.Sprintf("%s.%d", r.name, serial)
		err = r.write(ctx, &e)
	}
	e.Returned = now()

	switch {
	case err == nil:
		r.seen[e.Key] = e.Revision
	case !isOutage(err):
		return fmt.Errorf("%s of %s: %w", e.Kind, e.Key, err)
	case e.Kind != kindGet && mayHaveHappened(err):
		e.Outcome = outcomeUnknown
	default:
		e.Outcome = outcomeRefused
	}
	emit(e)
	return nil
}

func (r recorder) get(ctx context.Context, e *event) error {
	entry, err := r.state.Get(ctx, e.Key)
	if errors.Is(err, unibus.ErrNotFound) {
		return nil
	} else if err != nil {
		return err
	}
	value, err := entry.Value()
	e.Value = string(value)
	e.Revision = entry.Revision
	return err
}

func (r recorder) write(ctx context.Context, e *event) error {
	var options []unibus.WriteOption
	if e.Kind == kindSwap {
		e.Expected = r.seen[e.Key]
		options = append(options, unibus.IfRevision(e.Expected))
	}
	written, err := r.state.Put(ctx, e.Key, []byte(e.Value), options...)
	if failure, isOurs := errors.AsType[*unibus.Error](err); isOurs && failure.Code == unibus.ErrConditionFailed {
		e.Outcome = outcomeConditionFailed
		e.Revision = failure.Revision
		return nil
	}
	e.Revision = written.Revision
	return err
}

// follow prints the changes of an empty room, up to the moment at which standard input is closed.
func follow(ctx context.Context, subject string) error {
	state, err := open(ctx, subject)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		awaitEndOfInput()
		if _, err := state.Put(ctx, lastKey, nil); err != nil {
			cancel(err)
		}
	}()

	hasBegun := false
	for change, err := range state.Watch(ctx, "") {
		switch {
		case err != nil:
			return errors.Join(err, context.Cause(ctx))
		case change.Snapshot != nil && !hasBegun:
			hasBegun = true
			emit(event{Kind: kindSnapshot, Revision: change.Revision})
		case change.Put == nil:
			return fmt.Errorf("watch %s: found a removal or a second snapshot, expected only puts", subject)
		case change.Put.Name == lastKey:
			return nil
		default:
			value, err := change.Put.Value()
			if err != nil {
				return err
			}
			emit(event{Kind: kindChange, Key: change.Put.Name, Value: string(value), Revision: change.Revision})
		}
	}
	return fmt.Errorf("watch %s: it has ended without an error", subject)
}
