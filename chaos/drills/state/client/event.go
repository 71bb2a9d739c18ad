package main

import (
	"encoding/json"
	"os"
	"sync"

	"golang.org/x/sys/unix"
)

// The kinds of events that `record` and `follow` print.
const (
	kindGet      = "get"
	kindPut      = "put"
	kindSwap     = "compare-and-set"
	kindSnapshot = "snapshot"
	kindChange   = "change"
)

// The outcomes of an operation. It is empty after a success.
const (
	outcomeConditionFailed = "condition failed"
	outcomeRefused         = "refused"
	outcomeUnknown         = "unknown"
)

// event is an operation on a key with its result, or a change that a watch has seen.
type event struct {
	Kind   string
	Client string `json:",omitempty"`
	Key    string `json:",omitempty"`
	// Value was written or read.
	Value string `json:",omitempty"`
	// Expected is the revision that a compare-and-set requires.
	Expected uint64 `json:",omitempty"`
	Outcome  string `json:",omitempty"`
	// Revision is the key's revision after the operation.
	Revision uint64 `json:",omitempty"`
	// Time and Returned are results of now, before and after the operation.
	Time     int64 `json:",omitempty"`
	Returned int64 `json:",omitempty"`
}

// isWrite reports whether an operation of a settled history has changed its key.
func (e event) isWrite() bool { return e.Kind != kindGet && e.Outcome != outcomeConditionFailed }

// now returns nanoseconds on a clock that all processes of the machine share, and that never steps.
func now() int64 {
	var time unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &time); err != nil {
		panic(err)
	}
	return time.Nano()
}

var printing sync.Mutex

// emit prints a line of JSON without buffering, so that it survives a kill.
func emit(line any) {
	printing.Lock()
	defer printing.Unlock()
	if err := json.NewEncoder(os.Stdout).Encode(line); err != nil {
		panic(err)
	}
}
