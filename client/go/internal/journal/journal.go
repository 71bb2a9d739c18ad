// Package journal keeps the changes of access that a machine has signed or seen, so that they can be replayed after a
// restore of the cluster. All SDKs and identities of a machine share its folder. It follows docs/internals/restores.md.
package journal

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	// The nodes take 1 MiB. The rest is for the signature and the journal's numbers.
	excerptBytesMax = 1<<20 - 1<<10
	// An excerpt has what was learnt up to this long before the backup, in case the machine's clock is behind.
	excerptMarginMs = 24 * 3_600_000
)

func nowMs() uint64 { return uint64(time.Now().UnixMilli()) }

// Journal holds verified, public documents. Without a writable folder, it lasts as long as the program. It is safe for
// concurrent use.
type Journal struct {
	folders []string

	mu          sync.Mutex
	log         accessLog
	logFile     file
	changes     changes
	changesFile file
}

// New returns the journal in the first folder, which the first change creates. It begins as a copy of the first of the
// other folders that has a journal. Without folders, it stays in memory.
func New(folders []string) *Journal {
	j := &Journal{folders: folders}
	j.changes.reset()
	j.logFile = file{name: "access", content: &j.log, folders: folders}
	j.changesFile = file{name: "changes", content: &j.changes, folders: folders}
	return j
}

// SaveLog saves the whole verified access log. It replaces a saved log of another branch if the device has just
// departed from its branch, or if the saved log was last current before the restore that began the cluster's history.
func (j *Journal) SaveLog(records []*v1.AccessRecord, history uint64, hasDeparted bool) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.logFile.change(func() []*v1.Journal { return j.log.framesFor(records, history, hasDeparted) })
}

// Record adds those roster events and device lists that the journal lacks.
func (j *Journal) Record(found *v1.Journal) error {
	if len(found.Events)+len(found.Devices) == 0 {
		return nil
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.changesFile.change(func() []*v1.Journal { return j.changes.framesFor(found) })
}

// Removal is a roster event that has ended a membership.
type Removal struct {
	*v1.JournalEvent
	Event *v1.RosterEvent
}

// OwnRemovals returns the removals that a user has signed on this machine, by the id of their room, oldest first.
func (j *Journal) OwnRemovals(user string) (map[string][]Removal, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if err := j.changesFile.read(); err != nil {
		return nil, err
	}
	events := j.changes.unexpired().Events
	slices.SortFunc(events, func(a, b *v1.JournalEvent) int { return cmp.Compare(a.LearntMs, b.LearntMs) })

	rooms := map[string][]Removal{}
	for _, kept := range events {
		e := decode(kept)
		isRemoval := e.Op == v1.RosterOp_ROSTER_OP_REMOVE || e.Op == v1.RosterOp_ROSTER_OP_LEAVE
		if isRemoval && kept.IsOwn && e.ActorUser == user {
			rooms[string(e.RoomId)] = append(rooms[string(e.RoomId)], Removal{kept, e})
		}
	}
	return rooms, nil
}

// decode returns an event without verifying it. It is empty if it cannot be decoded.
func decode(kept *v1.JournalEvent) *v1.RosterEvent {
	e := &v1.RosterEvent{}
	if signed.Peek(kept.Entry.GetEvent(), e) != nil {
		return &v1.RosterEvent{}
	}
	return e
}

// IsSettled reports whether the removals that a user had signed before a history began need no repeating.
func (j *Journal) IsSettled(user string, history uint64) bool {
	// The journal has nothing from before an old restore.
	if history+RetentionMs < nowMs() {
		return true
	}
	// The Rust SDK sets the last two marks, after an opening and after it has repeated all kinds of a user's losses.
	marks := []string{removedMark(user, history), fmt.Sprint("opened-", history), fmt.Sprint("repeated-", history, "-", user)}
	return len(j.folders) > 0 && slices.ContainsFunc(marks, func(mark string) bool {
		_, err := os.Stat(filepath.Join(j.folders[0], mark))
		return err == nil
	})
}

// Settle notes that those removals hold again. If the note is lost, the next program only checks them once more.
func (j *Journal) Settle(user string, history uint64) {
	if len(j.folders) > 0 {
		os.WriteFile(filepath.Join(j.folders[0], removedMark(user, history)), nil, 0o600)
	}
}

// removedMark differs from the mark of the Rust SDK, which may still have to repeat the user's revocations and demotions.
func removedMark(user string, history uint64) string {
	return fmt.Sprint("removed-", history, "-", user)
}

// Excerpt returns the part of the journal that a backup may lack, as far as it fits a hand-in: first the log, then the
// roster events that took a right away, then the device lists. It returns nil if the whole journal is empty.
func (j *Journal) Excerpt(backup *v1.HandInResponse) (*v1.Journal, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if err := cmp.Or(j.logFile.read(), j.changesFile.read()); err != nil {
		return nil, err
	}
	all := j.changes.unexpired()
	if len(j.log.records)+len(all.Events)+len(all.Devices) == 0 {
		return nil, nil
	}

	space := excerptBytesMax
	isTooLarge := func(item proto.Message) bool {
		// The tag and the length of a field take at most 4 bytes.
		size := proto.Size(item) + 4
		if size > space {
			return true
		}
		space -= size
		return false
	}
	found := &v1.Journal{History: backup.History, AccessFromHeight: backup.AccessHeight + 1}

	records := slices.Clone(j.log.records[min(backup.AccessHeight, uint64(len(j.log.records))):])
	if end := slices.IndexFunc(records, func(r *v1.AccessRecord) bool { return isTooLarge(r) }); end >= 0 {
		found.Access = untilAdminSeal(records[:end])
	} else {
		found.Access = records
		found.AccessCheckedMs = j.log.checkedMs
	}

	slices.SortFunc(all.Events, func(a, b *v1.JournalEvent) int { return eventRank(b).compare(eventRank(a)) })
	for _, event := range all.Events {
		isLoss := decode(event).Op != v1.RosterOp_ROSTER_OP_ADD
		if isLoss && event.LearntMs+excerptMarginMs >= backup.LostFromMs && !isTooLarge(event) {
			found.Events = append(found.Events, event)
		}
	}
	slices.SortFunc(all.Devices, func(a, b *v1.JournalDevices) int { return cmp.Compare(b.LearntMs, a.LearntMs) })
	for _, list := range all.Devices {
		if list.LearntMs+excerptMarginMs >= backup.LostFromMs && !isTooLarge(list) {
			found.Devices = append(found.Devices, list)
		}
	}
	return found, nil
}

// untilAdminSeal drops the records after the last one that an admin has sealed, so that a brief log stays verifiable.
func untilAdminSeal(records branch) branch {
	for i, record := range slices.Backward(records) {
		if record.Seal.GetActor() != nil {
			return records[:i+1]
		}
	}
	return nil
}
