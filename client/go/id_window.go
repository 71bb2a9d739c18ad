package unibus

import (
	"fmt"
	"time"

	"unibus/internal/fault"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

// The limits MESSAGE_ID_LIFETIME_MIN and MESSAGE_ID_LIFETIME of the nodes.
const (
	idWindowMin = 2 * time.Minute
	idWindowMax = 24 * time.Hour
)

// IDWindow makes the room remember each [ID] for this time, from two minutes to the default of a day. A shorter time
// lets the room take more ids a second, and a repeat after that time is stored again.
func IDWindow(window time.Duration) RoomOption { return func(o *roomOptions) { o.idWindow = &window } }

func (o roomOptions) checkIDWindow(subject string) error {
	switch {
	case o.idWindow == nil:
	case !o.Stored:
		return fault.New(fault.Invalid, "ensure room %s: an Ephemeral room remembers no ids, and has no IDWindow", subject)
	case *o.idWindow < idWindowMin || *o.idWindow > idWindowMax:
		const problem = "ensure room %s: found the IDWindow %v, expected %v to %v"
		return fault.New(fault.Invalid, problem, subject, *o.idWindow, idWindowMin, idWindowMax)
	}
	return nil
}

// compareIDWindow fails if the options name another id window than that of an existing room.
func (o roomOptions) compareIDWindow(subject string, found *v1.Room) error {
	existing := transport.Duration(found.GetIdWindowMs())
	if o.idWindow == nil || o.idWindow.Truncate(time.Millisecond) == existing {
		return nil
	}
	const problem = "ensure room %s: the room exists with a different id window: found %v, expected %v"
	const remedy = "omit IDWindow, or have an admin of the room run: unibusctl room update %s --id-window %dms"
	err := fault.New(fault.AlreadyExists, problem, subject, existing, *o.idWindow)
	return fault.Advise(err, fmt.Sprintf(remedy, subject, o.idWindow.Milliseconds()))
}
