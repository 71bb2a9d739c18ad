package main

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"syscall"
	"text/tabwriter"
	"time"
)

// The systems, in the order of their turns and columns.
const (
	unibus = iota
	natsDefault
	natsAlways
	systemCount
)

var systemNames = [systemCount]string{"unibus", "NATS default", "NATS always"}

// system is a running cluster.
type system interface {
	measure(ctx context.Context, r row, turn time.Duration) (float64, error)
}

// row is one load, with the target for unibus's figure as a multiple of another system's.
type row struct {
	name string
	// bench is the load as arguments of `unibusctl bench`, and nats the same for NATS.
	bench string
	nats  func(*natsLoad) (float64, error)
	// isLatency marks a median in milliseconds, of which less is better. The other figures are rates per second.
	isLatency bool
	target    float64
	against   int
}

var rows = []row{
	{"publish", "publish --publishers 8 --in-flight 128", (*natsLoad).publish, false, 1.25, natsDefault},
	{"one-at-a-time", "publish --publishers 1 --in-flight 1", (*natsLoad).oneAtATime, true, 0.6, natsAlways},
	{"end-to-end", fmt.Sprint("e2e --rate ", steadyRate), (*natsLoad).endToEnd, true, 1, natsDefault},
	{"work-queue", fmt.Sprint("work --count ", jobs, " --prefetch ", prefetch), (*natsLoad).work, false, 1, natsDefault},
	{"request", "request", (*natsLoad).request, true, 1, natsDefault},
	{"fan-out", fmt.Sprint("fanout --subscribers ", subscribers), (*natsLoad).fanOut, false, 1, natsDefault},
	// NATS has no end-to-end encryption, so it publishes plaintext.
	{"encrypted", "publish --publishers 8 --in-flight 128 --encrypted", (*natsLoad).publish, false, 1, natsDefault},
}

// figures holds each system's results for a row, one for each round.
type figures [systemCount][]float64

func (o options) compare(ctx context.Context, chosen []row) error {
	found := make([]figures, len(chosen))
	for round := range o.rounds {
		fmt.Fprintf(os.Stderr, "round %d of %d\n", round+1, o.rounds)
		if err := o.round(ctx, chosen, found); err != nil {
			return err
		}
	}

	table := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "medians\tunibus\tNATS default\tNATS always\tratio\tin the rounds\ttarget\t")
	missed := 0
	for i, r := range chosen {
		if !r.print(table, found[i]) {
			missed++
		}
	}
	if err := table.Flush(); err != nil || missed == 0 {
		return err
	}
	return fmt.Errorf("targets that were missed: %d", missed)
}

// round measures each row once, on new clusters.
func (o options) round(ctx context.Context, chosen []row, found []figures) error {
	p, err := newProcesses()
	if err != nil {
		return err
	}
	defer p.stop()
	nodes, nodesErr := startUnibus(p, o.bin)
	usual, usualErr := startNATS(p, o.server, "")
	synced, syncedErr := startNATS(p, o.server, "always")
	if err := cmp.Or(nodesErr, usualErr, syncedErr); err != nil {
		return err
	}

	for i, r := range chosen {
		for which, s := range [systemCount]system{nodes, usual, synced} {
			// No turn pays for the writes that the one before it has left in the page cache.
			syscall.Sync()
			figure, err := s.measure(ctx, r, o.turn)
			if err != nil {
				return fmt.Errorf("%s, %s: %w", r.name, systemNames[which], err)
			}
			found[i][which] = append(found[i][which], figure)
		}
	}
	return nil
}

// print writes the line of a row, and reports whether its target is met.
func (r row) print(table *tabwriter.Writer, found figures) bool {
	var ratios []float64
	for round, figure := range found[unibus] {
		ratios = append(ratios, figure/found[r.against][round])
	}
	ratio := median(ratios)
	format, sign, isMet := "%.0f/s\t", ">=", ratio >= r.target
	if r.isLatency {
		format, sign, isMet = "%.2f ms\t", "<=", ratio <= r.target
	}

	fmt.Fprint(table, r.name, "\t")
	for _, ofSystem := range found {
		fmt.Fprintf(table, format, median(ofSystem))
	}
	fmt.Fprintf(table, "%.2f\t%.2f to %.2f\t", ratio, slices.Min(ratios), slices.Max(ratios))
	fmt.Fprintf(table, "%s %g x %s\t", sign, r.target, systemNames[r.against])
	if !isMet {
		fmt.Fprint(table, "MISSED")
	}
	fmt.Fprintln(table)
	return isMet
}

func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}
