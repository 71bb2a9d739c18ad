package e2e

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"slices"

	"golang.org/x/crypto/chacha20poly1305"
	"google.golang.org/protobuf/proto"

	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// A writer keeps this many keyrings of delayed messages derived, which is twice what ten years need.
const delayKeyringsMax = 128

// Entries seals and opens the keys, locks and schedules of one encrypted or signed room. It follows
// docs/internals/state.md, and is safe for concurrent use.
type Entries struct {
	Bases *Bases

	keys        *Keys
	room        string
	isEncrypted bool
	keyrings    *keyringCache

	// writing guards own, delays and stored.
	writing chan struct{}
	own     *ownKeyring
	// delays holds the keyrings of delayed messages that go with own, by period.
	delays map[uint64]*ownKeyring
	// stored has the keyrings that this program has stored since it derived own. Usually an earlier program has stored
	// them, which only a write finds out.
	stored map[hash]bool
}

// NewEntries returns the seals of a room whose protection was verified. Nothing is sent yet.
func (k *Keys) NewEntries(room string, protection Protection) (*Entries, error) {
	bases, err := k.loadBases(room)
	return &Entries{
		Bases:       bases,
		keys:        k,
		room:        room,
		isEncrypted: protection == Keyrings,
		keyrings:    k.newKeyringCache(),
		writing:     make(chan struct{}, 1),
	}, err
}

// place names the entry for which content is signed.
type place struct {
	cluster signed.Cluster
	room    string
	kind    v1.StateKind
	name    string
}

func (p place) covered(content *v1.StateContent) []byte {
	covered := slices.Concat([]byte("unibus/state/v1\x00"), p.cluster, []byte(p.room), []byte{byte(p.kind)})
	for _, part := range [][]byte{[]byte(p.name), signed.Encode(content.Terms), content.Body} {
		sum := signed.Sum(part)
		covered = append(covered, sum[:]...)
	}
	return covered
}

// associated returns the associated data of a sealed body.
func (p place) associated() []byte { return append([]byte{byte(p.kind)}, p.name...) }

// Sealed is the content of one attempt at a write.
type Sealed struct {
	Content *v1.StateContent
	own     *ownKeyring
}

// Seal encrypts a body if the room is encrypted, and signs it with its terms. For a schedule, it also encrypts the headers
// and the id of the terms, and needs a namer as [Writer.Seal] does. After EPOCH_STALE, pass the result to Renew.
func (e *Entries) Seal(
	ctx context.Context, kind v1.StateKind, name string, terms *v1.StateTerms, body []byte, namer *Namer,
) (Sealed, error) {
	at := place{e.keys.cluster, e.room, kind, name}
	content := &v1.StateContent{Terms: proto.CloneOf(terms), Body: body}
	sealed := Sealed{Content: content}
	if e.isEncrypted {
		var err error
		var shared *ownKeyring
		if sealed.own, shared, err = e.current(ctx, terms); err != nil {
			return Sealed{}, err
		}
		if kind == v1.StateKind_STATE_KIND_SCHEDULE {
			body = (&Envelope{terms.Headers, terms.Id, body}).appendTo(nil)
			content.Terms.Headers = namer.shown(content.Terms.Headers)
			content.Terms.Id = ""
			content.Terms.HasEnvelope = true
			content.Terms.NamingKey = namer.statedKey()
		}

		ring := shared.ring
		repeats := terms.GetTimetable().GetEveryMs() > 0 || terms.GetTimetable().GetCalendar() != nil
		if repeats && !sealed.own.audience.roster.policy.ShareHistory {
			if ring, err = sealed.own.storeForSchedule(ctx, name, body); err != nil {
				return Sealed{own: sealed.own}, err
			}
		}
		nonce := signed.Random(chacha20poly1305.NonceSizeX)
		content.Body = ring.entryCipher().Seal(nonce, nonce, body, at.associated())
		content.Terms.KeyringId = ring.id[:]
	} else {
		r, err := e.keys.knownRoster(ctx, e.room)
		if err != nil {
			return Sealed{}, err
		}
		head := r.head().hash
		content.Terms.RosterHash = head[:]
		content.Actor = e.keys.proof
	}
	content.Signature = ed25519.Sign(e.keys.identity.Signer, at.covered(content))
	return sealed, nil
}

