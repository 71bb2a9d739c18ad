package e2e

// This file reads the access log, and compares it with the head that the device knows.

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"

	"unibus/internal/access"
	"unibus/internal/fault"
	"unibus/internal/pinfile"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// accessRecord is the name of the record in the pins.
const accessRecord = "access"

// accessState is what a program knows of the access log.
type accessState struct {
	// log is nil until it has reached the root and the pinned head.
	log atomic.Pointer[access.Log]
	// history is the cluster's history at the last read.
	history    atomic.Uint64
	preloading sync.Once

	// given is the head in the credentials.
	given access.KnownHead
	// warnsOfRoot keeps the warning about a replaced root from being repeated.
	warnsOfRoot sync.Once

	// reading admits one read at a time, and guards pin, which belongs to log.
	reading chan struct{}
	pin     access.Pin
}

// Preload begins the first read of the access log, which then overlaps with the caller's first lookup.
func (k *Keys) Preload(ctx context.Context) {
	if k.knownRoot.Load() != nil {
		// The call that needs the log tries again, and reports the error.
		k.access.preloading.Do(func() { go k.accessAt(ctx, nil) })
	}
}

// accessAt returns the access log. It asks a node only at first, and if the log lacks a head that a node has reported.
func (k *Keys) accessAt(ctx context.Context, reported *v1.AccessHead) (*access.Log, error) {
	return k.readAccessUnless(ctx, func(log *access.Log) bool { return log.Contains(access.HeadOf(reported)) })
}

// currentAccess returns the access log with all entries that a node has now.
func (k *Keys) currentAccess(ctx context.Context) (*access.Log, error) {
	return k.readAccessUnless(ctx, func(*access.Log) bool { return false })
}

// followAccess reads on if a roster's page shows a new head, or a restore. A cluster without a root has no log.
func (k *Keys) followAccess(ctx context.Context, page *v1.ReadRosterResponse) error {
	if root, err := k.FindRoot(ctx); root == nil {
		return err
	}
	_, err := k.readAccessUnless(ctx, func(log *access.Log) bool {
		return page.History <= k.access.history.Load() && (log.IsTakenOver() || log.Contains(access.HeadOf(page.Access)))
	})
	return cmp.Or(err, k.exchangeEnds())
}

func (k *Keys) readAccessUnless(ctx context.Context, suffices func(*access.Log) bool) (*access.Log, error) {
	if log := k.access.log.Load(); log != nil && suffices(log) {
		return log, nil
	}
	select {
	case k.access.reading <- struct{}{}:
		defer func() { <-k.access.reading }()
	case <-ctx.Done():
		return nil, fault.Ended(ctx)
	}
	if log := k.access.log.Load(); log != nil && suffices(log) {
		return log, nil
	}

	log, err := k.readAccess(ctx)
	if err != nil {
		return nil, fault.Harmless(err)
	}
	return log, nil
}

// readAccess reads the new entries, and pins their head.
func (k *Keys) readAccess(ctx context.Context) (*access.Log, error) {
	root, err := k.root(ctx)
	if err != nil {
		return nil, err
	}
	// The pin is loaded first, so that a newer one from another process is not taken for a sign of a lie.
	var stored access.Pin
	err = k.pins.read(func(r *pinfile.Records) { r.Get(accessRecord, &stored) })
	if err = cmp.Or(err, k.exchangeEnds()); err != nil {
		return nil, err
	}
	state := &k.access
	pin := state.pin.Merged(stored).Merged(access.Pin{KnownHead: state.given})
	own := state.log.Load()
	if pin.DepartedMs != state.pin.DepartedMs {
		// Another program of this device has left the branch that this one has read.
		own = nil
	}

	var oldEnds signed.EndedKeys
	if pin.Height == 0 {
		oldEnds = k.ended()
	}
	shown, err := k.fetchAccess(ctx, own, access.New(k.cluster, root, oldEnds, pin.Departure))
	if err != nil {
		return nil, err
	}
	departedMs := pin.DepartedMs
	log, pin, err := k.chooseBranch(ctx, shown, own, pin)
	if err != nil {
		return nil, err
	}

	// The ends come first, so that no program finds the new head with the old ends.
	if log != own {
		k.ends.update(log)
	}
	if err = k.exchangeEnds(); err == nil && !pin.Equals(stored) {
		err = k.pins.change(func(r *pinfile.Records) {
			var found access.Pin
			r.Get(accessRecord, &found)
			r.Put(accessRecord, pin.Merged(found))
		})
	}
	if err != nil {
		return nil, err
	}
	if log.IsTakenOver() {
		k.warnOfFormerRoot()
	}
	logUnsaved(k.journal.SaveLog(log.Records(), shown.History, pin.DepartedMs != departedMs))
	state.pin = pin
	state.history.Store(shown.History)
	state.log.Store(log)
	return log, nil
}

func (k *Keys) warnOfFormerRoot() {
	k.access.warnsOfRoot.Do(func() {
		fault.Warn("FORMER_ROOT", "the root of these credentials was replaced, so new rooms get no spare admin",
			"remedy", otherRootRemedy)
	})
}

// shownAccess is the verified log of the nodes.
type shownAccess struct {
	log *access.Log
	// The last page's root and history are not signed.
	*v1.ReadAccessResponse
}

// fetchAccess returns the nodes' log. It reads only the entries after own, unless that is nil or another branch.
func (k *Keys) fetchAccess(ctx context.Context, own, empty *access.Log) (shownAccess, error) {
	if own != nil {
		shown, err := k.fetchAccessAfter(ctx, own)
		if !errors.Is(err, fault.Corrupt) {
			return shown, err
		}
	}
	return k.fetchAccessAfter(ctx, empty)
}

