package main

import "slices"

// falsifications each alter one operation of a correct history, as a bug would. The result is nil if none is suitable.
var falsifications = map[string]func([]event) []event{
	"a stale read":                 staleRead,
	"a lost write":                 lostWrite,
	"a condition that was ignored": ignoredCondition,
}

// staleRead lets a get return the result of an earlier get, although a newer write was acknowledged in between. Only
// the order in real time is wrong then.
func staleRead(history []event) []event {
	for at, get := range slices.Backward(history) {
		if get.Kind != kindGet {
			continue
		}
		for _, write := range history {
			wasRead := write.isWrite() && write.Key == get.Key && write.Revision == get.Revision
			if !wasRead || write.Returned >= get.Time {
				continue
			}
			for _, earlier := range slices.Backward(history) {
				if earlier.Kind == kindGet && earlier.Key == get.Key && earlier.Returned < write.Time {
					history[at].Value = earlier.Value
					history[at].Revision = earlier.Revision
					return history
				}
			}
		}
	}
	return nil
}

// lostWrite adds an acknowledged put between two gets that return the same revision.
func lostWrite(history []event) []event {
	for _, second := range slices.Backward(history) {
		for _, first := range history {
			isPair := first.Kind == kindGet && second.Kind == kindGet && first.Key == second.Key
			if isPair && first.Revision == second.Revision && first.Returned+1 < second.Time {
				put := event{Kind: kindPut, Key: first.Key, Value: "lost", Revision: first.Revision + 1}
				put.Time = first.Returned + 1
				put.Returned = put.Time
				return append(history, put)
			}
		}
	}
	return nil
}

// ignoredCondition turns a put into a compare-and-set that succeeds with a revision which another one has replaced.
func ignoredCondition(history []event) []event {
	for _, swap := range slices.Backward(history) {
		for at, put := range history {
			if swap.Kind == kindSwap && swap.isWrite() && put.Kind == kindPut && put.Key == swap.Key {
				history[at].Kind = kindSwap
				history[at].Expected = swap.Expected
				return history
			}
		}
	}
	return nil
}
