package unibus

import (
	"time"

	"golang.org/x/sys/unix"
)

// uptime is a monotonic clock that also counts the time for which the machine was suspended.
func uptime() time.Duration {
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &now); err != nil {
		// Every kernel that Go supports has this clock.
		panic(err)
	}
	return time.Duration(now.Nano())
}
