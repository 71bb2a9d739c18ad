package unibus

import (
	"fmt"
	"time"

	"unibus/internal/fault"
)

// Error is the type of the errors that this package returns. Test the code with [errors.Is], and get the other
// fields with [errors.As]:
//
//	Code     the reason, one of the Err constants
//	Message  the step, the object, and what was found
//	Retry    whether the call may be repeated
//	Happened whether the call may have taken effect
//	Remedy   what a person can do about it
//	Refusal  why one message or value cannot be read, such as "KEY_PENDING"; empty for other errors
//	Revision the current revision after [ErrConditionFailed], and the holder's token after [ErrLockHeld]
type Error = fault.Error

// Code is the reason why a call failed. docs/reference/errors.md explains each one.
type Code = fault.Code

// The codes that a program may want to act on.
const (
	ErrInvalid          = fault.Invalid
	ErrUnauthenticated  = fault.Unauthenticated
	ErrForbidden        = fault.Forbidden
	ErrRoomNotFound     = fault.RoomNotFound
	ErrUserNotFound     = fault.UserNotFound
	ErrDeviceNotFound   = fault.DeviceNotFound
	ErrConsumerNotFound = fault.ConsumerNotFound
	ErrAlreadyExists    = fault.AlreadyExists
	ErrNotEncrypted     = fault.NotEncrypted
	ErrOutOfOrder       = fault.OutOfOrder
	ErrIDReused         = fault.IDReused
	ErrRoomClosed       = fault.RoomClosed
	ErrVersionSkew      = fault.VersionSkew
	ErrOutOfRange       = fault.OutOfRange
	ErrRateLimited      = fault.RateLimited
	ErrQuotaExceeded    = fault.QuotaExceeded
	ErrOverloaded       = fault.Overloaded
	ErrDiskFull         = fault.DiskFull
	ErrNoLeader         = fault.NoLeader
	ErrUnreachable      = fault.Unreachable
	ErrNoReplier        = fault.NoReplier
	ErrOutcomeUnknown   = fault.OutcomeUnknown
	ErrCorrupt          = fault.Corrupt
	// ErrCancelled means that the context has ended. The error also matches the context's error.
	ErrCancelled = fault.Cancelled
)

// The codes of calls about keys, locks and schedules that have changed nothing.
const (
	// ErrNotFound means that a key is absent, or a lock is free.
	ErrNotFound = fault.NotFound
	// ErrConditionFailed means that an entry does not have the revision that a write required.
	ErrConditionFailed = fault.ConditionFailed
	// ErrLockHeld means that a lock could not be had for the whole wait.
	ErrLockHeld = fault.LockHeld
	// ErrLockLost means that a lock has expired, or was released or broken.
	ErrLockLost = fault.LockLost
)

// The values of an error's field Retry.
const (
	RetryNever       = fault.Never
	RetrySafe        = fault.Safe
	RetryAfterRepair = fault.AfterRepair
	RetrySameID      = fault.SameID
)

// The values of an error's field Happened.
const (
	HappenedNone    = fault.No
	HappenedUnknown = fault.Unknown
)

// CutError tells a reader that a restore of the cluster has lost messages that it has read. The iteration can go on.
type CutError struct {
	Subject string
	// Sequence is the first one that now names another message. It is 0 if the whole room was lost.
	Sequence uint64
}

func (e *CutError) Error() string { return e.Unwrap().Error() }

// Unwrap returns an [Error] with the code [ErrOutOfRange].
func (e *CutError) Unwrap() error {
	const problem = "room %s: the cluster was restored, and has lost the entries from sequence %d on"
	err := fault.New(fault.OutOfRange, problem, e.Subject, e.Sequence)
	return fault.Advise(err, "read on; new messages get those sequences again")
}

// ServiceError means that a service has taken a request, but its handler has failed.
type ServiceError struct {
	// User is the user of the service.
	User string
	// Reason is the service's explanation, such as the text of its handler's error.
	Reason string
}

func (e *ServiceError) Error() string {
	return fmt.Sprintf("the service of %s failed: %s", e.User, e.Reason)
}

type deadLetter string

func (d deadLetter) Error() string { return "dead letter: " + string(d) }

// DeadLetter returns the error with which a handler gives a job up for good. In an encrypted room, the reason is encrypted.
func DeadLetter(reason string) error { return deadLetter(reason) }

// The nodes delay a job for at most this time.
const retryDelayMax = 7 * 24 * time.Hour

type retryIn struct {
	delay  time.Duration
	reason string
}

func (r retryIn) Error() string { return fmt.Sprintf("retry in %v: %s", r.delay, r.reason) }

// RetryIn returns the error with which a handler has its job delivered again after a delay. The delivery counts towards
// [DeliveriesMax]. A delay above 7 days counts as 7 days. For a negative one, the error is [ErrInvalid],
// which fails the job like any other error.
func RetryIn(delay time.Duration, reason string) error {
	if delay < 0 {
		return fault.New(fault.Invalid, "RetryIn: the delay is %v, expected no negative one", delay)
	}
	return retryIn{min(delay, retryDelayMax), reason}
}
