package main

// The kernel's counters are read from outside the measured programs, so any build of any system is counted alike.

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// endMargin ends the counting before the load, because the counters of a thread disappear with it.
const endMargin = 100 * time.Millisecond

// turn is one run of a load on one system.
type turn struct {
	warmup   time.Duration
	duration time.Duration
	// tracesCalls counts system calls. That slows them down, so the other figures of such a turn are discarded.
	tracesCalls bool
}

// meter starts to watch the processes of a load that begins now. The returned function waits for the end of the turn,
// and adds the costs per operation to the load's figures.
func (t turn) meter(pids []int) func(figures) error {
	var perSecond figures
	done := make(chan error, 1)
	end := time.Now().Add(t.warmup + t.duration - endMargin)
	time.AfterFunc(t.warmup, func() {
		count := countCosts
		if t.tracesCalls {
			count = countCalls
		}
		var err error
		perSecond, err = count(pids, end)
		done <- err
	})
	return func(found figures) error {
		if err := <-done; err != nil {
			return fmt.Errorf("count the costs: %w", err)
		}
		if found[rate] == 0 {
			return errors.New("no operation has finished during the turn; raise -turn")
		}
		for name, cost := range perSecond {
			found[name] = cost / found[rate]
		}
		return nil
	}
}

// countCosts returns the costs per second from now until end. It reads only counters that the kernel keeps anyway.
func countCosts(pids []int, end time.Time) (figures, error) {
	before, beforeErr := readCounters(pids)
	time.Sleep(time.Until(end))
	after, afterErr := readCounters(pids)
	return after.since(before, after.at.Sub(before.at).Seconds()), errors.Join(beforeErr, afterErr)
}

// peakMemory returns the highest peak of resident memory among the processes, in MiB.
func peakMemory(pids []int) (peak float64, err error) {
	for _, pid := range pids {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
		if err != nil {
			return 0, fmt.Errorf("memory of process %d: %w", pid, err)
		}
		peak = max(peak, numberAfter(status, "\nVmHWM:", 0)/1024)
	}
	return peak, nil
}

type counters struct {
	at     time.Time
	totals figures
	// switches are kept by thread, so that one that ends does not lower the sum.
	switches map[int]float64
}

// since returns the growth of the counters, divided by a number of seconds.
func (c counters) since(before counters, seconds float64) figures {
	found := figures{}
	for name, total := range c.totals {
		found[name] = (total - before.totals[name]) / seconds
	}
	for thread, total := range c.switches {
		found[switches] += (total - before.switches[thread]) / seconds
	}
	return found
}

func readCounters(pids []int) (counters, error) {
	c := counters{time.Now(), figures{}, map[int]float64{}}
	devices, devicesErr := os.ReadFile("/proc/net/dev")
	machine, machineErr := os.ReadFile("/proc/stat")
	if err := errors.Join(devicesErr, machineErr); err != nil {
		return c, err
	}
	c.totals[allSwitches] = numberAfter(machine, "\nctxt", 0)
	c.totals[traffic] = numberAfter(devices, " lo:", 0) / 1000
	c.totals[packets] = numberAfter(devices, " lo:", 1)

	for _, pid := range pids {
		var used unix.Timespec
		// This is the clock that clock_getcpuclockid(3) returns. The times in /proc have steps of 10 ms.
		if err := unix.ClockGettime(int32(^pid<<3|2), &used); err != nil {
			return c, fmt.Errorf("CPU time of process %d: %w", pid, err)
		}
		c.totals[cpu] += float64(used.Nano()) / 1000
	}
	for _, thread := range threads(pids) {
		if status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", thread)); err == nil {
			c.switches[thread] = numberAfter(status, "\nvoluntary_ctxt_switches:", 0) +
				numberAfter(status, "\nnonvoluntary_ctxt_switches:", 0)
		}
	}
	return c, nil
}

// numberAfter returns the number at an index among the words that follow a label, or 0.
func numberAfter(text []byte, label string, index int) (number float64) {
	_, rest, _ := strings.Cut(string(text), label)
	if words := strings.Fields(rest); index < len(words) {
		number, _ = strconv.ParseFloat(words[index], 64)
	}
	return number
}

// threads returns the thread ids of those processes that still run.
func threads(pids []int) (ids []int) {
	for _, pid := range pids {
		entries, _ := os.ReadDir(fmt.Sprintf("/proc/%d/task", pid))
		for _, entry := range entries {
			if id, err := strconv.Atoi(entry.Name()); err == nil {
				ids = append(ids, id)
			}
		}
	}
	return ids
}

// countCalls returns the system calls per second from now until end. It needs root and tracefs.
func countCalls(pids []int, end time.Time) (figures, error) {
	id, err := os.ReadFile("/sys/kernel/tracing/events/raw_syscalls/sys_enter/id")
	if err != nil {
		return nil, err
	}
	event := unix.PerfEventAttr{
		Type:   unix.PERF_TYPE_TRACEPOINT,
		Config: uint64(numberAfter(id, "", 0)),
		Bits:   unix.PerfBitInherit,
	}
	opened := map[int]time.Time{}
	for _, thread := range threads(pids) {
		counter, err := unix.PerfEventOpen(&event, thread, -1, -1, unix.PERF_FLAG_FD_CLOEXEC)
		if errors.Is(err, unix.ESRCH) {
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("perf_event_open: %w", err)
		}
		defer unix.Close(counter)
		opened[counter] = time.Now()
	}
	time.Sleep(time.Until(end))

	found := figures{}
	for counter, since := range opened {
		var count [8]byte
		if _, err := unix.Read(counter, count[:]); err != nil {
			return nil, err
		}
		found[calls] += float64(binary.NativeEndian.Uint64(count[:])) / time.Since(since).Seconds()
	}
	return found, nil
}
