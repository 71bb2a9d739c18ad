// The program etcd measures puts and linearizable gets beside a three-node etcd, and what many keys and watchers cost
// a node. Both clusters run on loopback with TLS and fsync, in the folder for temporary files. It needs a quiet
// machine.
//
// The exit code is 1 if a figure misses its limit or a step fails.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"syscall"
	"time"
)

// runTimeout ends a run that hangs.
const runTimeout = 15 * time.Minute

type options struct {
	bin         string
	etcd        string
	clients     int
	connections int
	rounds      int
	turn        time.Duration
	keys        int
	watchers    int
}

func main() {
	var o options
	flag.StringVar(&o.bin, "bin", os.Getenv("BIN"), "folder with optimised unibus-node and unibusctl")
	flag.StringVar(&o.etcd, "etcd", "etcd", "the etcd server")
	flag.IntVar(&o.clients, "clients", 64, "number of clients, each with one request in flight")
	flag.IntVar(&o.connections, "connections", 64, "number of connections that the clients share")
	flag.IntVar(&o.rounds, "rounds", 5, "number of turns of each system; 0 skips the comparison")
	flag.DurationVar(&o.turn, "turn", 2500*time.Millisecond, "duration of the puts of a turn, and of its gets")
	flag.IntVar(&o.keys, "keys", 100_000, "number of keys in a large room; 0 skips that measurement")
	flag.IntVar(&o.watchers, "watchers", 1000, "number of watchers of that room")
	flag.Parse()

	if err := o.run(); err != nil {
		fmt.Fprintln(os.Stderr, "FAILED:", err)
		os.Exit(1)
	}
}

func (o options) run() error {
	switch {
	case o.bin == "":
		return errors.New("found no programs; set BIN or -bin to the folder with unibus-node and unibusctl")
	case min(o.clients, o.connections, o.watchers) < 1 || min(o.rounds, o.keys) < 0:
		return errors.New("expected at least one client, connection and watcher, and no negative number")
	case o.keys%o.watchers != 0 || o.keys%growthFactor != 0:
		return fmt.Errorf("found %d keys, expected a multiple of %d and of the watchers", o.keys, growthFactor)
	}
	var err error
	if o.bin, err = filepath.Abs(o.bin); err != nil {
		return err
	}
	folder, err := os.MkdirTemp("", "unibus-speed-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(folder)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	ctx, cancel := context.WithTimeout(ctx, runTimeout)
	defer cancel()

	fmt.Printf("%d clients on %d connections, values of %d bytes\n", o.clients, o.connections, valueBytes)
	var r report
	if o.rounds > 0 {
		if err := o.compareRates(ctx, folder, &r); err != nil {
			return err
		}
	}
	if o.keys > 0 {
		for _, subject := range []string{plaintextRoom, encryptedRoom} {
			if err := o.measureSize(ctx, folder, subject, &r); err != nil {
				return fmt.Errorf("%s room: %w", subject, err)
			}
		}
	}
	if r.missed > 0 {
		return fmt.Errorf("limits that were missed: %d", r.missed)
	}
	return nil
}

// report prints figures, and counts those that miss their limits.
type report struct{ missed int }

func (r *report) note(name string, found float64) { fmt.Printf("%-48s %10.2f\n", name, found) }

func (r *report) spread(name string, found []float64) {
	fmt.Printf("%-48s %10.0f  median; from %.0f to %.0f\n", name, median(found), slices.Min(found), slices.Max(found))
}

func (r *report) atLeast(name string, found, limit float64) {
	r.judge(name, found, ">=", limit, found >= limit)
}
func (r *report) atMost(name string, found, limit float64) {
	r.judge(name, found, "<=", limit, found <= limit)
}

func (r *report) judge(name string, found float64, sign string, limit float64, holds bool) {
	verdict := ""
	if !holds {
		r.missed++
		verdict = "  MISSED"
	}
	fmt.Printf("%-48s %10.2f  %s %g%s\n", name, found, sign, limit, verdict)
}
