package main

import (
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
)

type cell struct{ row, figure, system string }

// results holds one value of each cell for each round.
type results map[cell][]float64

// save writes the medians as a JSON object with keys of the form row/figure/system.
func (found results) save(path string) error {
	medians := map[string]float64{}
	for at, values := range found {
		medians[at.row+"/"+at.figure+"/"+at.system] = median(values)
	}
	text, err := json.MarshalIndent(medians, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(path, text, 0o644)
}

// print writes the table.
func (found results) print(chosen []row, systems []string) error {
	table := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	head := append([]string{"medians", ""}, systems...)
	for _, name := range systems[1:] {
		head = append(head, "to "+name)
	}
	fmt.Fprintln(table, strings.Join(head, "\t"))
	for _, r := range chosen {
		shown := []string{r.result, cpu, switches, allSwitches, calls, packets, traffic, memory}
		if r.result == p50 {
			shown = slices.Insert(shown, 1, p99)
		}
		for _, figure := range shown {
			if !slices.ContainsFunc(systems, func(name string) bool { return found[cell{r.name, figure, name}] != nil }) {
				continue
			}
			line := []string{r.name, figure}
			for _, name := range systems {
				line = append(line, showMedian(found[cell{r.name, figure, name}]))
			}
			for _, name := range systems[1:] {
				line = append(line, showRange(found.ratios(cell{r.name, figure, unibus}, cell{r.name, figure, name})))
			}
			fmt.Fprintln(table, strings.Join(line, "\t"))
		}
	}
	return table.Flush()
}

// ratios divides two cells round by round, which cancels slow changes in the machine's speed.
func (found results) ratios(ours, other cell) (ratios []float64) {
	for round := range min(len(found[ours]), len(found[other])) {
		ratios = append(ratios, found[ours][round]/found[other][round])
	}
	return ratios
}

func showMedian(values []float64) string {
	switch {
	case len(values) == 0:
		return "-"
	case median(values) >= 100:
		return fmt.Sprintf("%.0f", median(values))
	default:
		return fmt.Sprintf("%.3g", median(values))
	}
}

func showRange(values []float64) string {
	if len(values) < 2 {
		return showMedian(values)
	}
	return fmt.Sprintf("%.2f (%.2f-%.2f)", median(values), slices.Min(values), slices.Max(values))
}

func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}
