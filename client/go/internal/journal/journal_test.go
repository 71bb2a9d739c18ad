package journal

import (
	"crypto/ed25519"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Error(err)
	}
}

// removal returns a new event of about 1 KiB.
func removal(learntMs uint64) *v1.Journal {
	e := &v1.RosterEvent{Op: v1.RosterOp_ROSTER_OP_REMOVE, PreviousHash: signed.Random(1000)}
	entry := &v1.RosterEntry{Event: &v1.Signed{Payload: signed.Encode(e)}}
	return &v1.Journal{Events: []*v1.JournalEvent{{Entry: entry, LearntMs: learntMs}}}
}

func excerpt(t *testing.T, j *Journal) *v1.Journal {
	found, err := j.Excerpt(&v1.HandInResponse{})
	check(t, err)
	return found
}

func expectEvents(t *testing.T, count int, folders ...string) {
	t.Helper()
	if found := len(excerpt(t, New(folders)).GetEvents()); found != count {
		t.Errorf("found %d events, expected %d", found, count)
	}
}

func TestProgramsShareAJournal(t *testing.T) {
	dir := t.TempDir()
	var programs sync.WaitGroup
	for range 4 {
		programs.Go(func() {
			j := New([]string{dir})
			for range 5 {
				check(t, j.Record(removal(nowMs())))
			}
		})
	}
	programs.Wait()

	expectEvents(t, 20, dir)
}

func TestAWriterCutsOffAnIncompleteFrame(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "changes")
	for range 2 {
		check(t, New([]string{dir}).Record(removal(nowMs())))
	}
	info, err := os.Stat(path)
	check(t, err)
	check(t, os.Truncate(path, info.Size()-1))
	expectEvents(t, 1, dir)

	check(t, New([]string{dir}).Record(removal(nowMs())))

	expectEvents(t, 2, dir)
}

func TestARehearsalChangesOnlyItsCopy(t *testing.T) {
	original := t.TempDir()
	rehearsal := filepath.Join(original, "restored")
	check(t, New([]string{original}).Record(removal(nowMs())))

	check(t, New([]string{rehearsal, original}).Record(removal(nowMs())))

	expectEvents(t, 1, original)
	expectEvents(t, 2, rehearsal)
}

func TestCompactionDropsOnlyWhatHasExpired(t *testing.T) {
	dir := t.TempDir()
	j := New([]string{dir})
	current := removal(nowMs())
	current.Gifts = []*v1.JournalGift{{GivenMs: nowMs()}}
	check(t, j.changesFile.change(func() []*v1.Journal { return []*v1.Journal{current} }))
	expired := &v1.Journal{}
	for range 300 {
		expired.Events = append(expired.Events, removal(1).Events...)
	}

	check(t, j.Record(expired))

	if j.changesFile.end > 2000 || len(j.changes.gifts) != 1 {
		t.Errorf("found %d bytes and %d gifts", j.changesFile.end, len(j.changes.gifts))
	}
	expectEvents(t, 1, dir)
}

func TestAnAbandonedBranchDoesNotComeBack(t *testing.T) {
	folders := []string{t.TempDir()}
	first := &v1.AccessRecord{Entry: []byte("first")}
	lost := branch{first, {Entry: []byte("lost")}}
	check(t, New(folders).SaveLog(lost, 0, false))
	check(t, New(folders).SaveLog(branch{first}, 1, true))

	j := New(folders)
	check(t, j.SaveLog(lost, 0, false))

	if found := len(excerpt(t, j).Access); found != 1 || len(j.log.abandoned) != 1 {
		t.Errorf("found %d records and %d abandoned branches", found, len(j.log.abandoned))
	}
}

func TestAUsersNewestListsAreKept(t *testing.T) {
	j := New(nil)
	key := ed25519.NewKeyFromSeed(signed.Random(32))
	now := nowMs()
	for _, version := range []uint64{5, 2, 4, 3, 3} {
		list := &v1.GetDeviceListResponse{DeviceList: signed.Cluster("id").Sign(&v1.DeviceList{Version: version}, key)}
		check(t, j.Record(&v1.Journal{Devices: []*v1.JournalDevices{{User: "bob", List: list, LearntMs: now + version}}}))
	}

	lists := excerpt(t, j).Devices
	if len(lists) != listsPerUserMax || lists[0].LearntMs != now+5 || lists[2].LearntMs != now+3 {
		t.Errorf("found the lists %v, expected the versions 5, 4 and 3", lists)
	}
}

func TestAJournalInMemoryStaysWithinItsLimits(t *testing.T) {
	j := New(nil)
	own := removal(nowMs() - 1000)
	own.Events[0].IsOwn = true
	check(t, j.Record(own))

	for range 3 * itemsInMemoryMax {
		check(t, j.Record(removal(nowMs())))
	}

	found := excerpt(t, j)
	size := len(signed.Encode(found))
	if kept := len(j.changes.events); kept > itemsInMemoryMax || size > 1<<20 || size < 1<<19 || !found.Events[0].IsOwn {
		t.Errorf("found %d events in memory, and %d bytes to hand in", kept, size)
	}
}
