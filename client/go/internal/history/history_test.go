package history

import (
	"testing"
)

// The numbers are those of the test in proto/src/position.rs.
const restore, timeMs = 1_800_000_000_123, 1_800_000_500_000

func TestDatedHistoriesAgreeWithRust(t *testing.T) {
	for plain, expected := range map[uint64]uint64{0: 6_198_047_011_104, restore: 551_555_814_388_000} {
		dated := Dated(plain, timeMs)
		if dated != expected || TimeMs(dated) != timeMs {
			t.Errorf("history %d: found %d with the time %d, expected %d", plain, dated, TimeMs(dated), expected)
		}
		if !IsSame(dated, plain) || !IsSame(dated, dated+1) || IsSame(plain+1, dated) || IsSame(plain, plain+1) {
			t.Errorf("history %d is not told from others", plain)
		}
	}
}

func TestAHistoryStaysPlainWithoutATime(t *testing.T) {
	if found := Dated(restore, 0); found != restore || TimeMs(found) != 0 {
		t.Errorf("found %d with the time %d, expected %d", found, TimeMs(found), uint64(restore))
	}
}
