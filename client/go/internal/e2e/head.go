package e2e

// This file opens a message under a Megolm message whose signature was verified, in each format.

import (
	"golang.org/x/crypto/chacha20poly1305"

	"unibus/internal/olm"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// head is a Megolm message whose signature was verified.
type head struct {
	inbound *olm.Inbound
	// ciphertext is set only for a head that the reader keeps.
	ciphertext []byte
	sum        hash
	index      uint32
	content    *v1.SealedContent
	// cipher is nil until a message of the run has needed it.
	cipher *runCipher
}

// run returns the run in either format, or nil.
func (h *head) run() *v1.Run {
	if h.content.Envelopes != nil {
		return h.content.Envelopes
	}
	return h.content.Run
}

// position returns the position that a message claims in its run.
func (e Entry) position(sealed *v1.SealedBody) uint32 {
	if e.Item.record != nil {
		return e.Item.position
	}
	return sealed.Run.GetPosition()
}

// open returns a message, if the signed content vouches for it and for the headers that the node has delivered.
func (h *head) open(e Entry, sealed *v1.SealedBody, pairs *pairCache) (_ Envelope, _ Seed, isBound bool) {
	content := h.content
	run := h.run()
	switch {
	case run == nil:
		return h.openAlone(e, sealed)
	case len(content.HeadersHash)+len(content.Body)+len(content.AttachedKey)+len(content.AttachedHash) > 0,
		content.Envelopes != nil && (content.Run != nil || run.Count > RunMessagesMax),
		content.Envelopes == nil && (e.Item.record != nil || run.Count < bareRunMessagesMin || run.Count > bareRunMessagesMax):
		return Envelope{}, Seed{}, false
	}

	// Every member has the run's key, so only the root proves the sender.
	var item recordItem
	if r := e.Item.record; r != nil && r.holds(run) {
		item = r.items[e.Item.position]
	} else if r == nil && leadsToRoot(run, sealed, e.Message.Headers, pairs) {
		item = recordItem{salt: sealed.Run.Salt, ciphertext: sealed.Attached}
	} else {
		return Envelope{}, Seed{}, false
	}

	if h.cipher == nil {
		if h.cipher = newRunCipher(run.Key); h.cipher == nil {
			return Envelope{}, Seed{}, false
		}
	}
	plaintext, isBound := h.cipher.open(e.position(sealed), item.ciphertext)
	envelope := Envelope{Headers: e.Message.Headers, Body: plaintext}
	if isBound && content.Envelopes != nil {
		envelope, isBound = parseEnvelope(plaintext)
	}
	return envelope, newSeed(run.Key, item.salt), isBound
}

// zeroNonce suffices for an attached body, because each key encrypts only one.
var zeroNonce [chacha20poly1305.NonceSize]byte

// openAlone opens a message of the earliest format, which has a Megolm message of its own.
func (h *head) openAlone(e Entry, sealed *v1.SealedBody) (_ Envelope, _ Seed, isBound bool) {
	content := h.content
	if e.Item.record != nil || sealed.Run != nil || signed.HashOf(content.HeadersHash) != hashHeaders(e.Message.Headers) {
		return Envelope{}, Seed{}, false
	}

	body := content.Body
	if len(content.AttachedKey) > 0 || len(sealed.Attached) > 0 {
		// Every member has the key of an attached body, so only its hash proves the sender.
		cipher, err := chacha20poly1305.New(content.AttachedKey)
		if err != nil || signed.Sum(sealed.Attached) != signed.HashOf(content.AttachedHash) {
			return Envelope{}, Seed{}, false
		}
		if body, err = cipher.Open(nil, zeroNonce[:], sealed.Attached, nil); err != nil {
			return Envelope{}, Seed{}, false
		}
	}
	exported := signed.Sum(h.inbound.Export(h.index))
	// The end of the Megolm message is erased with it, as the salt of a run's message is.
	salt := sealed.Ciphertext[len(sealed.Ciphertext)-saltBytes:]
	return Envelope{Headers: e.Message.Headers, Body: body}, newSeed(exported[:], salt), true
}