func (k *Keys) fetchAccessAfter(ctx context.Context, log *access.Log) (shownAccess, error) {
	// Later entries keep their seals, so that a journal can end at any of them.
	request := &v1.ReadAccessRequest{IsBrief: log.Head().Height == 0}
	for {
		request.FromHeight = log.Head().Height + 1
		page, err := v1.NewAccessServiceClient(k.conn).ReadAccess(ctx, request)
		if err != nil {
			return shownAccess{}, err
		}

		log, err = log.Extend(page.Records)
		switch {
		case errors.Is(err, access.ErrUnknownChange):
			return shownAccess{}, fault.New(fault.VersionSkew, "access log: %v", err)
		case err != nil:
			return shownAccess{}, accessLie(err.Error())
		case log.IsTakenOver() && page.Height > log.Head().Height:
			return shownAccess{log, page}, nil
		case len(page.Records) > 0 && log.Head().Height < page.Height:
			continue
		case log.Head() != access.Head{Height: page.Height, Hash: signed.HashOf(page.Hash)}:
			return shownAccess{}, accessLie("its entries do not lead to its head")
		}
		return shownAccess{log, page}, nil
	}
}

func accessLie(what string) error {
	err := fault.New(fault.Corrupt, "access log: %s, so "+fault.PhraseNodeLies+"; nothing was signed or sent", what)
	return fault.Advise(err, "use another node, and ask an admin of the cluster to run `unibusctl status` and to check this one")
}

// chooseBranch returns the log with which the device goes on, and its pin. That is the nodes' log if it has the pinned
// head, or a restore has lost that head. It is the program's own if the nodes are merely behind.
func (k *Keys) chooseBranch(
	ctx context.Context, shown shownAccess, own *access.Log, pin access.Pin,
) (*access.Log, access.Pin, error) {
	log := shown.log
	now := nowMs()
	if log.IsAnchored() && log.Contains(pin.Head) {
		return log, pin.MovedTo(log.Head(), shown.History, now), nil
	}
	successors, err := k.successorsOf(ctx, pin, own)
	if err != nil {
		return nil, pin, err
	}

	at := slices.IndexFunc(successors, log.Contains)
	hasWholeBranch := own != nil && own.Contains(pin.Head)
	switch {
	case at < 0 && hasWholeBranch && own.Contains(log.Head()):
		return own, pin, nil
	case !log.IsAnchored():
		return nil, pin, unanchored(shown)
	case at < 0:
		return nil, pin, lacksHead(log, own, pin.Head)
	case hasWholeBranch:
		pin.Departure = pin.Departure.LeaveLog(own, log)
	default:
		pin.Departure = pin.Departure.LeaveHead(successors[at].Height, k.ended())
	}
	pin.DepartedMs = max(now, pin.DepartedMs+1, pin.LearntMs)
	log, err = log.Departed(pin.Departure)
	return log, pin.MovedTo(shown.log.Head(), shown.History, now), err
}

// successorsOf returns the heads from which the log may go on without the pinned one.
func (k *Keys) successorsOf(ctx context.Context, pin access.Pin, own *access.Log) (heads []access.Head, err error) {
	notices, err := k.notices(ctx)
	for _, notice := range notices {
		if notice.Access != nil && pin.History < notice.History && isInPeriod(notice, pin.LearntMs) {
			heads = append(heads, access.HeadOf(notice.Access))
		}
	}
	// `service refresh` makes such credentials once a person has confirmed the nodes' branch.
	given := k.access.given
	if given.LearntMs > pin.LearntMs && given.Head != pin.Head && (own == nil || !own.Contains(given.Head)) {
		heads = append(heads, given.Head)
	}
	return heads, err
}

const otherRootRemedy = "ask an admin of the cluster for its root's fingerprint, and run `unibusctl trust root " +
	"FINGERPRINT --replace`; a service needs `unibusctl service refresh FILE`, or that fingerprint in UNIBUS_TRUST_ROOT"

// unanchored refuses a log that does not reach the root. The error leaves out the cluster's root, so that nobody replaces
// theirs on a node's word.
func unanchored(shown shownAccess) error {
	const problem = "the root of these credentials is not certified in this cluster, which reports "
	switch {
	case shown.Root == nil:
		return notCertified(problem+"no root", "if a restore has lost it, an admin must run `unibusctl trust init` "+
			"with the root's bundle as --out; otherwise these credentials belong to another cluster")
	case shown.log.Head().Height == 0:
		return notCertified(problem+"no access log", "an admin must finish the upgrade with: unibusctl trust init")
	}
	return notCertified(problem+"another root", otherRootRemedy)
}

// lacksHead refuses a log that lacks a head which the device knows.
func lacksHead(log, own *access.Log, head access.Head) error {
	const remedy = "only if an admin confirms that the cluster has lost changes of access, run `unibusctl service " +
		"refresh FILE` for a bundle, and `unibusctl trust root FINGERPRINT` for a key store; then restart this program"
	height := log.Head().Height
	if height < head.Height && !log.IsTakenOver() && (own == nil || log.Contains(own.Head())) {
		const problem = "access log: a node has %d entries, but this device has seen %d; nothing was signed or sent"
		return fault.Advise(fault.New(fault.Unreachable, problem, height, head.Height), "retry; "+remedy)
	}
	const problem = "access log: it lacks the entry %d that this device has seen, so " + fault.PhraseNodeLies +
		", or the cluster has lost data; nothing was signed or sent"
	return fault.Advise(fault.New(fault.Corrupt, problem, head.Height), remedy)
}
