package e2e

// Nodes get ids and the values of headers only as keyed hashes. See docs/internals/naming.md.

import (
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// The first byte of the hashed data keeps the kinds of values apart.
const (
	idPrefix          = 0x01
	headerPrefix      = 0x02
	delayedNamePrefix = 0x03
)

// The lengths of the hashes.
const (
	idHashBytes     = 16
	headerHashBytes = 8
	// DelayedTagBytes is the length of the hash, or of the random bytes, in the name of a delayed message.
	DelayedTagBytes = 8
)

// The member who has just added this device may be giving it the naming keyring. A publisher that cannot open the keyring
// waits this long before it tries to replace it, and asks again at this interval.
const (
	wrapWait     = 3 * time.Second
	wrapInterval = 100 * time.Millisecond
)

// IDKind tells the ids of messages from those of schedules.
type IDKind byte

// The kinds of ids.
const (
	MessageID  IDKind = 0
	ScheduleID IDKind = 1
)

// isReadable reports whether nodes get a header as it is.
func isReadable(header *v1.Header) bool {
	const decimal = "0123456789"
	const hexadecimal = decimal + "abcdef"
	value := header.Value
	has := func(least, most int, digits string) bool {
		return least <= len(value) && len(value) <= most && strings.TrimLeft(value, digits) == ""
	}
	switch header.Name {
	case "unibus-ask", "unibus-offer", "unibus-request", "unibus-reply", "unibus-part", "unibus-busy", "unibus-invite",
		"unibus-direct":
		return has(32, 32, hexadecimal)
	case "unibus-to":
		return has(16, 16, hexadecimal)
	case "unibus-offset", "unibus-reply-to", "unibus-reaction-to":
		return has(1, 20, decimal)
	case "unibus-failed":
		return value == "true"
	case "unibus-type":
		return value == "blob"
	case "traceparent":
		return has(55, 55, hexadecimal+"-")
	}
	return header.Name == "tracestate"
}

// HasHidden reports whether nodes must not get the value of one of the headers.
func HasHidden(headers []*v1.Header) bool {
	return slices.ContainsFunc(headers, func(header *v1.Header) bool { return !isReadable(header) })
}

// Namer hashes a user's ids and headers under the naming key of one room. It is safe for concurrent use. The nil
// Namer has no key, and leaves out the headers that would need one, as an ephemeral room requires.
type Namer struct {
	user string
	macs *sync.Pool
	// keyID is the value of the field naming_key, which is 0 for a guest.
	keyID uint64

	// state and roster say when the key was fetched.
	state  *roomState
	roster *roster
	// readableUntil is the time at which the room forgets its readable ids. It is zero if it has none.
	readableUntil time.Time
	isRefused     atomic.Bool
}

// namingSecret is the secret of a naming keyring that this program has opened.
type namingSecret struct {
	keyring hash
	secret  []byte
}

// Namer returns the namer of a stored encrypted room. Unless a current one is in memory, it fetches the naming key, or
// makes one. After EPOCH_STALE, call [Namer.NoteRefusal].
func (k *Keys) Namer(ctx context.Context, room string) (*Namer, error) {
	state := k.state(room)
	select {
	case state.naming <- struct{}{}:
		defer func() { <-state.naming }()
	case <-ctx.Done():
		return nil, fault.Ended(ctx)
	}
	if state.namer.IsCurrent() {
		return state.namer, nil
	}

	awaitsWrapUntil := time.Now().Add(wrapWait)
	for made := 0; made < AttemptsMax; {
		request := &v1.GetNamingKeyRequest{Room: names.ByID(room)}
		answer, err := v1.NewKeyringServiceClient(k.conn).GetNamingKey(ctx, request)
		if err != nil {
			return nil, err
		}
		namer, err := k.namerFrom(ctx, room, answer)
		if err != nil {
			return nil, err
		}
		if namer != nil {
			state.namer = namer
			return namer, nil
		}

		if answer.Keyring != nil && time.Now().Before(awaitsWrapUntil) {
			select {
			case <-time.After(wrapInterval):
				continue
			case <-ctx.Done():
				return nil, fault.Ended(ctx)
			}
		}

		made++
		// After EPOCH_STALE, another publisher has made a key first, or the members have changed.
		if err := k.makeNamingKeyring(ctx, room, answer.Keyring); err != nil && !errors.Is(err, fault.EpochStale) {
			return nil, err
		}
	}
	return nil, keepsChanging(room)
}

// namerFrom returns nil if this device must first make a naming keyring.
func (k *Keys) namerFrom(ctx context.Context, room string, answer *v1.GetNamingKeyResponse) (*Namer, error) {
	ring, r, err := k.openNamingKeyring(ctx, room, answer.Keyring)
	if err != nil {
		return nil, err
	}
	n := &Namer{user: k.identity.Device.User, state: k.state(room), roster: r}
	if answer.ReadableIdsMs > 0 && !r.hidesIDs {
		const dayMs = 24 * 60 * 60 * 1000
		n.readableUntil = time.Now().Add(time.Duration(min(answer.ReadableIdsMs, dayMs)) * time.Millisecond)
	}

	// A reader writes only as a guest, and its key must not change once a member has made the room's.
	if r.current(n.user).role < memberRole {
		n.macs = newMACs(k.guestNamingKey(room))
		return n, nil
	}
	if ring == nil {
		return nil, nil
	}

	n.macs = newMACs(derive(ring.secret, "names"))
	n.keyID = binary.LittleEndian.Uint64(ring.id[:])
	k.mu.Lock()
	k.namingSecrets[room] = namingSecret{ring.id, ring.secret}
	k.mu.Unlock()
	if answer.LacksWraps {
		k.shareOrWarn(ctx, room)
	}
	return n, nil
}

func (k *Keys) guestNamingKey(room string) []byte {
	return derive(k.identity.GuestSecret(), "names"+string(k.cluster)+room)
}

// openNamingKeyring verifies the keyring that nodes show, and returns it with the room's roster. The keyring is nil if
// there is none, or if this device cannot open it.
func (k *Keys) openNamingKeyring(ctx context.Context, room string, stored *v1.StoredKeyring) (*keyring, *roster, error) {
	var ring *keyring
	refusal := KeyPending
	if stored != nil {
		ring, refusal = k.unlock(stored)
	}
	r, err := k.knownRoster(ctx, room)
	if err == nil && (ring == nil || !r.contains(signed.HashOf(ring.terms.RosterHash))) {
		r, err = k.refresh(ctx, room, nil)
	}
	if err != nil || refusal == KeyPending {
		return nil, r, err
	}

	// Whoever has chosen the secret can test guesses of ids.
	if ring != nil && ring.terms.IsForState && ring.terms.IsForNames && string(ring.terms.RoomId) == room {
		height, isKnown := r.heights[signed.HashOf(ring.terms.RosterHash)]
		if isKnown && r.standingAfter(ring.terms.User, height).mayPublishWith(ring.fingerprint) {
			return ring, r, nil
		}
	}
	return nil, nil, roomLie(r.subject, "is shown with a naming key that no member has made for it")
}

// knownNamingSecret returns the secret of a room's naming keyring if this program has opened it before, or nil.
func (k *Keys) knownNamingSecret(room string, keyring hash) []byte {
	k.mu.Lock()
	defer k.mu.Unlock()
	if known := k.namingSecrets[room]; known.keyring == keyring {
		return known.secret
	}
	return nil
}

// makeNamingKeyring stores a keyring with a random secret in place of the present one, which may be nil.
func (k *Keys) makeNamingKeyring(ctx context.Context, room string, present *v1.StoredKeyring) error {
	found, err := k.readAudience(ctx, room)
	if err != nil {
		return err
	}
	found.terms.IsForState = true
	found.terms.IsForNames = true
	ring := &keyring{secret: signed.Random(len(hash{}))}
	ring.document = k.cluster.Sign(&v1.Keyring{Terms: found.terms, Check: derive(ring.secret, "check")}, k.identity.Signer)
	ring.id = signed.Sum(ring.document.Payload)

	var replaces []byte
	if present != nil {
		id := signed.Sum(present.Keyring.Payload)
		replaces = id[:]
	}
	return k.putKeyring(ctx, ring, found.readers(true), replaces)
}

// IsCurrent reports whether the namer may hash more values.
func (n *Namer) IsCurrent() bool {
	if n == nil || n.isRefused.Load() || !n.readableUntil.IsZero() && !time.Now().Before(n.readableUntil) {
		return false
	}
	return n.roster.isAsRecentAs(n.state.roster.Load())
}

// NoteRefusal records that nodes have answered EPOCH_STALE, so that the key is fetched again.
func (n *Namer) NoteRefusal() {
	if n != nil {
		n.isRefused.Store(true)
	}
}

func (n *Namer) statedKey() uint64 {
	if n == nil {
		return 0
	}
	return n.keyID
}

// HideID returns the form in which nodes get one of the user's ids.
func (n *Namer) HideID(id *v1.MessageId, kind IDKind) *v1.MessageId {
	hidden := &v1.MessageId{Text: n.hashScoped(idPrefix, id.Text, idHashBytes), Digest: id.Digest}
	if !n.readableUntil.IsZero() {
		sum := signed.Sum(slices.Concat([]byte(n.user), []byte{byte(kind)}, []byte(id.Text)))
		hidden.ReadableHashes = [][]byte{sum[:idHashBytes]}
	}
	return hidden
}

// DelayedName returns the name under which the user's delayed message with an id waits.
func (n *Namer) DelayedName(id string) string {
	return "pub-" + n.hashScoped(delayedNamePrefix, id, DelayedTagBytes)
}

// hashScoped returns the first bytes of the hash of a text in the user's scope, as hexadecimal digits.
func (n *Namer) hashScoped(prefix byte, text string, bytes int) string {
	m := n.macs.Get().(*keyedMAC)
	defer n.macs.Put(m)
	m.buffer = append(append(m.buffer[:0], prefix), n.user...)
	m.buffer = append(append(m.buffer, 0), text...)
	var digits [2 * idHashBytes]byte
	return string(hex.AppendEncode(digits[:0], m.sumBuffer()[:bytes]))
}

// appendShown appends the headers that nodes get.
func (n *Namer) appendShown(list headerList, headers []*v1.Header) headerList {
	for _, header := range headers {
		if isReadable(header) {
			list = appendHeader(list, header.Name, header.Value)
		} else if n != nil {
			digits := n.hashHeader(header)
			list = appendHeader(list, header.Name, digits[:])
		}
	}
	return list
}

// shown returns the headers that nodes get.
func (n *Namer) shown(headers []*v1.Header) (shown []*v1.Header) {
	if !HasHidden(headers) {
		return headers
	}
	for header := range n.appendShown(nil, headers).each {
		shown = append(shown, parseHeader(header))
	}
	return shown
}

func (n *Namer) hashHeader(header *v1.Header) (digits [2 * headerHashBytes]byte) {
	m := n.macs.Get().(*keyedMAC)
	defer n.macs.Put(m)
	m.buffer = append(m.buffer[:0], headerPrefix)
	for _, letter := range []byte(header.Name) {
		if 'A' <= letter && letter <= 'Z' {
			letter += 'a' - 'A'
		}
		m.buffer = append(m.buffer, letter)
	}
	m.buffer = append(append(m.buffer, 0), header.Value...)
	hex.Encode(digits[:], m.sumBuffer()[:headerHashBytes])
	return digits
}
