// Package fault defines the error type of the SDK.
package fault

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"
)

// Code is the reason why a call failed. It is a target for errors.Is.
type Code string

func (c Code) Error() string { return string(c) }

// The codes that the SDK itself raises or acts on.
const (
	Invalid          Code = "INVALID"
	Unauthenticated  Code = "UNAUTHENTICATED"
	Forbidden        Code = "FORBIDDEN"
	RoomNotFound     Code = "ROOM_NOT_FOUND"
	UserNotFound     Code = "USER_NOT_FOUND"
	DeviceNotFound   Code = "DEVICE_NOT_FOUND"
	ConsumerNotFound Code = "CONSUMER_NOT_FOUND"
	AlreadyExists    Code = "ALREADY_EXISTS"
	SequenceMismatch Code = "SEQUENCE_MISMATCH"
	EpochStale       Code = "EPOCH_STALE"
	NotEncrypted     Code = "NOT_ENCRYPTED"
	OutOfOrder       Code = "OUT_OF_ORDER"
	UnknownProducer  Code = "UNKNOWN_PRODUCER"
	IDReused         Code = "ID_REUSED"
	RoomClosed       Code = "ROOM_CLOSED"
	VersionSkew      Code = "VERSION_SKEW"
	OutOfRange       Code = "OUT_OF_RANGE"
	RateLimited      Code = "RATE_LIMITED"
	QuotaExceeded    Code = "QUOTA_EXCEEDED"
	Overloaded       Code = "OVERLOADED"
	DiskFull         Code = "DISK_FULL"
	NotLeader        Code = "NOT_LEADER"
	NoLeader         Code = "NO_LEADER"
	Draining         Code = "DRAINING"
	Unreachable      Code = "UNREACHABLE"
	NoReplier        Code = "NO_REPLIER"
	OutcomeUnknown   Code = "OUTCOME_UNKNOWN"
	Corrupt          Code = "CORRUPT"
	Internal         Code = "INTERNAL"
	Cancelled        Code = "CANCELLED"
	NotFound         Code = "NOT_FOUND"
	ConditionFailed  Code = "CONDITION_FAILED"
	LockHeld         Code = "LOCK_HELD"
	LockLost         Code = "LOCK_LOST"
)

// Retry says whether a call may be repeated.
type Retry string

// The values of Retry.
const (
	Never       Retry = "never"
	Safe        Retry = "safe"
	AfterRepair Retry = "after_repair"
	SameID      Retry = "same_id"
)

// Happened says whether a failed call took effect.
type Happened string

// The values of Happened.
const (
	No      Happened = "none"
	Unknown Happened = "unknown"
)

// Error is a failed call.
type Error struct {
	Code     Code
	Message  string
	Retry    Retry
	Happened Happened
	// Remedy says what a person can do about the error.
	Remedy string
	// Refusal is the reason why one message or value cannot be read, such as "KEY_PENDING". It is otherwise empty.
	Refusal string
	// Revision is the entry's current revision after CONDITION_FAILED, and the holder's token after LOCK_HELD.
	Revision uint64
	// RetryAfter is the pause that a node has asked for.
	RetryAfter time.Duration

	cause error
	named Cause
	// last is the failure that an unknown outcome stands in for.
	last *Error
	// retryIfCertain and remedyIfCertain are the advice that an unknown outcome has replaced.
	retryIfCertain  Retry
	remedyIfCertain string
	// isFinal forbids a retry, whatever the outcome.
	isFinal bool
}

func (e *Error) Error() string { return fmt.Sprintf("%s [%s]; %s", e.Message, e.Code, e.Remedy) }

// Is reports whether target is the error's code.
func (e *Error) Is(target error) bool { return target == error(e.Code) }

// Unwrap returns the error of the context, of gRPC or of the file system that caused this one, if any.
func (e *Error) Unwrap() error { return e.cause }

const (
	checkNodes = "check the nodes with `unibusctl status`, then retry"
	wait       = "wait a moment, then retry"
	sameID     = " with the same id"
)

