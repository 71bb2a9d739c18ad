package e2e

import (
	"context"
	"errors"
	"slices"
	"sync"

	"golang.org/x/crypto/chacha20poly1305"
	"google.golang.org/protobuf/encoding/protowire"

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
	// A body of this size is encrypted faster beside the Megolm message than inside it.
	attachedBytesMin = 2 << 10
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

// Draft is a message before its encryption.
type Draft struct {
	Headers []*v1.Header
	Body    []byte
}

// SealedMessage is an encrypted body with its place in the session.
type SealedMessage struct {
	Body []byte
	Slot Slot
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

	w.untilMs = min(w.untilMs, nowMs()+sessionAgeMaxMs)
	return nil
}

// IsCurrent reports whether the writer may encrypt more messages.
func (w *Writer) IsCurrent() bool {
	return w.isCurrent() && w.count < sessionMessagesMax
}

// attachedBuffers holds the buffers for attached bodies, which are needed only until their message is encoded.
var attachedBuffers = sync.Pool{New: func() any { return new([]byte) }}

// Seal encrypts messages, as runs if there are enough of them. The caller must publish them in this order.
func (w *Writer) Seal(drafts ...Draft) ([]SealedMessage, error) {
	all := make([]SealedMessage, 0, len(drafts))
	buffer := attachedBuffers.Get().(*[]byte)
	defer attachedBuffers.Put(buffer)
	for group := range slices.Chunk(drafts, runMessagesMax) {
		content := w.newContent()
		var bodies []*v1.SealedBody
		if len(group) < runMessagesMin {
			bodies = []*v1.SealedBody{sealAlone(content, group[0], buffer)}
		} else {
			key := signed.Random(chacha20poly1305.KeySize)
			content.Run, bodies = sealRun(key, signed.Random(len(group)*saltBytes), group, buffer)
		}

		index := w.session.Index()
		ciphertext, err := w.session.Encrypt(signed.Encode(content))
		if err != nil {
			return nil, err
		}
		for _, sealed := range bodies {
			sealed.Ciphertext = ciphertext
			all = append(all, SealedMessage{w.encodeNext(sealed), Slot{index, sealed.Run.GetPosition()}})
		}
	}
	return all, nil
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

// sealAlone puts a message that belongs to no run into its content, or attaches it to the returned body. The
// attached bytes lie in buffer.
func sealAlone(content *v1.SealedContent, draft Draft, buffer *[]byte) *v1.SealedBody {
	headersHash := hashHeaders(draft.Headers)
	content.HeadersHash = headersHash[:]
	if len(draft.Body) < attachedBytesMin {
		content.Body = draft.Body
		return &v1.SealedBody{}
	}
	content.AttachedKey = signed.Random(chacha20poly1305.KeySize)
	attached := must(chacha20poly1305.New(content.AttachedKey)).Seal((*buffer)[:0], zeroNonce[:], draft.Body, nil)
	*buffer = attached
	attachedHash := signed.Sum(attached)
	content.AttachedHash = attachedHash[:]
	return &v1.SealedBody{Attached: attached}
}

// encodeNext counts a message, and encodes it with the fields that lead a reader to the session's key.
func (w *Writer) encodeNext(sealed *v1.SealedBody) []byte {
	w.count++
	sealed.SessionId = w.session.ID
	sealed.Epoch = w.ring.terms.Epoch
	sealed.KeyringId = w.ring.id[:]
	sealed.InMemory = true

	alwaysCarries := !w.audience.roster.policy.Persist
	if alwaysCarries || w.count <= ticketCarriers {
		sealed.Ticket = w.ticket
		sealed.KeepsTicket = !alwaysCarries && w.count == ticketCarriers
	}
	return signed.Encode(sealed)
}

// NoteStored records the sequence of a message. Later messages state it, so that readers detect a forked history.
func (w *Writer) NoteStored(slot Slot, sequence uint64) {
	w.storedSlot = slot
	w.storedSequence = sequence
}

// zeroNonce suffices for an attached body, because each key encrypts only one.
var zeroNonce [chacha20poly1305.NonceSize]byte

// noHeadersHash spares most messages one hash.
var noHeadersHash = signed.Sum(nil)

func hashHeaders(headers []*v1.Header) hash {
	if len(headers) == 0 {
		return noHeadersHash
	}
	// The headers of a request fit, and so need no allocation.
	encoded := make([]byte, 0, 256)
	for _, header := range headers {
		encoded = protowire.AppendVarint(encoded, uint64(textFieldSize(header.Name)+textFieldSize(header.Value)))
		encoded = appendTextField(encoded, 1, header.Name)
		encoded = appendTextField(encoded, 2, header.Value)
	}
	return signed.Sum(encoded)
}

// appendTextField encodes a field of a v1.Header as protobuf does, which leaves out an empty one.
func appendTextField(encoded []byte, number protowire.Number, text string) []byte {
	if text == "" {
		return encoded
	}
	return protowire.AppendString(protowire.AppendTag(encoded, number, protowire.BytesType), text)
}

func textFieldSize(text string) int {
	if text == "" {
		return 0
	}
	return 1 + protowire.SizeBytes(len(text))
}
