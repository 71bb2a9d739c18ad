//go:build !linux

package unibus

import "time"

var started = time.Now()

// uptime is a monotonic clock. It may stand still while the machine is suspended.
func uptime() time.Duration { return time.Since(started) }
