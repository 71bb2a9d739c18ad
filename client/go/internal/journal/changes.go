package journal

// This file keeps the journal's roster events, device lists and gifts, as client/src/journal/changes.rs does.

import (
	"bytes"
	"cmp"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	// RetentionMs is the time for which a change is kept. A restore from an older backup cannot replay it.
	RetentionMs = 90 * 24 * 3_600_000
	// Maximum number of events, of gifts, and of users with device lists. An event takes about 700 bytes.
	itemsMax = 100_000
	// The same limit for a program without a disk. It can hand in no more than about this many.
	itemsInMemoryMax = 1000
	// After a restore, the list with the highest version need not be a user's newest.
	listsPerUserMax = 3
)

// changes is the content of the file "changes".
type changes struct {
	// events has each event under the hash of its payload.
	events map[signed.Hash]*v1.JournalEvent
	lists  map[string][]*v1.JournalDevices
	// Only the Rust SDK makes gifts. They are kept so that they outlast a replacement of the file.
	gifts []*v1.JournalGift
}

// framesFor returns a frame with the events and lists that are not known yet, if there are any.
func (c *changes) framesFor(found *v1.Journal) []*v1.Journal {
	lacking := &v1.Journal{}
	for _, event := range found.Events {
		if known := c.events[eventHash(event)]; known == nil || event.IsOwn && !known.IsOwn {
			lacking.Events = append(lacking.Events, event)
		}
	}
	for _, list := range found.Devices {
		isSame := func(known *v1.JournalDevices) bool {
			return proto.Equal(known.List.GetDeviceList(), list.List.GetDeviceList())
		}
		if !slices.ContainsFunc(c.lists[list.User], isSame) {
			lacking.Devices = append(lacking.Devices, list)
		}
	}
	if len(lacking.Events)+len(lacking.Devices) == 0 {
		return nil
	}
	return []*v1.Journal{lacking}
}

func (c *changes) reset() {
	*c = changes{events: map[signed.Hash]*v1.JournalEvent{}, lists: map[string][]*v1.JournalDevices{}}
}

func (c *changes) apply(frame *v1.Journal) {
	for _, event := range frame.Events {
		c.events[eventHash(event)] = event
	}
	for _, list := range frame.Devices {
		// The lists of a replaced key go first.
		rank := func(known *v1.JournalDevices) rank {
			var decoded v1.DeviceList
			signed.Peek(known.List.GetDeviceList(), &decoded)
			return rank{bytes.Equal(known.List.GetUserKey(), list.List.GetUserKey()), decoded.Version}
		}
		known := c.lists[list.User]
		slices.SortStableFunc(known, func(a, b *v1.JournalDevices) int { return rank(a).compare(rank(b)) })
		c.lists[list.User] = append(last(known, listsPerUserMax-1), list)
	}
	c.gifts = append(c.gifts, frame.Gifts...)
}

// unexpired returns the content in new slices.
func (c *changes) unexpired() *v1.Journal {
	fromMs := nowMs() - RetentionMs
	events := slices.Collect(maps.Values(c.events))
	lists := slices.Concat(slices.Collect(maps.Values(c.lists))...)
	return &v1.Journal{
		Events:  slices.DeleteFunc(events, func(event *v1.JournalEvent) bool { return event.LearntMs < fromMs }),
		Devices: slices.DeleteFunc(lists, func(list *v1.JournalDevices) bool { return list.LearntMs < fromMs }),
		Gifts:   slices.DeleteFunc(slices.Clone(c.gifts), func(gift *v1.JournalGift) bool { return gift.GivenMs < fromMs }),
	}
}

func (c *changes) frames() []*v1.Journal { return []*v1.Journal{c.unexpired()} }

func (c *changes) trim(limit int) {
	keepHighest(c.events, limit, eventRank)
	keepHighest(c.lists, limit, func(lists []*v1.JournalDevices) rank { return rank{number: lists[len(lists)-1].LearntMs} })
	c.gifts = last(c.gifts, limit)
}

// rank orders items by their worth: first by isPreferred, and then by number.
type rank struct {
	isPreferred bool
	number      uint64
}

func (r rank) compare(other rank) int {
	switch {
	case r.isPreferred == other.isPreferred:
		return cmp.Compare(r.number, other.number)
	case r.isPreferred:
		return 1
	}
	return -1
}

// eventRank keeps the events of others, which any room's admin can cause, from pushing out the machine's own.
func eventRank(event *v1.JournalEvent) rank { return rank{event.IsOwn, event.LearntMs} }

// keepHighest drops the values of the lowest rank if there are more than limit. A tenth more goes, so that this is rare.
func keepHighest[K comparable, V any](items map[K]V, limit int, rankOf func(V) rank) {
	if len(items) <= limit {
		return
	}
	keys := slices.SortedFunc(maps.Keys(items), func(a, b K) int { return rankOf(items[b]).compare(rankOf(items[a])) })
	for _, key := range keys[limit-limit/10:] {
		delete(items, key)
	}
}

func eventHash(event *v1.JournalEvent) signed.Hash {
	return signed.Sum(event.Entry.GetEvent().GetPayload())
}
