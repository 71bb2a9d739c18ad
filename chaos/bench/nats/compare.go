package main

import (
	"context"
	"errors"
	"fmt"
	"os"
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

// settling is the time for new clusters to elect leaders and prepare their files.
const settling = 2 * time.Second

type figures map[string]float64

// system is a running cluster.
type system interface {
	// measure returns no figures if the row does not apply to the system.
	measure(ctx context.Context, r row, t turn) (figures, error)
}

// row is one load.
type row struct {
	name string
	// bench is the load as arguments of `unibusctl bench`, and nats the same for NATS.
	bench string
	nats  func(*natsLoad) (figures, error)
	// result is the main figure, rate or p50.
	result string
	// target bounds unibus's result as a multiple of that of the system against. With 0, nothing is judged.
	target  float64
	against string
}

const (
	fullRate    = "publish --publishers 8 --in-flight 128"
	fewCallers  = "10-callers"
	manyCallers = "100-callers"
)

var rows = []row{
	{"request", "request --node n1", requests(1, 1, 0), p50, 0, natsDefault},
	{"request-across", "request --node n1 --replier-node n2", requests(1, 1, 1), p50, 0, natsDefault},
	{fewCallers, "request --callers 10 --repliers 4", requests(10, 4, 0), rate, 0, natsDefault},
	{manyCallers, "request --callers 100 --repliers 4", requests(100, 4, 0), rate, 0, natsDefault},
	{"one-at-a-time", "publish --publishers 1 --in-flight 1", (*natsLoad).oneAtATime, p50, 0.6, natsAlways},
	{"end-to-end", fmt.Sprint("e2e --rate ", steadyRate), (*natsLoad).endToEnd, p50, 0, natsDefault},
	// NATS has no end-to-end encryption, so it publishes plaintext.
	{"encrypted", fullRate + " --encrypted", (*natsLoad).publish, rate, 0.75, natsDefault},
	{"publish", fullRate, (*natsLoad).publish, rate, 1.25, natsDefault},
	{"work-queue", fmt.Sprint("work --count ", jobs, " --prefetch ", prefetch), (*natsLoad).work, rate, 1, natsDefault},
	{"fan-out", fmt.Sprint("fanout --subscribers ", subscribers), (*natsLoad).fanOut, rate, 1, natsDefault},
}

func (o options) systems() []string {
	if o.oldBin == "" {
		return []string{unibus, natsDefault, natsAlways}
	}
	return []string{unibus, older, natsDefault, natsAlways}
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
	return errors.Join(err, found.print(chosen, o.systems()))
}

func (o options) runRounds(ctx context.Context, chosen []row, found results) error {
	// A further round counts system calls.
	total := o.rounds + 1
	if _, err := countCalls([]int{os.Getpid()}, time.Now()); err != nil {
		fmt.Fprintln(os.Stderr, "SKIPPED: counts of system calls, which need root and tracefs:", err)
		total--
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
		return startUnibus(p, o.bin)
	case older:
		return startUnibus(p, o.oldBin)
	default:
		return startNATS(p, o.server, name == natsAlways)
	}
}
