package main

import "fmt"

// target bounds a figure of unibus as a multiple of another one: a rate from below, and any other figure from above.
// It is judged only if both figures were measured.
type target struct {
	ours, other cell
	ratio       float64
}

// The targets guard against a loss of speed. Each leaves room for the noise of a median of seven rounds.
var targets = []target{
	beside(natsDefault, "request", p50, 4),
	beside(natsDefault, manyCallers, rate, 0.28),
	beside(natsDefault, publishing, rate, 0.9),

	beside(older, "one-at-a-time", p50, 1.15),
	beside(older, "end-to-end", p50, 1.25),
	beside(older, publishing, memory, 1.2),

	// A request must not cost much more in a crowd.
	{cell{manyCallers, cpu, unibus}, cell{fewCallers, cpu, unibus}, 2},
}

// beside returns a target that compares unibus with another system under the same load.
func beside(system, row, figure string, ratio float64) target {
	return target{cell{row, figure, unibus}, cell{row, figure, system}, ratio}
}

// judge prints the verdicts, and fails if a target is missed.
func (found results) judge() error {
	missed := 0
	for _, t := range targets {
		if found.misses(t) {
			missed++
		}
	}
	if missed > 0 {
		return fmt.Errorf("targets that were missed: %d", missed)
	}
	return nil
}

// misses prints the verdict on a target, if both of its figures were measured.
func (found results) misses(t target) bool {
	ratios := found.ratios(t.ours, t.other)
	if len(ratios) == 0 {
		return false
	}
	bound := "at most"
	isMissed := median(ratios) > t.ratio
	if t.ours.figure == rate {
		bound = "at least"
		isMissed = median(ratios) < t.ratio
	}
	fmt.Printf("%s, %s: %s times that of %s in %s, expected %s %g",
		t.ours.row, t.ours.figure, showRange(ratios), t.other.system, t.other.row, bound, t.ratio)
	if isMissed {
		fmt.Print("  MISSED")
	}
	fmt.Println()
	return isMissed
}