func (e *Entries) lock(ctx context.Context) error {
	select {
	case e.writing <- struct{}{}:
		return nil
	case <-ctx.Done():
		return fault.Ended(ctx)
	}
}

func (e *Entries) unlock() { <-e.writing }

// current returns the keyring of the state for the next write, and the one that an entry with these terms shares with
// others.
func (e *Entries) current(ctx context.Context, terms *v1.StateTerms) (own, shared *ownKeyring, err error) {
	if err := e.lock(ctx); err != nil {
		return nil, nil, err
	}
	defer e.unlock()
	if e.own == nil || !e.own.isCurrent() {
		if err := e.derive(ctx); err != nil {
			return nil, nil, err
		}
	}
	shared, err = e.sharedKeyring(terms)
	return e.own, shared, err
}

// sharedKeyring returns the keyring that an entry with these terms shares with others. The caller holds the lock.
func (e *Entries) sharedKeyring(terms *v1.StateTerms) (*ownKeyring, error) {
	period := delayPeriod(terms)
	if period == 0 {
		return e.own, nil
	}
	if known := e.delays[period]; known != nil {
		return known, nil
	}

	derived, err := e.own.forDelays(period)
	if err != nil {
		return nil, err
	}
	if len(e.delays) >= delayKeyringsMax {
		clear(e.delays)
	}
	e.delays[period] = derived
	return derived, nil
}

func (e *Entries) derive(ctx context.Context) (err error) {
	e.delays = map[uint64]*ownKeyring{}
	e.stored = map[hash]bool{}
	e.own, err = e.keys.newOwnKeyring(ctx, e.room, true)
	return err
}

// Renew prepares for another attempt after nodes have refused content with EPOCH_STALE.
func (e *Entries) Renew(ctx context.Context, refused Sealed) error {
	if !e.isEncrypted {
		return e.keys.NoteChange(ctx, e.room, nil)
	}
	if err := e.lock(ctx); err != nil {
		return err
	}
	defer e.unlock()

	// Otherwise a concurrent write has read the readers since the content was sealed.
	isFirst := len(e.stored) == 0 || e.own == refused.own
	if isFirst {
		if err := e.derive(ctx); err != nil {
			return err
		}
	}
	shared, err := e.sharedKeyring(refused.Content.GetTerms())
	if err != nil || e.stored[shared.ring.id] {
		return err
	}
	if err := shared.put(ctx); err != nil {
		return err
	}
	e.stored[shared.ring.id] = true
	if isFirst {
		e.ShareOrWarn(ctx)
	}
	return nil
}

// ReadReaders makes the next write use a keyring for the room's current readers.
func (e *Entries) ReadReaders(ctx context.Context) error {
	if err := e.lock(ctx); err != nil {
		return err
	}
	defer e.unlock()
	return e.derive(ctx)
}

// IsFresh reports whether an entry's keyring was made for the readers for whom this device would seal it now.
func (e *Entries) IsFresh(ctx context.Context, kind v1.StateKind, keyringID []byte) (bool, error) {
	own, _, err := e.current(ctx, nil)
	if err != nil {
		return false, err
	}
	ring, _, _, err := e.keyrings.find(ctx, e.room, keyringID, nil)
	if ring == nil {
		return false, err
	}
	wanted := own.ring.terms
	// The keyrings of schedules and of delayed messages have audience hashes of their own.
	hasAudience := kind == v1.StateKind_STATE_KIND_SCHEDULE || bytes.Equal(ring.terms.AudienceHash, wanted.AudienceHash)
	return ring.terms.Epoch == wanted.Epoch && bytes.Equal(ring.terms.RosterHash, wanted.RosterHash) && hasAudience, nil
}

