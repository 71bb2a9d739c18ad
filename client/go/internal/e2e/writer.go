package e2e

import (
	"context"
	"errors"

	"golang.org/x/crypto/chacha20poly1305"

	"unibus/internal/fault"
	"unibus/internal/olm"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	sessionMessagesMax = 10_000
	sessionAgeMaxMs    = 24 * 60 * 60 * 1000
	// The first messages of a session carry its ticket, so that a short-lived publisher leaves no ticket behind.
	ticketCarriers = 32
)

// Writer encrypts the messages of one publisher under a keyring. Its Megolm session exists only in memory. It is not
// safe for concurrent use.
type Writer struct {
	*ownKeyring

	session *olm.Outbound
	ticket  []byte
	// count is the number of encrypted messages. A run takes only one Megolm index for all of its messages.
	count int

	storedSlot     Slot
	storedSequence uint64
}

// SealedRun is an encrypted run.
type SealedRun struct {
	// Count is the number of messages.
	Count int
	// Body is the record. For a run of one it is a SealedBody instead, and Headers are those that nodes get with it.
	Body    []byte
	Headers []*v1.Header

	index uint32
	// buffer holds the record, and is nil for a run of one.
	buffer *recordBuffer
}

// Slot returns the place of a message of the run in its session.
func (r *SealedRun) Slot(position uint32) Slot { return Slot{r.index, position} }

// Recycle lets another run use the memory of a record that will not be sent again.
func (r *SealedRun) Recycle() {
	if r.buffer != nil {
		recordBuffers.Put(r.buffer)
	}
	r.buffer = nil
	r.Body = nil
}

// NewWriter verifies the readers of a room, stores this device's keyring for them, and starts a session.
func (k *Keys) NewWriter(ctx context.Context, room string) (*Writer, error) {
	for range AttemptsMax {
		own, err := k.newOwnKeyring(ctx, room, false)
		if err != nil {
			return nil, err
		}
		if err = own.put(ctx); err == nil {
			w := &Writer{ownKeyring: own}
			return w, w.startSession()
		} else if !errors.Is(err, fault.EpochStale) {
			return nil, err
		}
	}
	return nil, keepsChanging(room)
}

func (w *Writer) startSession() (err error) {
	if w.session, err = olm.NewOutbound(); err != nil {
		return err
	}
	terms := w.ring.terms
	key := &v1.SessionKey{Key: w.session.Key, Cert: w.keys.cluster.Sign(&v1.SessionCert{
		RoomId:     terms.RoomId,
		SessionId:  w.session.ID,
		User:       terms.User,
		DeviceId:   terms.DeviceId,
		Epoch:      terms.Epoch,
		RosterHash: terms.RosterHash,
		Algorithm:  algorithm,
		CreatedMs:  nowMs(),
	}, w.keys.identity.Signer)}
	w.ticket = w.ring.ticket(w.session.ID, key)
	w.count = 0
	w.NoteStored(Slot{}, 0)

	w.untilMs = min(w.untilMs, nowMs()+sessionAgeMaxMs)
	return nil
}

// IsCurrent reports whether the writer may encrypt more messages.
func (w *Writer) IsCurrent() bool {
	return w.isCurrent() && w.count < sessionMessagesMax
}

// Renew returns a current writer. If only this one's session is used up, the next one begins under the same keyring,
// without a call to the nodes. No message of the earlier session may be unanswered.
func (w *Writer) Renew(ctx context.Context) (*Writer, error) {
	if !w.isCurrent() {
		return w.keys.NewWriter(ctx, w.audience.roster.room)
	}
	return w, w.startSession()
}

// Seal encrypts the first envelopes as one run, as many as fit and at least one. The caller must publish its runs in the
// order of the calls. In a stored room, the namer may be nil only if no envelope has an id or a hidden header.
func (w *Writer) Seal(envelopes []Envelope, namer *Namer) (*SealedRun, error) {
	envelopes = envelopes[:min(len(envelopes), RunMessagesMax)]
	random := signed.Random(chacha20poly1305.KeySize + len(envelopes)*saltBytes)
	key := random[:chacha20poly1305.KeySize]
	salts := random[chacha20poly1305.KeySize:]
	buffer := recordBuffers.Get().(*recordBuffer)
	content := w.newContent()
	content.Envelopes = buffer.sealItems(key, salts, envelopes, namer)

	run := &SealedRun{Count: int(content.Envelopes.Count), index: w.session.Index()}
	head, err := w.sealHead(content, run.Count)
	if err != nil {
		return nil, err
	}
	head.HasEnvelope = true
	head.NamingKey = namer.statedKey()
	if run.Count > 1 {
		run.Body = buffer.withHead(signed.Encode(head))
		run.buffer = buffer
		return run, nil
	}

	head.Attached = buffer.last
	head.Run = &v1.RunPlace{Salt: salts[:saltBytes]}
	run.Body = signed.Encode(head)
	run.Headers = namer.shown(envelopes[0].Headers)
	recordBuffers.Put(buffer)
	return run, nil
}

func (w *Writer) newContent() *v1.SealedContent {
	terms := w.ring.terms
	return &v1.SealedContent{
		RoomId:         terms.RoomId,
		User:           terms.User,
		DeviceId:       terms.DeviceId,
		Epoch:          terms.Epoch,
		SealedMs:       nowMs(),
		StoredSequence: w.storedSequence,
		StoredIndex:    w.storedSlot.index,
		StoredPosition: w.storedSlot.position,
	}
}

// sealHead encrypts the head of a number of messages, and adds the fields that lead a reader to the session's key.
func (w *Writer) sealHead(content *v1.SealedContent, messages int) (*v1.SealedBody, error) {
	ciphertext, err := w.session.Encrypt(signed.Encode(content))
	if err != nil {
		return nil, err
	}
	head := &v1.SealedBody{
		SessionId:  w.session.ID,
		Epoch:      w.ring.terms.Epoch,
		Ciphertext: ciphertext,
		KeyringId:  w.ring.id[:],
		InMemory:   true,
	}

	alwaysCarries := !w.audience.roster.policy.Persist
	if alwaysCarries || w.count < ticketCarriers {
		head.Ticket = w.ticket
		head.KeepsTicket = !alwaysCarries && w.count+messages >= ticketCarriers
	}
	w.count += messages
	return head, nil
}

// NoteStored records the sequence of a message. Later messages state it, so that readers detect a forked history.
func (w *Writer) NoteStored(slot Slot, sequence uint64) {
	w.storedSlot = slot
	w.storedSequence = sequence
}
