package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// A correct history takes a few seconds.
const checkTimeout = time.Minute

// register is the state of one key. Its zero value is an absent key.
type register struct {
	value    string
	revision uint64
}

// model specifies a key: a write gives it a higher revision, and a compare-and-set fails exactly if the revision
// differs. An operation's input is its event, which includes the result.
var model = porcupine.Model{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		byKey := map[string][]porcupine.Operation{}
		for _, operation := range history {
			key := operation.Input.(event).Key
			byKey[key] = append(byKey[key], operation)
		}
		return slices.Collect(maps.Values(byKey))
	},
	Init: func() any { return register{} },
	Step: func(state, input, _ any) (bool, any) {
		current := state.(register)
		e := input.(event)
		after := register{e.Value, e.Revision}
		switch {
		case e.Kind == kindGet:
			return after == current, current
		case e.Outcome == outcomeConditionFailed:
			return e.Revision == current.revision && e.Expected != current.revision, current
		case e.Kind == kindSwap && e.Expected != current.revision:
			return false, current
		default:
			return e.Revision > current.revision, after
		}
	},
	DescribeOperation: func(input, _ any) string { return fmt.Sprintf("%+v", input) },
}

// check verifies the output of one `follow` and of several `record`, and prints how much of each kind it has seen.
func check(paths []string) error {
	events, err := readEvents(paths)
	if err != nil {
		return err
	}
	counts := map[string]int{}
	history, err := settle(events, counts)
	if err != nil {
		return err
	}

	result, explanation := porcupine.CheckOperationsVerbose(model, operations(history), checkTimeout)
	if result != porcupine.Ok {
		page, err := os.CreateTemp("", "unibus-history-*.html")
		if err != nil {
			return err
		}
		defer page.Close()
		failure := fmt.Errorf("check %d operations: found %s, expected Ok; see %s", len(history), result, page.Name())
		return errors.Join(failure, porcupine.Visualize(model, explanation, page))
	}

	for name, falsify := range falsifications {
		falsified := falsify(slices.Clone(history))
		if falsified == nil {
			return fmt.Errorf("falsify the history with %s: it has too few operations", name)
		}
		result := porcupine.CheckOperationsTimeout(model, operations(falsified), checkTimeout)
		if result != porcupine.Illegal {
			return fmt.Errorf("check a history with %s: found %s, expected Illegal", name, result)
		}
		counts["falsified histories rejected"]++
	}
	return json.NewEncoder(os.Stdout).Encode(counts)
}

func readEvents(paths []string) ([]event, error) {
	var events []event
	for _, path := range paths {
		file, err := os.Open(path)
		if err != nil {
			return nil, err
		}
		defer file.Close()
		for decoder := json.NewDecoder(file); ; {
			var e event
			if err := decoder.Decode(&e); err == io.EOF {
				break
			} else if err != nil {
				return nil, fmt.Errorf("read %s: %w", path, err)
			}
			events = append(events, e)
		}
	}
	return events, nil
}

// settle returns the operations that have a result, and checks that the watch has seen exactly the writes among them.
//
// Porcupine would try every subset of the writes with an unknown outcome. Values are unique, so the watch tells which
// of them were applied. Those may take effect at any time after their call, and the others are dropped. A wrong watch
// can only make a correct history fail.
func settle(events []event, counts map[string]int) ([]event, error) {
	changes := map[string]event{}
	var position uint64
	for _, e := range events {
		if e.Kind != kindChange {
			continue
		}
		if earlier, isRepeated := changes[e.Value]; isRepeated {
			return nil, fmt.Errorf("a write was applied twice: %+v and %+v", earlier, e)
		}
		if e.Revision <= position {
			return nil, fmt.Errorf("the watch went back from revision %d to %+v", position, e)
		}
		position = e.Revision
		changes[e.Value] = e
	}

	var history []event
	counts["compare-and-sets that failed"] = 0
	for _, name := range []string{"gets", "puts", "compare-and-sets", "unknown and applied", "unknown, not applied"} {
		counts[name] = 0
	}
	for _, e := range events {
		change, isApplied := changes[e.Value]
		switch {
		case e.Kind == kindChange || e.Kind == kindSnapshot || e.Outcome == outcomeRefused:
			continue
		case e.Outcome == outcomeUnknown && !isApplied:
			counts["unknown, not applied"]++
			continue
		case e.Outcome == outcomeUnknown:
			counts["unknown and applied"]++
			e.Revision = change.Revision
			e.Returned = math.MaxInt64
		case e.Outcome == outcomeConditionFailed:
			counts["compare-and-sets that failed"]++
		default:
			counts[e.Kind+"s"]++
		}
		if e.isWrite() {
			if change.Key != e.Key || change.Revision != e.Revision {
				return nil, fmt.Errorf("the watch has missed or altered the write %+v: found %+v", e, change)
			}
			delete(changes, e.Value)
		}
		history = append(history, e)
	}
	for _, change := range changes {
		return nil, fmt.Errorf("a write that was refused or never sent was applied: %+v", change)
	}
	return history, nil
}

func operations(history []event) []porcupine.Operation {
	var operations []porcupine.Operation
	lanes := map[string]int{}
	for _, e := range history {
		if _, isKnown := lanes[e.Client]; !isKnown {
			lanes[e.Client] = len(lanes)
		}
		operation := porcupine.Operation{ClientId: lanes[e.Client], Input: e, Call: e.Time, Return: e.Returned}
		operations = append(operations, operation)
	}
	return operations
}
