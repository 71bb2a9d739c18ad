package unibus

import (
	"cmp"
	"time"

	"unibus/internal/fault"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

// retention holds the limits of a room. A limit of 0 is none.
type retention struct {
	Age             time.Duration
	Bytes, Messages int64
}

// RetainFor makes the room delete messages that are older than this, even unfinished jobs.
func RetainFor(age time.Duration) RoomOption { return func(o *roomOptions) { o.retention.Age = age } }

// RetainBytes makes the room delete its oldest messages beyond this size. A [WorkQueue] deletes nothing for it,
// and makes its publishers wait.
func RetainBytes(bytes int64) RoomOption { return func(o *roomOptions) { o.retention.Bytes = bytes } }

// RetainMessages makes the room delete its oldest messages beyond this number. A [WorkQueue] deletes nothing
// for it, and makes its publishers wait. A file counts as one message.
func RetainMessages(count int64) RoomOption {
	return func(o *roomOptions) { o.retention.Messages = count }
}

// WorkQueue makes the room delete each message once every consumer has acknowledged it.
func WorkQueue() RoomOption { return func(o *roomOptions) { o.isWorkQueue = true } }

func (r retention) wire() *v1.RoomRetention {
	if r == (retention{}) {
		return nil
	}
	return &v1.RoomRetention{
		MaxAgeMs:    uint64(r.Age.Milliseconds()),
		MaxBytes:    uint64(r.Bytes),
		MaxMessages: uint64(r.Messages),
	}
}

func (o roomOptions) checkRetention(subject string) error {
	switch r := o.retention; {
	case r.Age != 0 && r.Age < time.Millisecond || r.Bytes < 0 || r.Messages < 0:
		const problem = "ensure room %s: found the retention %+v, expected no negative limit and an age of at least 1ms"
		return fault.New(fault.Invalid, problem, subject, r)
	case !o.Stored && (r != retention{} || o.isWorkQueue):
		const problem = "ensure room %s: an Ephemeral room has no retention, and is no WorkQueue"
		return fault.New(fault.Invalid, problem, subject)
	}
	return nil
}

// compareRetention fails if the options ask for a limit or a work queue that an existing room lacks.
func (o roomOptions) compareRetention(subject string, found *v1.Room) error {
	limits := found.GetPolicy().GetRetention()
	existing := retention{
		Age:      transport.Duration(limits.GetMaxAgeMs()),
		Bytes:    int64(limits.GetMaxBytes()),
		Messages: int64(limits.GetMaxMessages()),
	}
	wanted := retention{
		Age:      cmp.Or(o.retention.Age.Truncate(time.Millisecond), existing.Age),
		Bytes:    cmp.Or(o.retention.Bytes, existing.Bytes),
		Messages: cmp.Or(o.retention.Messages, existing.Messages),
	}

	var err *fault.Error
	switch {
	case wanted != existing:
		const problem = "ensure room %s: the room exists with a different retention: found %+v, expected %+v"
		err = fault.New(fault.AlreadyExists, problem, subject, existing, wanted)
	case o.isWorkQueue && !found.GetUntilAcked():
		err = fault.New(fault.AlreadyExists, "ensure room %s: the room exists, but is no work queue", subject)
	default:
		return nil
	}
	return fault.Advise(err, "change the room with `unibusctl room update`, or use another subject")
}
