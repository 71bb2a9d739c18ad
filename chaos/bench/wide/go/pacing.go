package main

import (
	"sync"
	"sync/atomic"
	"time"
)

// warmupShare is the length of a warm-up, as a share of the turn.
const warmupShare = 0.125

// timed is the measured part of a load. It returns the number of its operations.
type timed func() int64

// operation is called with the number of its task, and with a number that no other call gets.
type operation func(task int, serial int64)

var serials atomic.Int64

// limit returns a share of the turn's time limit.
func limit(share float64) time.Duration {
	return time.Duration(share * turn.Seconds * float64(time.Second))
}

// repeat lets each task make one call after another, until the time is over or the turn's count is reached. Each makes
// at least one. It returns the number of calls.
func repeat(tasks int, duration time.Duration, one operation) int64 {
	first := serials.Load()
	end := time.Now().Add(duration)
	var group sync.WaitGroup
	for task := range tasks {
		group.Go(func() {
			for {
				serial := serials.Add(1)
				one(task, serial)
				if time.Now().After(end) || turn.Count > 0 && serial-first >= turn.Count {
					return
				}
			}
		})
	}
	group.Wait()
	return serials.Load() - first
}

// loop warms an operation up, unless the turn asks for an exact count, and returns the load that repeats it.
func loop(one operation) timed {
	if turn.Count == 0 {
		repeat(turn.Tasks, limit(warmupShare), one)
	}
	return func() int64 { return repeat(turn.Tasks, limit(1), one) }
}

// counter counts messages that arrive on other goroutines.
type counter struct {
	seen    atomic.Int64
	goal    atomic.Int64
	reached chan struct{}
}

func newCounter() *counter { return &counter{reached: make(chan struct{}, 1)} }

func (c *counter) add() {
	if c.seen.Add(1) == c.goal.Load() {
		c.reached <- struct{}{}
	}
}

// await waits until the goal is reached or the time is over, and returns the count. It can be called once.
func (c *counter) await(goal int64, duration time.Duration) int64 {
	c.goal.Store(goal)
	if c.seen.Load() < goal {
		select {
		case <-c.reached:
		case <-time.After(duration):
		}
	}
	return c.seen.Load()
}
