// Package feature has the feature levels that this SDK needs, under the names of proto/src/feature.rs. Nodes below a
// level would silently ignore the fields that it has introduced.
package feature

// The levels, in ascending order.
const (
	// UntilAcked is the level of work queues.
	UntilAcked = 6
	// IDs is the level of message ids.
	IDs = 9
	// State is the level of keys, locks and schedules.
	State = 12
	// BatchIDs is the level from which the nodes compare the digests of messages with the same id.
	BatchIDs = 13
	// Jobs is the level from which consumers have rates.
	Jobs = 13
	// KeptExpiries is the level from which a put can keep a key's expiry.
	KeptExpiries = 14
	// Rollbacks is the level from which positions reveal a rollback of all disks.
	Rollbacks = 14
	// Uploads is the level from which the nodes know which parts make a file.
	Uploads = 14
	// Runs is the level of the clients that read runs of messages.
	Runs = 14
)
