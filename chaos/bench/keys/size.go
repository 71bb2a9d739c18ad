package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	addedMiBMax  = 150
	slowdownMax  = 2
	growthFactor = 10
	timedGets    = 2000
	// Watchers stay for a few of their calls before memory is read.
	watchedFor = 5 * time.Second
)

// Each watcher has a prefix of its own, and the keys are spread evenly over the prefixes.
func (o options) prefix(number int) string { return fmt.Sprintf("size/%04d/", number%o.watchers) }
func (o options) key(number int) string    { return fmt.Sprintf("%s%06d", o.prefix(number), number) }

// measureSize fills a room of a new cluster, and reports the time of a get and the memory of the nodes.
func (o options) measureSize(ctx context.Context, folder, subject string, r *report) error {
	nodes, err := newServers(filepath.Join(folder, subject))
	if err != nil {
		return err
	}
	defer nodes.stop()
	ctx, disconnect := context.WithCancel(ctx)
	defer disconnect()
	rooms, err := startUnibus(ctx, nodes, o.bin, o.connections)
	if err != nil {
		return err
	}
	stores := rooms[subject]
	before, err := nodes.residentMiB()
	if err != nil {
		return err
	}

	var times []float64
	filled := 0
	for _, keys := range []int{o.keys / growthFactor, o.keys} {
		if err := o.fill(ctx, stores, filled, keys); err != nil {
			return err
		}
		filled = keys
		ms, err := o.timeGets(ctx, stores[0], keys)
		if err != nil {
			return err
		}
		times = append(times, ms)
		r.note(fmt.Sprintf("%s room: ms per get of %d keys", subject, keys), ms)
	}

	var after []float64
	err = o.whileWatched(ctx, stores, func() (err error) {
		after, err = nodes.residentMiB()
		return err
	})
	if err != nil {
		return err
	}
	added := 0.0
	for n := range after {
		added = max(added, after[n]-before[n])
	}

	slowdown := fmt.Sprintf("%s room: time of a get, factor", subject)
	memory := fmt.Sprintf("%s room: MiB for keys and %d watchers", subject, o.watchers)
	if subject == plaintextRoom {
		r.atMost(slowdown, times[1]/times[0], slowdownMax)
		r.atMost(memory, added, addedMiBMax)
	} else {
		r.note(slowdown, times[1]/times[0])
		r.note(memory, added)
	}
	return nil
}

// fill puts the keys of a range. The clients run side by side, and are spread over the connections.
func (o options) fill(ctx context.Context, stores []store, from, to int) error {
	clients, ctx := errgroup.WithContext(ctx)
	for client := range o.clients {
		clients.Go(func() error {
			for number := from + client; number < to; number += o.clients {
				if err := stores[client%len(stores)].put(ctx, o.key(number)); err != nil {
					return err
				}
			}
			return nil
		})
	}
	return clients.Wait()
}

// timeGets returns the median milliseconds of a get of a random key, with one get in flight.
func (o options) timeGets(ctx context.Context, s store, keys int) (float64, error) {
	var times []float64
	for range min(timedGets, o.keys) {
		key := o.key(rand.N(keys))
		begun := time.Now()
		if err := s.get(ctx, key); err != nil {
			return 0, err
		}
		times = append(times, time.Since(begun).Seconds()*1000)
	}
	slices.Sort(times)
	return times[len(times)/2], nil
}

// whileWatched calls a function while all watchers wait at one node, the room's leader. It then proves that each of
// them was alive, by writing a key that it must see.
func (o options) whileWatched(ctx context.Context, stores []store, measure func() error) error {
	group, ctx := errgroup.WithContext(ctx)
	var starting sync.WaitGroup
	starting.Add(o.watchers)
	for number := range o.watchers {
		group.Go(func() error {
			started := sync.OnceFunc(starting.Done)
			defer started()
			return o.watch(ctx, stores[number%len(stores)], number, started)
		})
	}
	group.Go(func() error {
		starting.Wait()
		time.Sleep(watchedFor)
		if err := measure(); err != nil {
			return err
		}
		return o.fill(ctx, stores, 0, o.watchers)
	})
	return group.Wait()
}

// watch returns after its snapshot and one change.
func (o options) watch(ctx context.Context, s store, number int, started func()) error {
	prefix := o.prefix(number)
	expected := o.keys / o.watchers
	for change, err := range s.state.Watch(ctx, prefix) {
		switch {
		case err != nil:
			return err
		case change.Snapshot != nil && len(change.Snapshot.Entries) == expected:
			started()
		case change.Put != nil && change.Put.Name == o.key(number):
			return nil
		default:
			const problem = "watch %s: found another change, expected a snapshot of %d keys and a put of %s"
			return fmt.Errorf(problem, prefix, expected, o.key(number))
		}
	}
	return fmt.Errorf("watch %s: it has ended without an error", prefix)
}