// Open verifies an entry, and returns its body, with the headers and the id of a schedule's messages.
func (e *Entries) Open(ctx context.Context, entry *v1.StateEntry) (Envelope, Refusal, error) {
	opened, refusal, err := e.keyrings.openEntry(ctx, e.room, entry)
	return opened.Envelope, refusal, err
}

// authored is the content of an entry whose signature was verified.
type authored struct {
	Envelope
	seed Seed
	// fingerprint belongs to the user key that vouches for the signing device.
	fingerprint hash
	// event is the roster event that the author has signed.
	event hash
}

// openEntry checks that the device which nodes name has signed an entry, and that its user could publish under the
// roster that it has signed.
func (c *keyringCache) openEntry(ctx context.Context, room string, entry *v1.StateEntry) (authored, Refusal, error) {
	r, err := c.keys.knownRoster(ctx, room)
	if err != nil {
		return authored{}, "", err
	}
	at := place{c.keys.cluster, room, entry.Kind, entry.Name}
	var opened authored
	var refusal Refusal
	switch keyringID := entry.Content.GetTerms().GetKeyringId(); {
	case entry.Content == nil || !names.IsHandle(entry.User):
		refusal = Forged
	case !r.policy.Encrypt:
		opened, refusal = at.openSigned(entry, &c.verified)
	case len(keyringID) == 0:
		refusal = NotEncrypted
	default:
		var ring *keyring
		if ring, _, refusal, err = c.find(ctx, room, keyringID, nil); ring != nil {
			opened, refusal = at.openSealed(entry, ring, &c.verified)
		}
	}
	if refusal != "" || err != nil {
		return authored{}, refusal, err
	}

	if !r.contains(opened.event) {
		if r, err = c.keys.refresh(ctx, room, nil); err != nil {
			return authored{}, "", err
		}
	}
	height, isKnown := r.heights[opened.event]
	if !isKnown || !r.standingAfter(entry.User, height).mayPublishWith(opened.fingerprint) {
		return authored{}, GhostSender, nil
	}
	return opened, "", nil
}

// verifyAhead spares a later openEntry the signatures of an entry, unless its keyring would have to be fetched.
func (c *keyringCache) verifyAhead(room string, entry *v1.StateEntry, protection Protection) {
	at := place{c.keys.cluster, room, entry.Kind, entry.Name}
	if protection == Signed {
		at.openSigned(entry, &c.verified)
	} else if ring := c.loaded(entry.Content.GetTerms().GetKeyringId()); ring != nil {
		at.isSignedBy(ring.deviceKey, entry.Content, &c.verified)
	}
}

func (p place) isSignedBy(key []byte, content *v1.StateContent, known *verifiedSet) bool {
	covered := p.covered(content)
	verify := func() bool { return signed.IsSignature(key, covered, content.Signature) }
	return known.check(verify, []byte("entry"), key, covered, content.Signature)
}

func (p place) openSigned(entry *v1.StateEntry, known *verifiedSet) (authored, Refusal) {
	content := entry.Content
	bundle := content.Actor.GetBundle()
	isVouchedFor := func() bool {
		_, err := p.cluster.Bundle(bundle, entry.User, content.Actor.GetUserKey())
		return err == nil
	}
	device := &v1.DeviceBundle{}
	if signed.Peek(bundle, device) != nil || !bytes.Equal(device.DeviceId, entry.DeviceId) ||
		!known.check(isVouchedFor, []byte("bundle"), p.cluster, []byte(entry.User), signed.Encode(content.Actor)) ||
		!p.isSignedBy(device.Ed25519Key, content, known) {
		return authored{}, Forged
	}
	return authored{
		Envelope:    Envelope{Headers: content.Terms.GetHeaders(), Body: content.Body},
		fingerprint: signed.Sum(content.Actor.UserKey),
		event:       signed.HashOf(content.Terms.GetRosterHash()),
	}, ""
}

