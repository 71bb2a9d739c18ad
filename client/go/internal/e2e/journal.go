package e2e

// This file keeps the losses of access that a program has seen, and hands them to a cluster that was restored. See
// docs/internals/restores.md.

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	// The nodes take 1 MiB. The rest is for the signature and the journal's numbers.
	journalBytesMax = 1<<20 - 1<<10
	// A journal keeps between one and two times as many lists, and as many events. More would not fit a hand-in.
	journalItemsMax = 1024
)

// newest keeps the values that were added last.
type newest[K comparable, V any] struct{ current, previous map[K]V }

func (n *newest[K, V]) get(key K) V {
	if value, isKnown := n.current[key]; isKnown {
		return value
	}
	return n.previous[key]
}

func (n *newest[K, V]) put(key K, value V) {
	if n.current == nil || len(n.current) == journalItemsMax {
		n.previous = n.current
		n.current = map[K]V{}
	}
	delete(n.previous, key)
	n.current[key] = value
}

func (n *newest[K, V]) values() []V {
	return slices.AppendSeq(slices.Collect(maps.Values(n.current)), maps.Values(n.previous))
}

// journal holds verified, public documents in memory. It is safe for concurrent use.
type journal struct {
	mu     sync.Mutex
	lists  newest[hash, journalList]
	events newest[hash, *v1.JournalEvent]
}

type journalList struct {
	*v1.JournalDevices
	version uint64
}

// noteDevices keeps the newest device list of a user key.
func (j *journal) noteDevices(d *devices, shown *v1.GetDeviceListResponse) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if d.version > j.lists.get(d.fingerprint).version {
		j.lists.put(d.fingerprint, journalList{&v1.JournalDevices{User: d.user, List: shown, LearntMs: nowMs()}, d.version})
	}
}

// noteLoss keeps a roster event that ends a membership, or lowers its role.
func (j *journal) noteLoss(entry *v1.RosterEntry, subject string, membership hash) {
	id := signed.Sum(entry.Event.Payload)
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.events.get(id) == nil {
		j.events.put(id, &v1.JournalEvent{Entry: entry, Subject: subject, Membership: membershipID(membership), LearntMs: nowMs()})
	}
}

// HandIn gives one node of a closed cluster the changes that its backup may lack. The calls need no sign-in.
func (k *Keys) HandIn(ctx context.Context, node grpc.ClientConnInterface) error {
	restores := v1.NewOpeningServiceClient(node)
	backup, err := restores.HandIn(ctx, &v1.HandInRequest{})
	if err != nil {
		return err
	}
	document := k.cluster.Sign(k.journalAfter(backup), k.identity.Signer)
	_, err = restores.HandIn(ctx, &v1.HandInRequest{Journal: document, Actor: k.proof})
	return err
}

// journalAfter returns as much as fits of what the program has learnt since a backup: first the log, and then the
// newest events and lists.
func (k *Keys) journalAfter(backup *v1.HandInResponse) *v1.Journal {
	found := &v1.Journal{History: backup.History, AccessFromHeight: backup.AccessHeight + 1}
	room := journalBytesMax
	isTooLarge := func(item proto.Message) bool {
		// The tag and the length of a field take at most 4 bytes.
		size := proto.Size(item) + 4
		if size > room {
			return true
		}
		room -= size
		return false
	}

	if log := k.access.log.Load(); log != nil {
		records := log.Records()[min(backup.AccessHeight, log.Head().Height):]
		if end := slices.IndexFunc(records, func(r *v1.AccessRecord) bool { return isTooLarge(r) }); end >= 0 {
			found.Access = untilAdminSeal(records[:end])
		} else {
			found.Access = records
			found.AccessCheckedMs = k.access.checkedMs.Load()
		}
	}

	k.journal.mu.Lock()
	events := k.journal.events.values()
	lists := k.journal.lists.values()
	k.journal.mu.Unlock()
	slices.SortFunc(events, func(a, b *v1.JournalEvent) int { return cmp.Compare(b.LearntMs, a.LearntMs) })
	slices.SortFunc(lists, func(a, b journalList) int { return cmp.Compare(b.LearntMs, a.LearntMs) })
	for _, event := range events {
		if event.LearntMs+skewMs >= backup.LostFromMs && !isTooLarge(event) {
			found.Events = append(found.Events, event)
		}
	}
	for _, list := range lists {
		if list.LearntMs+skewMs >= backup.LostFromMs && !isTooLarge(list.JournalDevices) {
			found.Devices = append(found.Devices, list.JournalDevices)
		}
	}
	return found
}

// untilAdminSeal drops the records after the last one that an admin has sealed, so that a brief log stays verifiable.
func untilAdminSeal(records []*v1.AccessRecord) []*v1.AccessRecord {
	for i, record := range slices.Backward(records) {
		if record.Seal.GetActor() != nil {
			return records[:i+1]
		}
	}
	return nil
}
