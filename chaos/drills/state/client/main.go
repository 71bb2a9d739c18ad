// The program client holds the workloads and the checker of the parts `history` and `lockers` of chaos/drills/wan.
//
//	client record ROOM           prints gets, puts and compare-and-sets with their results
//	client follow ROOM           prints each change of a key
//	client check FILE...         checks what those have printed
//	client increment ROOM        increments a counter under a lock, or under that of `unibusctl lock`
//	client increment-later ROOM  does the same, but waits for SIGUSR1 between its read and its write
//
// The first two run until standard input is closed.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"unibus"
)

// exitUnavailable is unibusctl's exit code for a cluster that does not answer.
const exitUnavailable = 5

func main() {
	if err := run(context.Background(), os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		if isOutage(err) {
			os.Exit(exitUnavailable)
		}
		os.Exit(1)
	}
}

func run(ctx context.Context, arguments []string) error {
	usage := errors.New("usage: client record|follow|increment|increment-later ROOM, or client check FILE FILE")
	if len(arguments) < 2 {
		return usage
	}
	switch arguments[0] {
	case "record":
		return record(ctx, arguments[1])
	case "follow":
		return follow(ctx, arguments[1])
	case "check":
		return check(arguments[1:])
	case "increment":
		return increment(ctx, arguments[1], false)
	case "increment-later":
		return increment(ctx, arguments[1], true)
	}
	return usage
}

// open makes a connection that lasts as long as the process.
func open(ctx context.Context, subject string) (*unibus.State, error) {
	bus, err := unibus.Connect(ctx)
	if err != nil {
		return nil, err
	}
	room, err := bus.Room(ctx, subject)
	if err != nil {
		return nil, err
	}
	if !room.Encrypted() {
		return nil, fmt.Errorf("room %s is a plaintext room, expected an encrypted one", subject)
	}
	return room.State(ctx)
}

// isOutage reports whether a fault explains an error. Every other error fails the check.
func isOutage(err error) bool {
	e, isOurs := errors.AsType[*unibus.Error](err)
	if !isOurs || e.Refusal != "" {
		return false
	}
	return e.Code == unibus.ErrCancelled || e.Retry == unibus.RetrySafe || e.Retry == unibus.RetrySameID
}

func mayHaveHappened(err error) bool {
	e, isOurs := errors.AsType[*unibus.Error](err)
	return isOurs && e.Happened == unibus.HappenedUnknown
}

func awaitEndOfInput() { io.Copy(io.Discard, os.Stdin) }