var advice = map[Code]struct {
	retry  Retry
	remedy string
}{
	Unauthenticated:  {AfterRepair, "check which identity signs in, and ask an admin whether that user is active"},
	Forbidden:        {Never, "ask an admin of the room or of the cluster for the permission"},
	RoomNotFound:     {Never, "check the subject, or ask an admin of the room to add this user"},
	UserNotFound:     {Never, "check the name, or ask an admin to add the user"},
	DeviceNotFound:   {Never, "ask an admin for new credentials"},
	ConsumerNotFound: {Never, "check the name, or create the consumer"},
	AlreadyExists:    {Never, "use the existing object, or choose another name"},
	SequenceMismatch: {AfterRepair, "another change was made at the same time; retry"},
	EpochStale:       {AfterRepair, "the room's members keep changing; retry"},
	NotEncrypted:     {Never, "the room has become encrypted; look it up again with Bus.Room"},
	OutOfOrder:       {AfterRepair, "publish the message again"},
	UnknownProducer:  {AfterRepair, "publish the message again"},
	IDReused:         {Never, "publish it with another ID, or add the option KeepFirst if the first message should win"},
	RoomClosed:       {Never, "create the room again, or look up its successor with Bus.Room"},
	VersionSkew:      {Never, "upgrade the nodes first, and then this SDK, to the same release"},
	OutOfRange:       {AfterRepair, "start at a sequence between the room's floor and head"},
	RateLimited:      {Safe, wait},
	QuotaExceeded:    {Never, "stay within the limit that the message names: remove or close what is no longer needed"},
	Overloaded:       {Safe, wait},
	DiskFull:         {Safe, "free space in the room or on the disks that the error names, then retry"},
	NotLeader:        {Safe, checkNodes},
	NoLeader:         {Safe, checkNodes},
	Draining:         {Safe, "connect to another node; waiting helps only if this node is restarting or catching up"},
	Unreachable:      {Safe, "check that the nodes are running, and that their addresses are correct"},
	NoReplier:        {Safe, "start a service in the room, or retry once it runs"},
	OutcomeUnknown:   {SameID, checkNodes + sameID},
	Corrupt:          {Never, "a node is faulty or compromised, or has lost data; tell the cluster's admins"},
	Internal:         {SameID, checkNodes + sameID},
	Cancelled:        {Safe, "repeat the call with a context that lasts longer"},
	NotFound:         {Never, "check the name"},
	ConditionFailed:  {AfterRepair, "read it again, and write with its current revision"},
	LockHeld:         {AfterRepair, "wait longer, or try again later"},
	LockLost:         {Never, "stop the work that the lock guards, and acquire it again"},
}

// New returns an error with the usual advice for its code.
func New(code Code, format string, values ...any) *Error {
	e := &Error{Code: code, Message: fmt.Sprintf(format, values...), Happened: No}
	e.Retry = Never
	e.Remedy = "correct the call as the message says"
	if known, ok := advice[code]; ok {
		e.Retry = known.retry
		e.Remedy = known.remedy
	}
	if e.Retry == SameID {
		e.Happened = Unknown
	}
	return e
}

// Advise sets the remedy of a new error.
func Advise(e *Error, remedy string) *Error {
	e.Remedy = remedy
	return e
}

// AdviseInDoubt sets the remedy of a new error for as long as its outcome is unknown. [Harmless] undoes that.
func AdviseInDoubt(e *Error, remedy string) *Error {
	e.remedyIfCertain = cmp.Or(e.remedyIfCertain, e.Remedy)
	return Advise(e, remedy)
}

// Because sets the cause of a new error.
func Because(e *Error, cause error) *Error {
	e.cause = cause
	return e
}

// ForbidRetry marks a new error as one after which the call must not be repeated, whatever its outcome.
func ForbidRetry(e *Error) *Error {
	e.Retry = Never
	e.isFinal = true
	return e
}

// Of returns the Error in err, and wraps any other error as INTERNAL.
func Of(err error) *Error {
	if e, ok := errors.AsType[*Error](err); ok {
		return e
	}
	return Because(New(Internal, "%v", err), err)
}

