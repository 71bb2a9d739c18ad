package timetable

import (
	"errors"
	"fmt"
	"math/bits"
	"regexp"
	"strconv"
	"strings"
	"time"
	_ "time/tzdata" // The fallback for a machine without zone files.

	"github.com/robfig/cron/v3"

	"unibus/internal/fault"
	v1 "unibus/v1"
)

// A schedule knows the offsets of its zone for this time. The last one holds after that.
const offsetsAhead = 3653 * 24 * time.Hour

// The library accepts more than the Rust SDK does, such as empty items and TZ=. These patterns refuse the rest.
// A step of weekdays needs a range, because crons disagree on whether MON/2 ends on Saturday or on Sunday.
var (
	numberField  = fieldOf(`\d+`, optionalStep)
	monthField   = fieldOf(`(\d+|[A-Z]{3})`, optionalStep)
	weekdayField = fieldOf(`(0*[0-7]|SUN|MON|TUE|WED|THU|FRI|SAT)`, "")
	fieldSyntax  = []*regexp.Regexp{numberField, numberField, numberField, monthField, weekdayField}
)

// fieldValues has the number of possible values of each field.
var fieldValues = []int{60, 24, 31, 12, 7}

const optionalStep = `(/\d{1,4})?`

func fieldOf(value, afterValue string) *regexp.Regexp {
	item := fmt.Sprintf(`(%[1]s%[2]s|(\*|%[1]s-%[1]s)%[3]s)`, value, afterValue, optionalStep)
	return regexp.MustCompile(`^` + item + `(,` + item + `)*$`)
}

// weekdayNumbers spells weekdays as numbers. Sunday is 7 at the end of a range, as in FRI-SUN.
var weekdayNumbers = strings.NewReplacer("*", "0-7", "SUN-SUN", "0-0", "-SUN", "-7",
	"SUN", "0", "MON", "1", "TUE", "2", "WED", "3", "THU", "4", "FRI", "5", "SAT", "6")

var parser = cron.NewParser(cron.Second | cron.Minute | cron.Hour | cron.Dom | cron.Month | cron.Descriptor)

// Compile turns a cron expression of five fields into a timetable, with the zone's rules for the ten years from now.
func Compile(expression, zone string, now time.Time) (*v1.Timetable, error) {
	calendar, err := parse(expression)
	if err != nil {
		const remedy = `give five fields (minute, hour, day, month, weekday), as in "30 2 * * MON-FRI"`
		return nil, fault.Advise(fault.New(fault.Invalid, "cron expression %.80q: %v", expression, err), remedy)
	}
	if why := ambiguityOf(strings.Fields(expression), calendar); why != "" {
		return nil, fault.New(fault.Invalid, "cron expression %q: %s", expression, why)
	}
	calendar.Expression = expression
	calendar.Zone = zone
	if calendar.Offsets, err = offsetsOf(zone, now); err != nil {
		return nil, err
	}

	t := &v1.Timetable{Times: &v1.Timetable_Calendar{Calendar: calendar}}
	if err := Check(t); err != nil {
		return nil, err
	}
	if NextAfter(t, uint64(now.UnixMilli())) == 0 {
		err := fault.New(fault.Invalid, "cron expression %q would never fire", expression)
		return nil, fault.Advise(err, "choose days that exist in its months")
	}
	return t, nil
}

