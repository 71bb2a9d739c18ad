// Package feature has the levels of proto/src/feature.rs, under the same names.
package feature

const (
	// Feature is the level of this release, which the SDK requires of a cluster.
	Feature = 15
	// Envelopes is the level that a reader needs for the messages that this SDK writes.
	Envelopes = 15
)
