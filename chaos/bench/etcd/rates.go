package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	valueBytes = 256
	// Each client cycles through keys of its own.
	keysPerClient = 16
	putsRatioMin  = 1.5
	getsRatioMin  = 1.0
)

// value is random, so that compression gains nothing within it.
var value = func() []byte {
	value := make([]byte, valueBytes)
	rand.Read(value)
	return value
}()

// store is one connection to a cluster.
type store interface {
	put(ctx context.Context, key string, value []byte) error
	get(ctx context.Context, key string) ([]byte, error)
}

type operation func(ctx context.Context, s store, key string) error

func put(ctx context.Context, s store, key string) error { return s.put(ctx, key, value) }

func get(ctx context.Context, s store, key string) error {
	found, err := s.get(ctx, key)
	if err == nil && !bytes.Equal(found, value) {
		return fmt.Errorf("get %s: found %d other bytes, expected the value that was put", key, len(found))
	}
	return err
}

// eachClient runs the clients side by side, and spreads them over the connections.
func (o options) eachClient(
	ctx context.Context, stores []store, work func(ctx context.Context, client int, s store) error,
) error {
	clients, ctx := errgroup.WithContext(ctx)
	for client := range o.clients {
		clients.Go(func() error { return work(ctx, client, stores[client%len(stores)]) })
	}
	return clients.Wait()
}

// rate returns the operations per second. Each client has one in flight, and makes at least a given number.
func (o options) rate(ctx context.Context, stores []store, operate operation, least int) (float64, error) {
	var count atomic.Int64
	begun := time.Now()
	err := o.eachClient(ctx, stores, func(ctx context.Context, client int, s store) error {
		for n := 0; n < least || time.Since(begun) < o.turn; n++ {
			if err := operate(ctx, s, fmt.Sprintf("rate/%02d/%02d", client, n%keysPerClient)); err != nil {
				return err
			}
			count.Add(1)
		}
		return nil
	})
	return float64(count.Load()) / time.Since(begun).Seconds(), err
}

// contender is one of the systems that take turns.
type contender struct {
	name   string
	stores []store
	puts   []float64
	gets   []float64
}

func (o options) compareRates(ctx context.Context, folder string, r *report) error {
	etcdServers, err := newServers(filepath.Join(folder, "etcd"))
	if err != nil {
		return err
	}
	defer etcdServers.stop()
	unibusServers, err := newServers(filepath.Join(folder, "unibus"))
	if err != nil {
		return err
	}
	defer unibusServers.stop()
	ctx, disconnect := context.WithCancel(ctx)
	defer disconnect()

	etcdStores, version, err := startEtcd(ctx, etcdServers, o.etcd, o.connections)
	if err != nil {
		return err
	}
	rooms, err := startUnibus(ctx, unibusServers, o.bin, o.connections)
	if err != nil {
		return err
	}
	etcd := &contender{name: "etcd " + version, stores: etcdStores}
	plaintext := &contender{name: "plaintext room", stores: rooms[plaintextRoom]}
	encrypted := &contender{name: "encrypted room", stores: rooms[encryptedRoom]}
	contenders := []*contender{etcd, plaintext, encrypted}

	// The first turn warms up, and writes every key.
	for _, c := range contenders {
		if _, err := o.rate(ctx, c.stores, put, keysPerClient); err != nil {
			return fmt.Errorf("%s: %w", c.name, err)
		}
	}
	for range o.rounds {
		for _, c := range contenders {
			if err := o.takeTurn(ctx, c); err != nil {
				return fmt.Errorf("%s: %w", c.name, err)
			}
		}
	}

	for _, c := range contenders {
		r.spread(c.name+": puts per second", c.puts)
		r.spread(c.name+": gets per second", c.gets)
	}
	r.atLeast("plaintext room: puts, times etcd's", median(plaintext.puts)/median(etcd.puts), putsRatioMin)
	r.atLeast("plaintext room: gets, times etcd's", median(plaintext.gets)/median(etcd.gets), getsRatioMin)
	r.note("encrypted room: puts, times etcd's", median(encrypted.puts)/median(etcd.puts))
	r.note("encrypted room: gets, times etcd's", median(encrypted.gets)/median(etcd.gets))
	return nil
}

func (o options) takeTurn(ctx context.Context, c *contender) error {
	puts, err := o.rate(ctx, c.stores, put, 1)
	if err != nil {
		return err
	}
	gets, err := o.rate(ctx, c.stores, get, 1)
	c.puts = append(c.puts, puts)
	c.gets = append(c.gets, gets)
	return err
}

func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}