// Uncertain returns a copy of err for a call whose earlier steps may have taken effect. A refusal keeps its code, and
// so does a lack of space. Any other code would invite a plain retry, and becomes OUTCOME_UNKNOWN.
func Uncertain(err error) *Error {
	e := Of(err)
	return inDoubt(e, advice[e.Code].retry != Safe || e.Code == DiskFull)
}

// WithoutID changes the advice of a new error in doubt for a call that takes no id, so that no repeat of it is safe.
// [Harmless] undoes that.
func WithoutID(e *Error) *Error {
	if e.Retry == SameID {
		e.retryIfCertain = cmp.Or(e.retryIfCertain, Safe)
		e.Retry = Never
	}
	return e
}

// Unanswered returns a copy of err, which has ended the wait for the answer to a request, as OUTCOME_UNKNOWN.
func Unanswered(err error) *Error { return inDoubt(Of(err), false) }

// inDoubt makes the outcome of an error unknown, so that its code, its advice and its text agree.
func inDoubt(last *Error, keepsCode bool) *Error {
	e := *last
	e.Happened = Unknown
	e.Message = withoutDenials(e.Message)
	if !keepsCode && e.Code != Cancelled && advice[e.Code].retry != SameID {
		e.last = last
		e.Code = OutcomeUnknown
		e.Message = fmt.Sprintf("%s (last error: %s)", e.Message, last.Code)
		e.Remedy = advice[OutcomeUnknown].remedy
	}
	if e.Remedy == advice[Cancelled].remedy {
		AdviseInDoubt(&e, "the call may have taken effect, so check that before you repeat it")
	}
	if !e.isFinal && e.Retry != SameID {
		e.retryIfCertain = e.Retry
		e.Retry = SameID
	}
	return &e
}

// Harmless returns a copy of err for a call that has changed nothing, even if it has reached a node.
func Harmless(err error) *Error {
	e := *Of(err)
	if e.last != nil {
		e = *e.last
	}
	e.Happened = No
	e.Remedy = cmp.Or(e.remedyIfCertain, e.Remedy)
	e.remedyIfCertain = ""
	if e.Code == OutcomeUnknown {
		e.Code = Unreachable
	}
	if e.Retry == SameID || e.retryIfCertain != "" && !e.isFinal {
		e.Retry = cmp.Or(e.retryIfCertain, Safe)
		e.retryIfCertain = ""
		e.Remedy = strings.TrimSuffix(e.Remedy, sameID)
	}
	return &e
}

// Ended returns the error for a context that is done.
func Ended(ctx context.Context) *Error {
	if e, ok := errors.AsType[*Error](context.Cause(ctx)); ok {
		return e
	}
	return Because(New(Cancelled, "the call was given up: %v", ctx.Err()), ctx.Err())
}

// AfterAnswer adds the answer to an earlier attempt, which may be nil, to the message of an error that would hide it:
// the context's deadline has passed, or no node can be reached. Other errors stay as they are.
func AfterAnswer(err error, answer *Error) error {
	e := *Of(err)
	isLate := e.Code == Cancelled && errors.Is(err, context.DeadlineExceeded)
	if answer == nil || !isLate && e.Code != Unreachable {
		return err
	}
	e.Message = fmt.Sprintf("%s; the last answer was: %s [%s]", e.Message, answer.Message, answer.Code)
	return &e
}

// IsTransient reports whether the same call may succeed later or at another node.
func IsTransient(err error) bool {
	e := Of(err)
	return e.Code != Cancelled && !e.isFinal && !IsRefusal(e)
}

// IsRefusal reports whether the code of err says that waiting does not remove its cause.
func IsRefusal(err error) bool {
	retry := advice[Of(err).Code].retry
	return retry != Safe && retry != SameID
}

// IsGone reports whether err says that a room was removed or can no longer be read.
func IsGone(err error) bool { return errors.Is(err, RoomNotFound) || errors.Is(err, RoomClosed) }
