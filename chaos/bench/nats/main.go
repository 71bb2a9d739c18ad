// The program nats compares the latencies of unibus's Rust client in plaintext rooms with those of NATS JetStream. Each
// has three nodes on loopback, and both take turns under the same loads. NATS runs without TLS, once with its default
// fsync and once with `sync_interval: always`. It needs a quiet machine, and the script `run` starts it. It also prints
// the costs of one operation, and the memory of the servers. chaos/bench/wide has the rates of ordinary programs.
//
// With -servers, it puts one load on NATS servers that are running already, and prints the result.
//
// The exit code is 1 if a ratio misses its target or a step fails.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"
)

const (
	bodyBytes = 1024
	// roundTimeout, times the number of rounds, ends a run that hangs. A round of all rows takes under two minutes.
	roundTimeout = 10 * time.Minute
)

type options struct {
	bin    string
	server string
	rounds int
	turn   turn
	oldBin string
	json   string
	// workers is the number of worker threads of a unibus node. With 0, `dev` divides the cores among its nodes.
	workers int
	// A quick run can leave out NATS, only "NATS always", or the round that counts system calls.
	skipsNATS, skipsAlways, skipsCalls bool
}

func main() {
	var o options
	flag.StringVar(&o.bin, "bin", os.Getenv("BIN"), "folder with optimised unibus-node and unibusctl")
	flag.StringVar(&o.server, "server", "nats-server", "the NATS server")
	flag.IntVar(&o.rounds, "rounds", 3, "number of turns of each system")
	flag.DurationVar(&o.turn.duration, "turn", 3*time.Second, "measured duration of a turn")
	flag.DurationVar(&o.turn.warmup, "warmup", time.Second, "duration of the load before each turn")
	flag.StringVar(&o.oldBin, "old-bin", os.Getenv("OLD_BIN"), "folder with an older build, for a further column")
	flag.StringVar(&o.json, "json", "", "file that also gets the medians, as JSON")
	flag.IntVar(&o.workers, "workers", 0, "worker threads of each unibus node; 0 leaves them to unibus-node dev")
	flag.BoolVar(&o.skipsNATS, "no-nats", false, "leave out NATS")
	flag.BoolVar(&o.skipsAlways, "no-always", false, "leave out NATS with sync_interval: always")
	flag.BoolVar(&o.skipsCalls, "no-calls", false, "leave out the round that counts system calls")
	only := flag.String("rows", "", "rows to measure, separated by commas; by default all")
	servers := flag.String("servers", "", "URLs of the running NATS servers n1, n2 and n3, separated by commas")
	flag.Parse()

	if err := o.run(*only, *servers); err != nil {
		fmt.Fprintln(os.Stderr, "FAILED:", err)
		os.Exit(1)
	}
}

func (o options) run(only, servers string) error {
	chosen, err := chooseRows(only)
	switch {
	case err != nil:
		return err
	case o.rounds < 1 || o.turn.duration < time.Second || o.turn.warmup <= 0:
		return errors.New("expected at least one round, a warm-up, and turns of at least 1s")
	case servers == "" && o.bin == "":
		return errors.New("found no programs; set BIN or -bin to the folder with unibus-node and unibusctl")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	ctx, cancel := context.WithTimeout(ctx, time.Duration(o.rounds)*roundTimeout)
	defer cancel()

	if servers == "" {
		return o.compare(ctx, chosen)
	}
	for _, r := range chosen {
		found, err := natsServers{urls: strings.Split(servers, ",")}.measure(ctx, r, o.turn)
		if err != nil {
			return fmt.Errorf("%s: %w", r.name, err)
		}
		fmt.Println(found[r.result])
	}
	return nil
}

func chooseRows(only string) ([]row, error) {
	if only == "" {
		return rows, nil
	}
	var chosen []row
	for name := range strings.SplitSeq(only, ",") {
		at := slices.IndexFunc(rows, func(r row) bool { return r.name == name })
		if at < 0 {
			var names []string
			for _, r := range rows {
				names = append(names, r.name)
			}
			return nil, fmt.Errorf("-rows: found %q, expected some of %s", name, strings.Join(names, ", "))
		}
		chosen = append(chosen, rows[at])
	}
	return chosen, nil
}
