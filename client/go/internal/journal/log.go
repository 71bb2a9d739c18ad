package journal

// This file keeps the journal's copy of the access log, as client/src/journal/log.rs does.

import (
	"bytes"
	"slices"

	v1 "unibus/v1"
)

const (
	// Each restore leaves at most one abandoned branch.
	abandonedMax = 4
	// The time of the last check is this precise, so that most programs write nothing.
	checkPrecisionMs = 60_000
)

// branch has the records of a log from height 1 on. Some may lack their seals.
type branch = []*v1.AccessRecord

// accessLog is the content of the file "access".
type accessLog struct {
	records branch
	// abandoned has earlier logs whose ends the cluster has lost. A later restore may need their losses.
	abandoned []branch
	// checkedMs is the time at which records was last found to be the whole log.
	checkedMs uint64
}

// framesFor returns the frames that save a log, and none if it says nothing new. See [Journal.SaveLog].
func (l *accessLog) framesFor(records branch, history uint64, hasDeparted bool) (frames []*v1.Journal) {
	shared := sharedLength(l.records, records)
	isContinued := shared == len(l.records)
	hasOtherEntries := shared < len(records)
	// A program that has run since before a restore must not bring back what another one has abandoned.
	isAbandoned := hasOtherEntries &&
		slices.ContainsFunc(l.abandoned, func(lost branch) bool { return sharedLength(lost, records) == len(records) })
	abandons := hasDeparted || hasOtherEntries && !isAbandoned && l.checkedMs < history
	isTaken := abandons || isContinued && !isAbandoned

	// The frame begins at the first record that is new, or that adds a seal.
	start := 0
	for start < shared && (l.records[start].Seal != nil || records[start].Seal == nil) {
		start++
	}
	end := shared
	if isTaken {
		end = len(records)
	}

	if abandons && !isContinued {
		frames = append(frames, recordsFrame(shared, nil))
	}
	if start < end {
		frames = append(frames, recordsFrame(start, records[start:end]))
	}
	isDue := len(frames) > 0 || nowMs() >= l.checkedMs+checkPrecisionMs
	if isTaken && isDue && len(records) > 0 {
		frames = append(frames, &v1.Journal{AccessCheckedMs: nowMs()})
	}
	return frames
}

func (l *accessLog) reset() { *l = accessLog{} }

// apply adds the records of a frame, or their seals. A frame with a height and no records abandons the log from there on.
func (l *accessLog) apply(frame *v1.Journal) {
	l.checkedMs = max(l.checkedMs, frame.AccessCheckedMs)
	// A frame after a damaged one may leave a gap.
	if frame.AccessFromHeight == 0 || frame.AccessFromHeight-1 > uint64(len(l.records)) {
		return
	}
	start := int(frame.AccessFromHeight - 1)
	if len(frame.Access) == 0 && start < len(l.records) {
		l.abandoned = append(last(l.abandoned, abandonedMax-1), l.records)
		l.records = slices.Clone(l.records[:start])
	}

	for i, record := range frame.Access {
		switch at := start + i; {
		case at == len(l.records):
			l.records = append(l.records, record)
		case !bytes.Equal(l.records[at].Entry, record.Entry):
			return
		case l.records[at].Seal == nil:
			l.records[at] = record
		}
	}
}

func (l *accessLog) frames() (frames []*v1.Journal) {
	for _, lost := range l.abandoned {
		frames = append(frames, recordsFrame(0, lost), recordsFrame(0, nil))
	}
	current := recordsFrame(0, l.records)
	current.AccessCheckedMs = l.checkedMs
	return append(frames, current)
}

// trim drops nothing, because a log is only valid as a whole.
func (l *accessLog) trim(int) {}

func recordsFrame(start int, records branch) *v1.Journal {
	return &v1.Journal{AccessFromHeight: uint64(start) + 1, Access: records}
}

// sharedLength returns the number of entries with which both logs begin.
func sharedLength(one, other branch) (length int) {
	for length < min(len(one), len(other)) && bytes.Equal(one[length].Entry, other[length].Entry) {
		length++
	}
	return length
}

// last returns at most count items from the end of a slice.
func last[T any](items []T, count int) []T { return items[max(0, len(items)-count):] }
