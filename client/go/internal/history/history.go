// Package history computes the history in a position, as proto/src/position.rs does. A plain history changes only with
// a restore. A dated one also has the time of the position's entry, by which the nodes notice a rollback of all disks.
package history

const (
	// The low bits of a dated history hold its time. They suffice until the year 2109.
	timeBits = 42
	// With this many tags for restores, a dated history fits a signed 64-bit number.
	restoreTags = 2_000_000
)

// Dated combines a plain history with the time of an entry. It returns the plain history if the time is 0.
func Dated(plain, timeMs uint64) uint64 {
	if timeMs == 0 || timeMs>>timeBits != 0 {
		return plain
	}
	return tagOf(plain)<<timeBits | timeMs
}

// TimeMs returns the time in a dated history, and 0 for a plain one.
func TimeMs(history uint64) uint64 {
	if !isDated(history) {
		return 0
	}
	return history & (1<<timeBits - 1)
}

// IsSame reports whether two histories, each plain or dated, began with the same restore.
func IsSame(one, other uint64) bool {
	if !isDated(one) && !isDated(other) {
		return one == other
	}
	return tagOf(one) == tagOf(other)
}

func isDated(history uint64) bool { return history>>timeBits != 0 }

func tagOf(history uint64) uint64 {
	switch {
	case isDated(history):
		return history >> timeBits
	case history == 0:
		return 1
	}
	return 2 + history%restoreTags
}
