package e2e

// This file verifies the signatures of upcoming messages, and hashes their records, on other cores. Neither depends on an
// earlier message. The reader makes every other check itself, in order, and repeats a verification that has failed here.

import (
	"runtime"
	"sync"
	"sync/atomic"

	"unibus/internal/olm"
	v1 "unibus/v1"
)

const (
	// More cores than this would verify faster than the reader decrypts.
	coresMax = 8
	// A helper starts for this many upcoming messages. Fewer are verified before another core has woken up.
	messagesPerHelperMin = 4
	// Helpers start once the reader has verified this many signatures of a batch, if at least one message in
	// messagesPerSignatureMax has had its own. The first messages load the keys.
	signaturesAloneMax      = 3
	messagesPerSignatureMax = 8
	// Long runs are worth help from this many upcoming messages on, which are two full records.
	runMessagesAheadMin = 2 * RunMessagesMax
)

// lookahead is a reader's place in the batch that it opens.
type lookahead struct {
	upcoming []Delivered
	// The reader has begun to open the first `passed` of upcoming, and has verified `signatures` of them.
	passed     int
	signatures int
	// prechecks is nil until helpers have started. It then has an element for each of upcoming.
	prechecks *prechecks
}

// prechecks is the work that a reader shares with its helpers.
type prechecks struct {
	room    string
	results []precheck
	// next is the index of the first result that nobody has begun.
	next  atomic.Int64
	check func(index int)
}

// precheck holds the facts about a message that follow from its bytes alone. A zero field is unknown.
type precheck struct {
	once   sync.Once
	isDone atomic.Bool

	sealed    *v1.SealedBody
	megolm    olm.Verified
	signature *v1.MessageSignature
}

func (a *lookahead) isWorthHelp() bool {
	hasManySignatures := a.signatures >= signaturesAloneMax && a.signatures*messagesPerSignatureMax >= a.passed
	return hasManySignatures || a.signatures > 0 && len(a.upcoming)-a.passed >= runMessagesAheadMin
}

// ReadAhead announces the entries of one room that are about to be opened in this order, of which any may be left out.
// They must not change meanwhile. Call [Reader.EndReadAhead] afterwards.
func (r *Reader) ReadAhead(deliveries []Delivered) {
	r.EndReadAhead()
	r.ahead.upcoming = deliveries
}

// EndReadAhead stops the work on the announced entries, and lets go of them.
func (r *Reader) EndReadAhead() {
	if p := r.ahead.prechecks; p != nil {
		p.next.Store(int64(len(p.results)))
	}
	r.ahead = lookahead{}
}

// precheckOf returns the precheck of a message, or nil if no helper has been at work on its batch.
func (r *Reader) precheckOf(e Entry, protection Protection) *precheck {
	a := &r.ahead
	for a.passed < len(a.upcoming) && a.upcoming[a.passed].GetMessage() != e.Message {
		a.passed++
	}
	if a.passed == len(a.upcoming) {
		return nil
	}

	if a.prechecks == nil && a.isWorthHelp() {
		r.startHelpers(e, protection)
	}
	index := a.passed
	a.passed++
	if a.prechecks == nil || a.prechecks.room != e.Room {
		return nil
	}
	return a.prechecks.await(index)
}

// startHelpers begins the prechecks of the upcoming messages from first on, unless they are too few.
func (r *Reader) startHelpers(first Entry, protection Protection) {
	upcoming := r.ahead.upcoming
	helpers := (len(upcoming) - r.ahead.passed) / messagesPerHelperMin
	if helpers = min(helpers, runtime.GOMAXPROCS(0)-1, coresMax-1); helpers == 0 {
		return
	}

	p := &prechecks{room: first.Room, results: make([]precheck, len(upcoming))}
	p.next.Store(int64(r.ahead.passed))
	keyrings := r.keyrings
	p.check = func(index int) {
		result := &p.results[index]
		result.once.Do(func() {
			if message := upcoming[index].GetMessage(); message != nil {
				e := Entry{Room: first.Room, IsEphemeral: first.IsEphemeral, Message: message, Item: upcoming[index].Item}
				result.fill(keyrings, e, protection)
			}
			result.isDone.Store(true)
		})
	}
	r.ahead.prechecks = p
	for range helpers {
		go func() {
			for p.checkNext() {
			}
		}()
	}
}

// checkNext makes the next precheck, and reports false if none is left.
func (p *prechecks) checkNext() bool {
	index := int(p.next.Add(1) - 1)
	if index >= len(p.results) {
		return false
	}
	p.check(index)
	return true
}

// await returns a precheck. The reader makes later ones while a helper has it, so that no core is idle.
func (p *prechecks) await(index int) *precheck {
	for !p.results[index].isDone.Load() && p.checkNext() {
	}
	p.check(index)
	return &p.results[index]
}

func (p *precheck) fill(keyrings *keyringCache, e Entry, protection Protection) {
	switch {
	case isFiring(e):
		if schedule, _ := parseFiring(e, protection != Signed); schedule != nil {
			keyrings.verifyAhead(e.Room, schedule, protection)
		}
	case protection == Signed:
		p.signature = keyrings.keys.signatureOf(e)
	default:
		// The later messages of a run carry the same head.
		if p.sealed = e.sealedBody(); p.sealed == nil || e.position(p.sealed) > 0 {
			return
		}
		p.megolm = olm.Verify(p.sealed.SessionId, p.sealed.Ciphertext)
		if e.Item.record != nil {
			e.Item.record.hashItems()
		}
	}
}

func (p *precheck) verifiedMegolm() olm.Verified {
	if p == nil {
		return olm.Verified{}
	}
	return p.megolm
}

func (p *precheck) messageSignature(keys *Keys, e Entry) *v1.MessageSignature {
	if p == nil || p.signature == nil {
		return keys.signatureOf(e)
	}
	return p.signature
}
