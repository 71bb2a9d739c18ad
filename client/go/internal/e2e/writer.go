package e2e

import (
	"bytes"
	"context"
	"errors"
	"slices"

	"golang.org/x/crypto/chacha20poly1305"
	"google.golang.org/protobuf/encoding/protowire"

	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/olm"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	sessionMessagesMax = 10_000
	sessionAgeMaxMs    = 24 * 60 * 60 * 1000
	// The first messages of a session carry its ticket, so that a short-lived publisher leaves no ticket behind.
	ticketCarriers = 32
	// A body of this size is encrypted faster beside the Megolm message than inside it.
	attachedBytesMin  = 2 << 10
	devicesPerRequest = 250
)

// Writer encrypts the messages of one publisher under a keyring. Its Megolm session exists only in memory. It is not
// safe for concurrent use.
type Writer struct {
	*ownKeyring

	session *olm.Outbound
	ticket  []byte
	// hasLetters is set if some reader runs a client without keyrings.
	hasLetters bool

	storedIndex    uint32
	storedSequence uint64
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
			return w, w.startSession(ctx)
		} else if !errors.Is(err, fault.EpochStale) {
			return nil, err
		}
	}
	return nil, keepsChanging(room)
}

func (w *Writer) startSession(ctx context.Context) (err error) {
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

	w.untilMs = min(w.untilMs, nowMs()+sessionAgeMaxMs)
	var byLetter []recipient
	for _, to := range w.audience.recipients {
		if to.needsLetters {
			byLetter = append(byLetter, to)
		}
	}
	w.hasLetters = len(byLetter) > 0
	for part := range slices.Chunk(byLetter, devicesPerRequest) {
		if err := w.sendLetters(ctx, part, key); err != nil {
			return err
		}
	}
	return nil
}

// sendLetters gives the session's key to devices that know no keyrings, each in a new Olm session. A device without
// a valid one-time key does not hold up the others.
func (w *Writer) sendLetters(ctx context.Context, recipients []recipient, key *v1.SessionKey) error {
	k := w.keys
	service := v1.NewKeyServiceClient(k.conn)
	room := names.ByID(w.audience.roster.room)
	claim := &v1.ClaimKeysRequest{RequestId: signed.Random(16), Room: room}
	for _, to := range recipients {
		claim.Devices = append(claim.Devices, to.name)
	}
	claimed, err := service.ClaimKeys(ctx, claim)
	if err != nil {
		return err
	}
	oneTimeKeys := map[string]*v1.Signed{}
	for _, found := range claimed.Keys {
		oneTimeKeys[string(found.GetDevice().GetDeviceId())] = found.Key
	}

	send := &v1.SendMailRequest{RequestId: signed.Random(16), Room: room}
	for _, to := range recipients {
		oneTime := &v1.OneTimeKey{}
		err := k.cluster.Verify(oneTimeKeys[string(to.name.DeviceId)], oneTime, to.bundle.Ed25519Key)
		if err != nil || oneTime.User != to.name.User || !bytes.Equal(oneTime.DeviceId, to.name.DeviceId) {
			continue
		}
		letter := signed.Encode(&v1.DeviceLetter{
			To:      to.name,
			ToKey:   to.bundle.Ed25519Key,
			From:    &v1.DeviceName{User: k.identity.Device.User, DeviceId: k.identity.Device.DeviceId},
			UserKey: k.proof.UserKey,
			Bundle:  k.proof.Bundle,
			Content: &v1.DeviceLetter_SessionKey{SessionKey: key},
		})
		if ciphertext, err := olm.Seal(k.identity.CurveSecret, to.key, oneTime.Key, letter); err == nil {
			send.Mail = append(send.Mail, &v1.OutgoingMail{To: to.name, Ciphertext: ciphertext})
		}
	}
	if len(send.Mail) > 0 {
		_, err = service.SendMail(ctx, send)
	}
	return err
}

// IsCurrent reports whether the writer may encrypt more messages.
func (w *Writer) IsCurrent() bool { return w.isCurrent() && w.session.Index() < sessionMessagesMax }

// Seal encrypts a body, and returns it with its index in the session.
func (w *Writer) Seal(headers []*v1.Header, body []byte) ([]byte, uint32, error) {
	terms := w.ring.terms
	headersHash := hashHeaders(headers)
	content := &v1.SealedContent{
		RoomId:         terms.RoomId,
		User:           terms.User,
		DeviceId:       terms.DeviceId,
		Epoch:          terms.Epoch,
		HeadersHash:    headersHash[:],
		SealedMs:       nowMs(),
		StoredSequence: w.storedSequence,
		StoredIndex:    w.storedIndex,
	}
	sealed := &v1.SealedBody{SessionId: w.session.ID, Epoch: terms.Epoch, KeyringId: w.ring.id[:], InMemory: true}
	if len(body) < attachedBytesMin {
		content.Body = body
	} else {
		content.AttachedKey = signed.Random(chacha20poly1305.KeySize)
		sealed.Attached = must(chacha20poly1305.New(content.AttachedKey)).Seal(nil, zeroNonce[:], body, nil)
		attachedHash := signed.Sum(sealed.Attached)
		content.AttachedHash = attachedHash[:]
	}

	index := w.session.Index()
	alwaysCarries := w.hasLetters || !w.audience.roster.policy.Persist
	if alwaysCarries || index < ticketCarriers {
		sealed.Ticket = w.ticket
		sealed.KeepsTicket = !alwaysCarries && index == ticketCarriers-1
	}
	if w.hasLetters {
		sealed.History = &w.audience.roster.history
	}

	var err error
	sealed.Ciphertext, err = w.session.Encrypt(signed.Encode(content))
	return signed.Encode(sealed), index, err
}

// NoteStored records the sequence of a message. Later messages state it, so that readers detect a forked history.
func (w *Writer) NoteStored(index uint32, sequence uint64) {
	w.storedIndex = index
	w.storedSequence = sequence
}

// zeroNonce suffices for an attached body, because each key encrypts only one.
var zeroNonce [chacha20poly1305.NonceSize]byte

func hashHeaders(headers []*v1.Header) hash {
	var encoded []byte
	for _, header := range headers {
		encoded = protowire.AppendBytes(encoded, signed.Encode(&v1.Header{Name: header.Name, Value: header.Value}))
	}
	return signed.Sum(encoded)
}
