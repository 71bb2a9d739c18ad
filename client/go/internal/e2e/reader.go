package e2e

import (
	"bytes"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/olm"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// A reader's memory stays within these limits, which are those of the Rust SDK.
const (
	sessionsMax = 4096
	seenMax     = 250_000
)

// A reader with more rooms than this forgets those without a message since its last sweep.
const (
	roomsKept     = 1024
	sweepInterval = time.Minute
)

const (
	// A true head has less than half of this size. A reader keeps no larger one, so that senders cannot fill its memory.
	headBytesMax = 1 << 10
	// A worker with ordering keys gets the jobs of several runs mixed. This many heads cover 2,048 jobs, which is four
	// times what a consumer gives out by default.
	headsMax = 32
)

const (
	// A member waits for the keys of shared history until the join is this old. The admin uploads them after the join,
	// and a reader cannot tell a slow upload from one that will never come. The wait holds up the reader's other rooms,
	// so it stays well below the 30 s that a call or a job may take by default.
	historyWaitMs   = 20_000
	historyInterval = 100 * time.Millisecond
)

// UnverifiedHeader marks the message of a guest whose user key has ended, or is neither known nor certified.
const UnverifiedHeader = "unibus-unverified"

// Entry is a message as a node shows it.
type Entry struct {
	Room        string
	Subject     string
	Sequence    uint64
	IsEphemeral bool
	Message     *v1.StoredMessage
	Item        Item
	// TimeMs is the log time of the entry, or 0 if it is unknown.
	TimeMs uint64

	// early is set by the reader, and may be nil.
	early *precheck
}

// place puts a message that is not stored after all stored ones.
func (e Entry) place() uint64 {
	if e.IsEphemeral {
		return math.MaxUint64
	}
	return e.Sequence
}

// sealedBody returns the body or the head of its record, or nil if the message is not encrypted.
func (e Entry) sealedBody() *v1.SealedBody {
	switch {
	case e.Item.record != nil:
		return e.Item.record.head
	case e.early != nil && e.early.sealed != nil:
		return e.early.sealed
	}
	return parseSealed(e.Message.Body)
}

// Opened is the content of a message, or the reason why it cannot be read.
type Opened struct {
	// Sender is the original sender of a message that was restored from a backup, and otherwise empty.
	Sender string
	// Envelope has only the headers that the node has delivered if the message is unreadable.
	Envelope
	Seed       Seed
	Unreadable *fault.Error
}

// Reader opens the messages of one subscription or worker, and remembers them in order to detect replays. It is not
// safe for concurrent use.
type Reader struct {
	keys    *Keys
	rooms   map[string]*readRoom
	sweptAt time.Time
	// uncertified spares the messages of a stranger's room a lookup each. It is emptied once fetchAgain has passed.
	uncertified   map[string]error
	uncertifiedAt time.Time

	keyrings *keyringCache
	// sessions are named by their id and their device, because any member can put another's id into a ticket.
	sessions   map[string]*session
	order      []string
	seen       int
	hasDropped bool

	// heads holds the latest heads of runs, with the newest last.
	heads   []*head
	runs    runs
	firings firings
	ahead   lookahead
}

type readRoom struct {
	subject    string
	protection Protection
	state      *roomState
	// isIdle is true if the room has had no message since the last sweep.
	isIdle bool
	// The reader has passed all entries from readFrom to readTo.
	readFrom uint64
	readTo   uint64
	// The reader waits for the history of the membership awaited until awaitedUntil.
	awaited      hash
	awaitedUntil time.Time
}

func (room *readRoom) pass(sequence uint64) {
	if room.readFrom == math.MaxUint64 || sequence != room.readTo && sequence != room.readTo+1 {
		room.readFrom = sequence
	}
	room.readTo = sequence
}

type session struct {
	*olm.Inbound
	terms       *v1.KeyringTerms
	fingerprint hash
	pairs       pairCache
	seen        seenMessages
	// seen is complete from the sequence seenFrom on. An earlier copy of the session may have been dropped.
	seenFrom uint64
	// certifiedAs is the name that the access log has for a guest's key, as of lookedUpAt.
	certifiedAs string
	lookedUpAt  time.Time
}

// NewReader returns a reader that has seen no message yet.
func (k *Keys) NewReader() *Reader {
	return &Reader{
		keys:     k,
		rooms:    map[string]*readRoom{},
		keyrings: k.newKeyringCache(),
		sessions: map[string]*session{},
	}
}

// Expect tells the reader of a room that the caller has just resolved.
func (r *Reader) Expect(id, subject string, protection Protection) {
	r.rooms[id] = &readRoom{subject: subject, protection: protection, state: r.keys.state(id), readFrom: math.MaxUint64}
}

// Forget makes the reader look a room up again for its next message.
func (r *Reader) Forget(id string) { delete(r.rooms, id) }

// UsesLetters reports whether a room sent its keys in letters when the reader looked it up.
func (r *Reader) UsesLetters(id string) bool {
	return r.rooms[id] != nil && r.rooms[id].protection == Letters
}

func (r *Reader) room(ctx context.Context, id, subject string) (*readRoom, error) {
	if r.rooms[id] == nil {
		if time.Since(r.uncertifiedAt) > fetchAgain {
			r.uncertified = map[string]error{}
			r.uncertifiedAt = time.Now()
		}
		if err := r.uncertified[id]; err != nil {
			return nil, err
		}

		// The lookup is by id, because the subject may stand for another room by now.
		answer, err := v1.NewRoomServiceClient(r.keys.conn).GetRoom(ctx, &v1.GetRoomRequest{Room: names.ByID(id)})
		if err != nil {
			return nil, err
		}
		protection, err := r.keys.Resolve(ctx, subject, &v1.Room{RoomId: []byte(id), Policy: answer.Room.GetPolicy()})
		if errors.Is(err, ErrNotCertified) {
			r.uncertified[id] = err
		}
		if err != nil {
			return nil, err
		}
		r.sweep()
		r.Expect(id, subject, protection)
	}
	r.rooms[id].isIdle = false
	return r.rooms[id], nil
}

// sweep keeps a reader of a filter from growing with every room that comes and goes.
func (r *Reader) sweep() {
	if len(r.rooms) < roomsKept || time.Since(r.sweptAt) < sweepInterval {
		return
	}
	r.sweptAt = time.Now()
	for id, room := range r.rooms {
		if room.isIdle {
			delete(r.rooms, id)
		}
		room.isIdle = true
	}
}

// Note verifies a roster event that has arrived with the messages. Nodes are trusted for unsigned plaintext rooms.
func (r *Reader) Note(ctx context.Context, id string, sequence uint64, entry *v1.RosterEntry) error {
	room := r.rooms[id]
	if room == nil || room.protection == Plaintext {
		// The event may have turned encryption on, so the next message looks the room up again.
		e := &v1.RosterEvent{}
		if signed.Peek(entry.Event, e) != nil || e.Policy.GetEncrypt() {
			delete(r.rooms, id)
		}
		return nil
	}

	room.pass(sequence)
	if known := room.state.roster.Load(); known != nil && known.stands(entry, sequence) {
		return nil
	}
	current, err := r.keys.refresh(ctx, id, entry)
	if err == nil && !current.stands(entry, sequence) {
		forged := fault.New(fault.Corrupt, "%s: the change of members at sequence %d is forged", room.subject, sequence)
		forged.Refusal = string(Forged)
		return forged
	}
	return err
}

// Open verifies and decrypts a message. An error concerns the room or the connection, and not only this message.
func (r *Reader) Open(ctx context.Context, e Entry) (Opened, error) {
	// A worker sees no roster events, so a body that looks encrypted is its only sign that the policy has changed.
	if room := r.rooms[e.Room]; room != nil && room.protection == Plaintext && e.sealedBody() != nil {
		delete(r.rooms, e.Room)
	}
	room, err := r.room(ctx, e.Room, e.Subject)
	if errors.Is(err, ErrNotCertified) {
		// Anybody can add this user to a room, which must not end a subscription to many.
		refused := *fault.Of(err)
		refused.Refusal = string(Misbound)
		return Opened{Unreadable: &refused}, nil
	} else if err != nil {
		return Opened{}, err
	}

	e.early = r.precheckOf(e, room.protection)
	opened := Opened{Envelope: Envelope{Headers: e.Message.Headers}}
	var refusal Refusal
	switch {
	case room.subject != e.Subject:
		refusal = Misbound
	case room.protection == Plaintext:
		opened.ID = e.Message.Id
		opened.Body = e.Message.Body
	case isFiring(e):
		refusal, err = r.openFiring(ctx, room, e, &opened)
	case room.protection == Signed:
		refusal, err = r.verifySigned(ctx, room, e)
		if refusal == "" && err == nil {
			opened.Envelope = Envelope{Headers: opened.Headers[:len(opened.Headers)-1], Body: e.Message.Body}
		}
	default:
		refusal, err = r.unseal(ctx, room, e, &opened)
	}

	if refusal == KeyPending && !e.IsEphemeral && room.protection != Signed {
		if known := room.state.roster.Load(); known != nil && known.hidesFrom(r.keys.identity.Device.User, e.Sequence) {
			opened.Unreadable = r.refuse(e, NotShared)
		}
	}
	if refusal != "" && opened.Unreadable == nil {
		opened.Unreadable = r.refuse(e, refusal)
	}
	if e.Message.GetOriginal().GetRestoresSender() && opened.Unreadable == nil && err == nil {
		room.restoreSender(e, &opened)
	}
	return opened, err
}

// withRoster runs a check, and repeats it with a fresh roster if a change of members or a restore could explain its
// refusal.
func (r *Reader) withRoster(
	ctx context.Context, room *readRoom, e Entry, check func(*roster) Refusal,
) (Refusal, error) {
	if known := room.state.roster.Load(); known != nil {
		if refusal := check(known); !slices.Contains([]Refusal{BadCert, GhostSender, Forked, Replay}, refusal) {
			return refusal, nil
		}
	}
	current, err := r.keys.refresh(ctx, e.Room, nil)
	if err != nil {
		return "", err
	}
	return check(current), nil
}

func (r *Reader) unseal(ctx context.Context, room *readRoom, e Entry, opened *Opened) (refusal Refusal, err error) {
	defer func() {
		// An unread message would contradict the later ones that state its place.
		if refusal == KeyPending || err != nil {
			room.readFrom = math.MaxUint64
		}
	}()
	sealed := e.sealedBody()
	if sealed == nil {
		return NotEncrypted, nil
	}
	if !e.IsEphemeral {
		room.pass(e.Sequence)
	}

	// A true name fits, so that looking it up needs no allocation.
	name := append(append(make([]byte, 0, 48), sealed.SessionId...), e.Message.DeviceId...)
	isGuest := false
	open := func(current *roster) (refusal Refusal) {
		s := r.sessions[string(name)]
		if s == nil {
			return KeyPending
		}
		if refusal = s.checkSender(current, e, sealed); refusal == "" {
			isGuest = current.standingAfter(e.Message.User, current.heightAt(e.place())).role == noRole
			refusal = r.decrypt(s, room, e, sealed, opened)
		}
		return refusal
	}

	refusal, err = r.withRoster(ctx, room, e, open)
	if refusal == KeyPending && len(sealed.KeyringId) == 0 {
		opened.Unreadable = r.refuse(e, KeyPending)
		opened.Unreadable.Message += ", which travels in letters that the Go SDK does not read"
		opened.Unreadable.Remedy = "upgrade the sender, and run: unibusctl room update " + e.Subject + " --keyrings"
		if known := room.state.roster.Load(); known != nil && known.usesKeyrings() {
			opened.Unreadable.Remedy = "the sender is older than 0.2, or the room had no keyrings then; read the " +
				"message with unibusctl, upgrade such a sender, and have the message published again"
		}
	} else if refusal == KeyPending {
		if refusal, err = r.loadSession(ctx, string(name), room, e, sealed); refusal == "" && err == nil {
			refusal, err = r.withRoster(ctx, room, e, open)
		}
	}
	if refusal != "" || err != nil {
		return refusal, err
	}

	if isGuest {
		err = r.markGuest(ctx, e.Message.User, r.sessions[string(name)], opened)
	}
	r.forgetOldest()
	return "", err
}

// guestRecheck is the time until an uncertified guest is looked up again, so that a burst of messages costs one lookup.
const guestRecheck = 10 * time.Second

// isCertifiedGuest takes a failed lookup for a no, so that the message is still delivered.
func (r *Reader) isCertifiedGuest(ctx context.Context, user string, s *session) bool {
	if s.certifiedAs == "" && time.Since(s.lookedUpAt) >= guestRecheck {
		if log, err := r.keys.currentAccess(ctx); err == nil {
			s.certifiedAs = log.Rights(s.fingerprint).User
		}
		s.lookedUpAt = time.Now()
	}
	return s.certifiedAs != "" && s.certifiedAs == user
}

func (r *Reader) markGuest(ctx context.Context, user string, s *session, opened *Opened) error {
	known, err := r.keys.knownKey(user)
	if own := r.keys.identity; user == own.Device.User {
		known = signed.Sum(own.UserKey)
	}
	isVerified := known == s.fingerprint || known == hash{} && r.isCertifiedGuest(ctx, user, s)
	ended := r.keys.ended()
	hasEnded := ended[signed.IDOf(s.fingerprint)].EndsAccess() ||
		ended[signed.IDOfDevice(s.fingerprint, s.terms.DeviceId)].EndsAccess()
	if hasEnded || !isVerified {
		// The sender must not be able to choose the value.
		isMark := func(header *v1.Header) bool { return header.Name == UnverifiedHeader }
		opened.Headers = slices.DeleteFunc(slices.Clone(opened.Headers), isMark)
		opened.Headers = append(opened.Headers, &v1.Header{Name: UnverifiedHeader, Value: "true"})
	}
	return err
}

// checkSender checks that the session belongs to the device that nodes name, and that its user may publish here.
func (s *session) checkSender(r *roster, e Entry, sealed *v1.SealedBody) Refusal {
	state := r.stateAt(e.place())
	height := r.heightAt(e.place())
	member := r.standingAfter(e.Message.User, height)
	isOwn := string(s.terms.RoomId) == e.Room && s.terms.User == e.Message.User &&
		bytes.Equal(s.terms.DeviceId, e.Message.DeviceId) && s.terms.Epoch == sealed.Epoch
	// A guest cannot write in a member's name.
	mayPublish := member.role == noRole && state.guests ||
		member.role != noRole && member.fingerprint == s.fingerprint && (member.role >= memberRole || state.guests)
	madeAt, isKnown := r.heights[signed.HashOf(s.terms.RosterHash)]

	switch {
	case e.IsEphemeral == r.policy.Persist || r.subject != e.Subject:
		return Misbound
	case isOwn && e.IsEphemeral && s.terms.Epoch < state.epoch:
		return Stale
	case !isOwn || s.terms.Epoch != state.epoch:
		return BadCert
	case !mayPublish || r.hasEndedDevice(e.Message.DeviceId, height):
		return GhostSender
	case !isKnown || madeAt > height:
		return Forked
	}
	return ""
}

// openMegolm decrypts a Megolm message, unless it is a head that a recent message of the session has carried.
func (r *Reader) openMegolm(s *session, ciphertext []byte, known olm.Verified) (*head, Refusal) {
	for _, h := range slices.Backward(r.heads) {
		if h.inbound == s.Inbound && bytes.Equal(h.ciphertext, ciphertext) {
			return h, ""
		}
	}
	plaintext, index, err := s.Decrypt(ciphertext, known)
	if errors.Is(err, olm.ErrEarlier) {
		return nil, KeyPending
	} else if err != nil {
		return nil, Forged
	}
	h := &head{inbound: s.Inbound, sum: signed.Sum(ciphertext), index: index, content: &v1.SealedContent{}}
	if proto.Unmarshal(plaintext, h.content) != nil {
		return nil, Misbound
	}
	if h.run().GetCount() > 1 && len(ciphertext) <= headBytesMax {
		h.ciphertext = bytes.Clone(ciphertext)
		r.heads = append(r.heads[max(0, len(r.heads)+1-headsMax):], h)
	}
	return h, ""
}

// decrypt fills opened in, unless it refuses the message.
func (r *Reader) decrypt(s *session, room *readRoom, e Entry, sealed *v1.SealedBody, opened *Opened) Refusal {
	h, refusal := r.openMegolm(s, sealed.Ciphertext, e.early.verifiedMegolm())
	if refusal != "" {
		return refusal
	}
	slot := Slot{h.index, e.position(sealed)}
	if slot.position == 0 {
		r.ahead.signatures++
	}
	content := h.content
	envelope, seed, isBound := h.open(e, sealed, &s.pairs)
	isBound = isBound && string(content.RoomId) == e.Room && content.User == e.Message.User &&
		bytes.Equal(content.DeviceId, e.Message.DeviceId) && content.Epoch == sealed.Epoch

	stated := content.StoredSequence
	wasRead := stated >= max(room.readFrom, s.seenFrom) && content.StoredIndex >= s.FirstIndex()
	readAt, _ := s.seen.placeOf(Slot{content.StoredIndex, content.StoredPosition})
	switch {
	case !isBound:
		return Misbound
	case stated > 0 && (stated >= e.place() || wasRead && readAt != stated):
		return Forked
	case e.IsEphemeral && max(nowMs(), content.SealedMs)-min(nowMs(), content.SealedMs) > skewMs:
		return Stale
	}

	// This comes last, or a false message could block the true one.
	before := s.seen.count
	if refusal := s.seen.admit(slot, [16]byte(h.sum[:]), e); refusal != "" {
		return refusal
	}
	r.seen += s.seen.count - before
	opened.Envelope = envelope
	opened.Seed = seed
	return ""
}

// loadSession takes the key of a message's session from its ticket.
func (r *Reader) loadSession(
	ctx context.Context, name string, room *readRoom, e Entry, sealed *v1.SealedBody,
) (Refusal, error) {
	ring, ticket, refusal, err := r.findTicket(ctx, e.Room, sealed)
	for refusal == KeyPending {
		if isAwaited, err := r.awaitsHistory(ctx, room, e, sealed); !isAwaited {
			return refusal, err
		}
		select {
		case <-time.After(historyInterval):
		case <-ctx.Done():
			return "", fault.Ended(ctx)
		}
		r.keyrings.retry(sealed.KeyringId)
		ring, ticket, refusal, err = r.findTicket(ctx, e.Room, sealed)
	}
	if refusal != "" || err != nil {
		return refusal, err
	}
	inbound := ring.openTicket(r.keys.cluster, sealed.SessionId, ticket)
	if inbound == nil || string(ring.terms.RoomId) != e.Room || !bytes.Equal(ring.terms.DeviceId, e.Message.DeviceId) {
		return BadCert, nil
	}

	if known := r.sessions[name]; known != nil {
		if inbound.FirstIndex() < known.FirstIndex() {
			known.Inbound = inbound
		}
		return "", nil
	}
	s := &session{Inbound: inbound, terms: ring.terms, fingerprint: ring.fingerprint}
	s.seen.byIndex = map[uint32]seenIndex{}
	if r.hasDropped {
		s.seenFrom = e.Sequence
	}
	r.forgetOldest()
	r.sessions[name] = s
	r.order = append(r.order, name)
	return "", nil
}

// awaitsHistory reports whether the admin who has just added this user may still be sharing the keyring of a message.
func (r *Reader) awaitsHistory(ctx context.Context, room *readRoom, e Entry, sealed *v1.SealedBody) (bool, error) {
	own := r.keys.identity.Device.User
	known := room.state.roster.Load()
	if known == nil || !known.sharesHistoryAt(e.place()) {
		return false, nil
	}
	// A user who returns to a room gets its earlier messages before the event that has added them again.
	hasLeft := len(known.standings[own]) > 0 && known.current(own).role == noRole
	if hasLeft || sealed.Epoch > known.epoch() {
		var err error
		if known, err = r.keys.refresh(ctx, e.Room, nil); err != nil {
			return false, err
		}
	}

	member := known.current(own)
	joined := known.events[known.heights[member.membership]]
	// An admin hands over keys only if the room shares its history at the time of the join.
	if member.role == noRole || e.place() > joined.sequence || !known.sharesHistoryAt(joined.sequence) {
		return false, nil
	}

	// The join is dated by its signer's clock. A date in the future must not lengthen the wait.
	now := nowMs()
	ageMs := max(now, joined.createdMs) - min(now, joined.createdMs)
	if ageMs > historyWaitMs {
		return false, nil
	}
	if room.awaited != member.membership {
		room.awaited = member.membership
		room.awaitedUntil = time.Now().Add(time.Duration(historyWaitMs-ageMs) * time.Millisecond)
	}
	return time.Now().Before(room.awaitedUntil), nil
}

func (r *Reader) forgetOldest() {
	for len(r.order) > sessionsMax || r.seen > seenMax {
		r.seen -= r.sessions[r.order[0]].seen.count
		delete(r.sessions, r.order[0])
		r.order = r.order[1:]
		r.hasDropped = true
	}
}

func (r *Reader) findTicket(
	ctx context.Context, room string, sealed *v1.SealedBody,
) (ring *keyring, ticket []byte, refusal Refusal, err error) {
	if len(sealed.Ticket) > 0 {
		ring, _, refusal, err = r.keyrings.find(ctx, room, sealed.KeyringId, nil)
		return ring, sealed.Ticket, refusal, err
	}
	ring, ticket, refusal, err = r.keyrings.find(ctx, room, sealed.KeyringId, sealed.SessionId)
	if ring != nil && len(ticket) == 0 {
		refusal = KeyPending
	}
	return ring, ticket, refusal, err
}
