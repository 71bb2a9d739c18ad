package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"
	"time"
)

// The systems.
const (
	unibus      = "unibus"
	older       = "older"
	natsDefault = "NATS default"
	natsAlways  = "NATS always"
)

// The figures of a turn. Those from cpu on are per operation, for servers and clients together.
const (
	rate     = "per second"
	p50      = "p50, ms"
	p99      = "p99, ms"
	cpu      = "CPU, µs"
	switches = "switches"
	calls    = "system calls"
	packets  = "packets"
	traffic  = "traffic, kB"
	// allSwitches also has those of kernel threads and of idle cores, as vmstat counts them.
	allSwitches = "switches, whole machine"
)

// memory is the peak of resident memory since the start of a round, for the server that has used most.
const memory = "peak memory, MiB"

// settling is the time for new clusters to elect leaders and prepare their files.
const settling = 2 * time.Second

type figures map[string]float64

// system is a running cluster.
type system interface {
	// measure returns no figures if the row does not apply to the system.
	measure(ctx context.Context, r row, t turn) (figures, error)
	// servers returns the process ids of the servers.
	servers() []int
}

// row is one load.
type row struct {
	name string
	// bench is the load as arguments of `unibusctl bench`, and nats the same for NATS.
	bench string
	nats  func(*natsLoad) (figures, error)
	// result is the main figure, rate or p50.
	result string
	// warmupMin covers the setup of `unibusctl bench`, where that takes long.
	warmupMin time.Duration
	// defaultOnly leaves out NATS with `sync_interval: always`, where that would show nothing new.
	defaultOnly bool
}

const (
	fewCallers  = "10-callers"
	manyCallers = "100-callers"
	// The memory of the servers is read after this row.
	publishing = "publish"
)

var rows = []row{
	{name: "request", bench: "request --node n1", nats: requests(1, 1, 0), result: p50, defaultOnly: true},
	{
		name: "request-across", bench: "request --node n1 --replier-node n2", nats: requests(1, 1, 1), result: p50,
		defaultOnly: true,
	},
	{
		name: fewCallers, bench: "request --callers 10 --repliers 4", nats: requests(10, 4, 0), result: rate,
		warmupMin: time.Second, defaultOnly: true,
	},
	{
		name: manyCallers, bench: "request --callers 100 --repliers 4", nats: requests(100, 4, 0), result: rate,
		warmupMin: 2 * time.Second, defaultOnly: true,
	},
	{name: "one-at-a-time", bench: "publish --publishers 1 --in-flight 1", nats: (*natsLoad).oneAtATime, result: p50},
	{name: "end-to-end", bench: fmt.Sprint("e2e --rate ", steadyRate), nats: (*natsLoad).endToEnd, result: p50},
	{name: publishing, bench: "publish --publishers 8 --in-flight 128", nats: (*natsLoad).publish, result: rate},
}

func (o options) systems() []string {
	isLeftOut := map[string]bool{
		older:       o.oldBin == "",
		natsDefault: o.skipsNATS,
		natsAlways:  o.skipsNATS || o.skipsAlways,
	}
	all := []string{unibus, older, natsDefault, natsAlways}
	return slices.DeleteFunc(all, func(name string) bool { return isLeftOut[name] })
}

// compare runs the rounds, and prints the results, even if a step has failed.
func (o options) compare(ctx context.Context, chosen []row) error {
	found := results{}
	err := o.runRounds(ctx, chosen, found)
	if len(found) == 0 {
		return err
	}
	if err == nil && o.json != "" {
		err = found.save(o.json)
	}
	return errors.Join(err, found.print(chosen, o.systems()), found.judge())
}

func (o options) runRounds(ctx context.Context, chosen []row, found results) error {
	total := o.rounds
	if !o.skipsCalls {
		if _, err := countCalls([]int{os.Getpid()}, time.Now()); err != nil {
			fmt.Fprintln(os.Stderr, "SKIPPED: counts of system calls, which need root and tracefs:", err)
		} else {
			// A further round counts system calls.
			total++
		}
	}
	begun := time.Now()
	for number := range total {
		o.turn.tracesCalls = number == o.rounds
		if err := o.round(ctx, number, chosen, found); err != nil {
			return err
		}
		fmt.Fprintf(os.Stderr, "round %d of %d has ended after %.0f s\n", number+1, total, time.Since(begun).Seconds())
	}
	return nil
}

// round measures each row once. Its clusters are new, so that none is still busy with the data of earlier rounds.
func (o options) round(ctx context.Context, number int, chosen []row, found results) error {
	order := o.systems()
	running := map[string]system{}
	for _, name := range order {
		p, err := newProcesses()
		if err != nil {
			return err
		}
		defer p.stop()
		if running[name], err = o.start(p, name); err != nil {
			return err
		}
	}
	time.Sleep(settling)
	if o.oldBin != "" && number%2 == 1 {
		// The builds take turns at going first.
		order[0], order[1] = order[1], order[0]
	}

	for _, r := range chosen {
		for _, name := range order {
			// No turn pays for the writes that the one before it has left in the page cache.
			syscall.Sync()
			measured, err := running[name].measure(ctx, r, o.turn)
			if err != nil {
				return fmt.Errorf("%s, %s: %w", r.name, name, err)
			}
			if r.name == publishing && measured != nil {
				if measured[memory], err = peakMemory(running[name].servers()); err != nil {
					return fmt.Errorf("%s, %s: %w", r.name, name, err)
				}
			}
			for figure, value := range measured {
				if figure == calls || !o.turn.tracesCalls {
					at := cell{r.name, figure, name}
					found[at] = append(found[at], value)
				}
			}
		}
	}
	return nil
}

func (o options) start(p *processes, name string) (system, error) {
	switch name {
	case unibus:
		return startUnibus(p, o.bin, o.workers)
	case older:
		return startUnibus(p, o.oldBin, o.workers)
	default:
		return startNATS(p, o.server, name == natsAlways)
	}
}