func parse(expression string) (*v1.Calendar, error) {
	if len(expression) > textBytesMax {
		return nil, fmt.Errorf("found %d bytes, expected at most %d bytes", len(expression), textBytesMax)
	}
	fields := strings.Fields(strings.ToUpper(expression))
	if len(fields) == 1 && strings.HasPrefix(fields[0], "@") {
		sets, err := setsOf(strings.ToLower(fields[0]))
		if err != nil {
			return nil, errors.New("the short forms are @hourly, @daily, @midnight, @weekly, @monthly and @yearly")
		}
		return calendarOf(sets, sets.Dow), nil
	}
	if len(fields) != len(fieldSyntax) {
		return nil, fmt.Errorf("found %d fields", len(fields))
	}

	days := strings.ReplaceAll(fields[2], "?", "*")
	weekdays, needsBoth := strings.CutPrefix(strings.ReplaceAll(fields[4], "?", "*"), "+")
	for i, field := range []string{fields[0], fields[1], days, fields[3], weekdays} {
		if !fieldSyntax[i].MatchString(field) {
			const problem = "field %d is %.40q, expected a list of values, ranges such as 1-5 and steps such as " +
				"*/2 or 1-5/2; L, W and # are not supported"
			return nil, fmt.Errorf(problem, i+1, field)
		}
	}

	// The library's weekdays end at 6, so its field for seconds parses them.
	spec := []string{weekdayNumbers.Replace(weekdays), fields[0], fields[1], days, fields[3]}
	sets, err := setsOf(strings.Join(spec, " "))
	if err != nil {
		return nil, err
	}
	calendar := calendarOf(sets, sets.Second|sets.Second>>7)
	// Only a plain star leaves the choice to the other field. With 1-31/2, a day of either field fires.
	isStar := func(field string) bool { return field == "*" || strings.HasPrefix(field, "*,") }
	calendar.EitherDay = !(isStar(days) || isStar(weekdays) || needsBoth)
	return calendar, nil
}

// ambiguityOf says why an expression would fire on other days or more often than its author may expect, with a remedy.
// It is empty if all crons agree.
func ambiguityOf(fields []string, calendar *v1.Calendar) string {
	if len(fields) != len(fieldValues) {
		return ""
	}
	for i, field := range fields {
		for item := range strings.SplitSeq(field, ",") {
			_, digits, _ := strings.Cut(item, "/")
			if step, err := strconv.Atoi(digits); err == nil && step > fieldValues[i] {
				return fmt.Sprintf("the step %d exceeds the %d values of field %d, so it would select only the first "+
					"one; for even intervals, use Every", step, fieldValues[i], i+1)
			}
		}
	}

	// Debian's cron takes every field that begins with a star for a wildcard.
	day, weekday := fields[2], fields[4]
	selectsAllDays := bits.OnesCount32(calendar.Days) == 31 && bits.OnesCount32(calendar.Weekdays) == 7
	if calendar.EitherDay && (day[0] == '*' || weekday[0] == '*') && !selectsAllDays {
		return fmt.Sprintf("crons disagree on whether a date must match both the day %q and the weekday %q; for both, "+
			"write the weekday as %q, and for either, put two schedules", day, weekday, "+"+weekday)
	}
	return ""
}

func setsOf(spec string) (*cron.SpecSchedule, error) {
	schedule, err := parser.Parse(spec)
	sets, _ := schedule.(*cron.SpecSchedule)
	return sets, err
}

// calendarOf drops the top bit of each set, with which the library marks a star.
func calendarOf(sets *cron.SpecSchedule, weekdays uint64) *v1.Calendar {
	return &v1.Calendar{
		Minutes:  sets.Minute & (1<<60 - 1),
		Hours:    uint32(sets.Hour),
		Days:     uint32(sets.Dom),
		Months:   uint32(sets.Month),
		Weekdays: uint32(weekdays) & (1<<7 - 1),
	}
}

// offsetsOf returns the offsets of a zone from the day before now on.
func offsetsOf(name string, now time.Time) ([]*v1.ZoneOffset, error) {
	if name == "UTC" {
		return nil, nil
	}
	zone, err := time.LoadLocation(name)
	if err != nil || name == "" || name == "Local" {
		const problem = "time zone %.80q is unknown on this machine and in the built-in tzdata"
		const remedy = "give a name such as Europe/Berlin or UTC"
		return nil, fault.Advise(fault.New(fault.Invalid, problem, name), remedy)
	}

	at := now.Add(-24 * time.Hour).In(zone)
	_, seconds := at.Zone()
	offsets := []*v1.ZoneOffset{{Seconds: int32(seconds)}}
	for len(offsets) < offsetsMax {
		_, end := at.ZoneBounds()
		if end.IsZero() || end.Sub(now) >= offsetsAhead {
			break
		}
		// Beyond the zone's table, bounds also lie at the turn of a year, and a day early in a leap year.
		if !end.After(at) {
			end = at.Add(24 * time.Hour)
		}
		at = end
		if _, seconds := at.Zone(); int32(seconds) != offsets[len(offsets)-1].Seconds {
			offsets = append(offsets, &v1.ZoneOffset{FromMs: uint64(at.UnixMilli()), Seconds: int32(seconds)})
		}
	}
	return offsets, nil
}