func (p place) openSealed(entry *v1.StateEntry, ring *keyring, known *verifiedSet) (authored, Refusal) {
	const nonceBytes = chacha20poly1305.NonceSizeX
	content := entry.Content
	terms := ring.terms
	isAuthors := terms.User == entry.User && bytes.Equal(terms.DeviceId, entry.DeviceId)
	if !terms.IsForState || terms.IsForNames || !isAuthors || string(terms.RoomId) != p.room {
		return authored{}, BadCert
	}
	// Every reader could seal a body, so only the signature proves the author.
	if !p.isSignedBy(ring.deviceKey, content, known) || len(content.Body) < nonceBytes {
		return authored{}, Forged
	}
	body, err := ring.entryCipher().Open(nil, content.Body[:nonceBytes], content.Body[nonceBytes:], p.associated())
	if err != nil {
		return authored{}, Forged
	}

	envelope := Envelope{Headers: content.Terms.Headers, Body: body}
	if content.Terms.HasEnvelope {
		var isValid bool
		if envelope, isValid = parseEnvelope(body); !isValid {
			return authored{}, Misbound
		}
	}
	seed := newSeed(ring.reasonsKey(), content.Body[:saltBytes])
	return authored{envelope, seed, ring.fingerprint, signed.HashOf(terms.RosterHash)}, ""
}

// ShareOrWarn shares the keyrings of the state for a call that does not depend on that.
func (e *Entries) ShareOrWarn(ctx context.Context) {
	if e.isEncrypted {
		e.keys.shareOrWarn(ctx, e.room)
	}
}

func (k *Keys) shareOrWarn(ctx context.Context, room string) {
	if _, err := k.ShareState(ctx, room); err != nil && ctx.Err() == nil {
		fault.Warn("KEYS_NOT_SHARED", "new members could not be given the keys of a room's state", "error", err)
	}
}

// ShareState gives the keyrings of an encrypted room's state and naming key to the readers that lack them, and returns the
// number of new wraps. The nodes say who lacks which, but the readers come from the verified audience, so no keyring
// reaches an outsider.
func (k *Keys) ShareState(ctx context.Context, room string) (int, error) {
	return k.ShareStateWith(ctx, room, "")
}

// ShareStateWith is like ShareState, but serves only the member only, unless that is empty.
func (k *Keys) ShareStateWith(ctx context.Context, room, only string) (int, error) {
	var found *audience
	given := 0
	for request := (&v1.FindMissingWrapsRequest{RoomId: []byte(room), OnlyUser: only}); ; {
		page, err := v1.NewStateServiceClient(k.conn).FindMissingWraps(ctx, request)
		if err != nil || len(page.Keyrings) == 0 {
			return given, err
		}
		last := signed.Sum(page.Keyrings[len(page.Keyrings)-1].GetKeyring().GetKeyring().GetPayload())
		if bytes.Compare(last[:], request.After) <= 0 {
			return given, nil
		}
		request.After = last[:]

		var wraps []*v1.Wrap
		for _, missing := range page.Keyrings {
			ring, _ := k.unlock(missing.Keyring)
			if ring == nil || !ring.terms.IsForState || string(ring.terms.RoomId) != room {
				continue
			}
			if found == nil {
				if found, err = k.readAudienceOf(ctx, room, only); err != nil {
					return given, err
				}
			}
			// A roster without the keyring's event may lack a removal that came before it.
			if found.roster.contains(signed.HashOf(ring.terms.RosterHash)) {
				hasWrap := func(to recipient) bool { return !containsBytes(missing.DeviceIds, to.name.DeviceId) }
				wraps = append(wraps, k.wraps(ring, slices.DeleteFunc(found.readers(true), hasWrap))...)
			}
		}
		if err := k.addWraps(ctx, room, wraps); err != nil {
			return given, err
		}
		given += len(wraps)
	}
}
