package unibus

import (
	"context"
	"fmt"
	"time"

	"unibus/internal/fault"
	"unibus/internal/timetable"
	v1 "unibus/v1"
)

// When holds the times at which a schedule fires. [State.Schedule] checks them.
type When struct{ times *v1.Timetable }

// After fires once, after a delay.
func After(delay time.Duration) When {
	return When{&v1.Timetable{Times: &v1.Timetable_AfterMs{AfterMs: millis(delay)}}}
}

// At fires once, at a time. A time in the past fires at once. The zero time is no time, and is refused.
func At(at time.Time) When {
	if at.IsZero() {
		return When{}
	}
	return When{&v1.Timetable{Times: &v1.Timetable_AtMs{AtMs: uint64(max(at.UnixMilli(), 0))}}}
}

// Every fires at each multiple of a period since the Unix epoch, so an hourly schedule fires on the hour. The period
// is at least a second.
func Every(period time.Duration) When {
	return When{&v1.Timetable{Times: &v1.Timetable_EveryMs{EveryMs: millis(period)}}}
}

// Cron fires at the times that a cron expression of five fields selects in a zone such as "Europe/Berlin" or "UTC".
// The zone's rules for the next ten years are read from this machine when the schedule is put.
func Cron(expression, zone string) When {
	calendar := &v1.Calendar{Expression: expression, Zone: zone}
	return When{&v1.Timetable{Times: &v1.Timetable_Calendar{Calendar: calendar}}}
}

// String describes the times, such as "every 1h0m0s". It is empty for the zero value.
func (w When) String() string {
	switch times := w.times.GetTimes().(type) {
	case *v1.Timetable_AfterMs:
		return fmt.Sprint("after ", time.Duration(times.AfterMs)*time.Millisecond)
	case *v1.Timetable_AtMs:
		return "at " + time.UnixMilli(int64(times.AtMs)).UTC().Format(time.RFC3339Nano)
	case *v1.Timetable_EveryMs:
		return fmt.Sprint("every ", time.Duration(times.EveryMs)*time.Millisecond)
	case *v1.Timetable_Calendar:
		return fmt.Sprintf("cron %q in %q", times.Calendar.GetExpression(), times.Calendar.GetZone())
	}
	return ""
}

// ScheduleHeader adds a header to the messages of a schedule.
func ScheduleHeader(name, value string) WriteOption {
	return func(o *writeOptions) { o.headers = append(o.headers, &v1.Header{Name: name, Value: value}) }
}

// Schedule has the cluster publish a message in the room later, once or repeatedly. It replaces a schedule of the same
// name. Each message has the headers unibus-schedule and unibus-due. A single message needs no name if it is published
// with [Delay].
func (s *State) Schedule(
	ctx context.Context, name string, when When, body []byte, options ...WriteOption,
) (Written, error) {
	w := write{writeOptions: apply(writeOptions{}, options), kind: scheduleKind, name: name, body: body}
	w.headers = dropProtocolHeaders(w.headers)
	w.times = when.times
	err := timetable.Check(w.times)
	if calendar := w.times.GetCalendar(); calendar != nil && err == nil {
		w.times, err = timetable.Compile(calendar.Expression, calendar.Zone, time.Now())
	}
	if err != nil {
		return Written{}, err
	}
	return s.commit(ctx, w)
}

// Resume signs a schedule or a delayed message again, which ends its suspension and makes this user its author. Its
// body, headers and times stay, and an overdue single message is published at once. The error is [ErrNotFound] if the
// schedule does not exist.
func (s *State) Resume(ctx context.Context, name string) (Written, error) {
	entry, err := s.get(ctx, scheduleKind, name)
	switch {
	case err != nil:
		return Written{}, err
	case entry.unreadable != nil:
		return Written{}, entry.unreadable
	case entry.terms.GetTimetable() == nil:
		return Written{}, fault.New(fault.Corrupt, "resume %v: a node shows it without its times", entry)
	}

	// A suspended message has no due time.
	entry.Due = dueTime(uint64(entry.Time.UnixMilli()) + entry.terms.Timetable.GetAfterMs())
	if s.seals != nil && !entry.isDueAsSigned() {
		const problem = "resume %v: the nodes and its author's signature differ about the start of its delay"
		return Written{}, fault.Advise(fault.New(fault.Invalid, problem, entry), "put it again with the time that you want")
	}
	return s.commit(ctx, s.writeAgain(entry))
}

// Unschedule removes a schedule. An absent one is no error.
func (s *State) Unschedule(ctx context.Context, name string, options ...WriteOption) (Written, error) {
	return s.remove(ctx, scheduleKind, name, options...)
}

// Schedules returns the schedules whose names begin with a prefix.
func (s *State) Schedules(ctx context.Context, prefix string) (Snapshot, error) {
	return s.list(ctx, scheduleKind, prefix)
}
