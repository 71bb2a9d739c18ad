package timetable

import (
	"errors"
	"strings"
	"testing"
	"time"

	"unibus/internal/fault"
)

// occurrences returns the first three times after a time, in UTC.
func occurrences(t *testing.T, expression, zone, after string) string {
	now, _ := time.Parse(time.DateTime, after)
	times, err := Compile(expression, zone, now)
	if err != nil {
		t.Fatal(err)
	}
	var found []string
	for at := uint64(now.UnixMilli()); len(found) < 3; {
		at = NextAfter(times, at)
		found = append(found, time.UnixMilli(int64(at)).UTC().Format("06-01-02 15:04"))
	}
	return strings.Join(found, ", ")
}

func TestExpressionsSelectTheirTimes(t *testing.T) {
	// The first of January 2027 is a Friday.
	for expression, expected := range map[string]string{
		"*/20 * * * *":      "27-01-01 00:20, 27-01-01 00:40, 27-01-01 01:00",
		"35/15 * * * *":     "27-01-01 00:35, 27-01-01 00:50, 27-01-01 01:35",
		"0 0 1 FEB/5 *":     "27-02-01 00:00, 27-07-01 00:00, 27-12-01 00:00",
		"@Daily":            "27-01-02 00:00, 27-01-03 00:00, 27-01-04 00:00",
		"@weekly":           "27-01-03 00:00, 27-01-10 00:00, 27-01-17 00:00",
		"0 9 * * 7":         "27-01-03 09:00, 27-01-10 09:00, 27-01-17 09:00",
		"0 9 * * sat-sun":   "27-01-02 09:00, 27-01-03 09:00, 27-01-09 09:00",
		"0 9 ? * SUN-SUN":   "27-01-03 09:00, 27-01-10 09:00, 27-01-17 09:00",
		"0 9 * * 1-7/3":     "27-01-03 09:00, 27-01-04 09:00, 27-01-07 09:00",
		"0 9 1-31/2 * MON":  "27-01-01 09:00, 27-01-03 09:00, 27-01-04 09:00",
		"0 9 13 * +FRI":     "27-08-13 09:00, 28-10-13 09:00, 29-04-13 09:00",
		"0 0 29 feb *":      "28-02-29 00:00, 32-02-29 00:00, 36-02-29 00:00",
		"5,6 1 1 MAR-DEC *": "27-03-01 01:05, 27-03-01 01:06, 27-04-01 01:05",
	} {
		if found := occurrences(t, expression, "UTC", "2027-01-01 00:00:00"); found != expected {
			t.Errorf("%s: found %s, expected %s", expression, found, expected)
		}
	}
}

func TestAChangeOfTheClocksNeitherSkipsNorRepeats(t *testing.T) {
	for _, c := range []struct{ expression, after, expected string }{
		{"30 2 * * *", "2027-03-27 00:00:00", "27-03-27 01:30, 27-03-28 01:00, 27-03-29 00:30"},
		{"30 2 * * *", "2027-10-30 00:00:00", "27-10-30 00:30, 27-10-31 00:30, 27-11-01 01:30"},
		{"30 * * * *", "2027-10-31 00:00:00", "27-10-31 00:30, 27-10-31 01:30, 27-10-31 02:30"},
	} {
		if found := occurrences(t, c.expression, "Europe/Berlin", c.after); found != c.expected {
			t.Errorf("%s after %s: found %s, expected %s", c.expression, c.after, found, c.expected)
		}
	}
}

func TestOffsetsAreKnownBeyondTheTableOfAZone(t *testing.T) {
	// Zone files list changes until 2037 at most, and have a rule for later years.
	for zone, expected := range map[string]int{"Europe/Berlin": 21, "Australia/Sydney": 21, "Asia/Kolkata": 1} {
		offsets, err := offsetsOf(zone, time.Date(2035, 1, 1, 0, 0, 0, 0, time.UTC))
		if err != nil || len(offsets) != expected || !areSound(offsets) {
			t.Errorf("%s: found %d offsets and %v, expected %d", zone, len(offsets), err, expected)
		}
	}
}

func TestBadExpressionsAndZonesAreRefused(t *testing.T) {
	for _, c := range []struct{ expression, zone, says string }{
		{"", "UTC", "found 0 fields"},
		{"0 0 0 * * *", "UTC", "found 6 fields"},
		{"@every 5s", "UTC", "found 2 fields"},
		{"@reboot", "UTC", "short forms"},
		{"TZ=UTC 0 0 * *", "UTC", "field 1"},
		{"/10 * * * *", "UTC", "field 1"},
		{"0 0 * * MON/2", "UTC", "field 5"},
		{"1,,2 * * * *", "UTC", "field 1"},
		{"0 0 L * *", "UTC", "not supported"},
		{"0 0 * * 5#2", "UTC", "not supported"},
		{"0 0 * * 8", "UTC", "field 5"},
		{"0 0 * * FRI-MON", "UTC", "beyond end"},
		{"60 * * * *", "UTC", "above maximum"},
		{"*/0 * * * *", "UTC", "positive"},
		{"0 9 */2 * MON", "UTC", `"+MON"`},
		{"*/90 * * * *", "UTC", "step 90 exceeds"},
		{"0 0 30 2 *", "UTC", "never fire"},
		{strings.Repeat("1,", 130) + "1 * * * *", "UTC", "255 bytes"},
		{"@daily", "Mars/Olympus", "unknown"},
		{"@daily", "Local", "unknown"},
		{"@daily", "", "unknown"},
	} {
		_, err := Compile(c.expression, c.zone, time.Now())
		if !errors.Is(err, fault.Invalid) || !strings.Contains(err.Error(), c.says) {
			t.Errorf("%q in %q: found %v, expected %q", c.expression, c.zone, err, c.says)
		}
	}
}
