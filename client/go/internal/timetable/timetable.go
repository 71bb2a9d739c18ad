// Package timetable compiles cron expressions, and computes the times at which a schedule fires. It must agree with
// proto/src/timetable.rs, by which the nodes fire. It does no I/O apart from reading time zones.
package timetable

import (
	"math"
	"time"

	"unibus/internal/fault"
	v1 "unibus/v1"
)

const (
	// TimeMsMax is the end of the year 9999. Arithmetic on earlier times cannot overflow.
	TimeMsMax    = 253_402_300_799_999
	periodMsMin  = 1000
	offsetsMax   = 64
	textBytesMax = 255

	minuteMs   = 60_000
	dayMinutes = 24 * 60
	daySeconds = dayMinutes * 60
	allHours   = 1<<24 - 1
	// Two leap days can be eight years apart.
	searchDays = 8 * 366
)

// Check refuses a timetable that the nodes would refuse.
func Check(t *v1.Timetable) error {
	_, isPeriod := t.GetTimes().(*v1.Timetable_EveryMs)
	calendar := t.GetCalendar()
	switch {
	case t.GetTimes() == nil:
		return fault.New(fault.Invalid, "schedule: it has no times, expected those of After, At, Every or Cron")
	case max(t.GetAfterMs(), t.GetAtMs(), t.GetEveryMs()) > TimeMsMax:
		return fault.New(fault.Invalid, "schedule: its time lies beyond the year 9999, expected an earlier one")
	case isPeriod && t.GetEveryMs() < periodMsMin:
		return fault.New(fault.Invalid, "schedule: found a period of %d ms, expected at least 1s", t.GetEveryMs())
	case max(len(calendar.GetExpression()), len(calendar.GetZone())) > textBytesMax:
		return fault.New(fault.Invalid, "schedule: its cron expression or its zone exceeds %d bytes", textBytesMax)
	case !areSound(calendar.GetOffsets()):
		return fault.New(fault.Invalid, "schedule: the offsets of zone %q are malformed", calendar.Zone)
	}
	return nil
}

func areSound(offsets []*v1.ZoneOffset) bool {
	for i, offset := range offsets {
		isOrdered := i == 0 || offsets[i-1].FromMs < offset.FromMs
		if !isOrdered || offset.FromMs > TimeMsMax || offset.Seconds <= -daySeconds || offset.Seconds >= daySeconds {
			return false
		}
	}
	return len(offsets) <= offsetsMax
}

// NextAfter returns the first occurrence of a repeating schedule after a time, or 0 if there is none. The timetable
// must have passed [Check].
func NextAfter(t *v1.Timetable, timeMs uint64) uint64 {
	timeMs = min(timeMs, TimeMsMax)
	var next uint64
	if period := t.GetEveryMs(); period > 0 {
		next = (timeMs/period + 1) * period
	} else if calendar := t.GetCalendar(); calendar != nil {
		next = uint64(nextInZone(calendar, int64(timeMs)))
	}
	if next > TimeMsMax {
		return 0
	}
	return next
}

// nextInZone fires a local time that the clocks skip at the end of the gap, and one that they repeat once. A calendar
// of all hours follows the clocks instead, so that its intervals stay even.
func nextInZone(c *v1.Calendar, timeMs int64) int64 {
	offsets := c.Offsets
	if len(offsets) == 0 {
		offsets = []*v1.ZoneOffset{{}}
	}
	for i, offset := range offsets {
		end := int64(math.MaxInt64)
		if i+1 < len(offsets) {
			end = int64(offsets[i+1].FromMs)
		}
		if end <= timeMs {
			continue
		}

		begin := int64(offset.FromMs)
		from := timeMs + 1
		if i > 0 {
			from = max(from, begin)
		}
		localFrom := from + shiftMs(offset)
		if i > 0 && c.Hours&allHours != allHours {
			// The clocks had reached this local time when they were changed.
			reached := begin + shiftMs(offsets[i-1])
			if from == begin || localFrom < reached {
				localFrom = reached
			}
		}

		local, isFound := nextLocal(c, localFrom)
		if !isFound {
			return 0
		}
		if next := max(local-shiftMs(offset), from); next < end {
			return next
		}
	}
	return 0
}

func shiftMs(offset *v1.ZoneOffset) int64 { return int64(offset.Seconds) * 1000 }

// nextLocal returns the first selected local time from a given one on, both in milliseconds.
func nextLocal(c *v1.Calendar, fromMs int64) (int64, bool) {
	if firstMinute(c, 0) == dayMinutes {
		return 0, false
	}
	from := time.UnixMilli(fromMs + minuteMs - 1).UTC()
	today := from.Truncate(24 * time.Hour)
	earliest := int(from.Sub(today) / time.Minute)
	for days := range searchDays + 1 {
		if day := today.AddDate(0, 0, days); selects(c, day) {
			if minute := firstMinute(c, earliest); minute < dayMinutes {
				return day.UnixMilli() + int64(minute)*minuteMs, true
			}
		}
		earliest = 0
	}
	return 0, false
}

// firstMinute returns the first selected minute of a day from a given one on, or dayMinutes.
func firstMinute(c *v1.Calendar, minute int) int {
	for minute < dayMinutes && !(has(c.Hours, minute/60) && has(c.Minutes, minute%60)) {
		minute++
	}
	return minute
}

func selects(c *v1.Calendar, day time.Time) bool {
	hasDay := has(c.Days, day.Day())
	hasWeekday := has(c.Weekdays, int(day.Weekday()))
	return has(c.Months, int(day.Month())) && (hasDay && hasWeekday || c.EitherDay && (hasDay || hasWeekday))
}

func has[T uint32 | uint64](set T, bit int) bool { return set>>bit&1 == 1 }
