// Package olm is the only user of goolm. It converts between goolm's base64 and the binary forms of the protocol.
package olm

import (
	"bytes"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/binary"
	"errors"

	"google.golang.org/protobuf/encoding/protowire"
	"maunium.net/go/mautrix/crypto/goolm/aessha2"
	"maunium.net/go/mautrix/crypto/goolm/crypto"
	"maunium.net/go/mautrix/crypto/goolm/megolm"
	"maunium.net/go/mautrix/crypto/goolm/message"
	"maunium.net/go/mautrix/crypto/goolm/session"
	"maunium.net/go/mautrix/crypto/olm"
	"maunium.net/go/mautrix/id"
)

// ErrEarlier means that a session's key opens only later messages.
var ErrEarlier = olm.ErrUnknownMessageIndex

var text = base64.RawStdEncoding

// contain turns a panic into an error, because goolm parses bytes that any member or node can choose.
func contain(err *error) {
	if recover() != nil {
		*err = errors.New("malformed ciphertext")
	}
}

// Seal encrypts the first and only message of a new Olm session. It fails if a key of the reader is of low order.
func Seal(ownSecret, identityKey, oneTimeKey, plaintext []byte) ([]byte, error) {
	own, err := crypto.Curve25519GenerateFromPrivate(ownSecret)
	if err != nil {
		return nil, err
	}
	outbound, err := session.NewOutboundOlmSession(own, identityKey, oneTimeKey)
	if err != nil {
		return nil, err
	}
	_, sealed, err := outbound.Encrypt(plaintext)
	if err != nil {
		return nil, err
	}
	return text.AppendDecode(nil, sealed)
}

// Unwrap opens a pre-key message for which the reader's key was both the identity key and the one-time key. It also
// returns that public key.
func Unwrap(secret, wrap []byte) (plaintext, readerKey []byte, err error) {
	defer contain(&err)
	own, err := crypto.Curve25519GenerateFromPrivate(secret)
	if err != nil {
		return nil, nil, err
	}
	find := func(key crypto.Curve25519PublicKey) *crypto.OneTimeKey {
		if !key.Equal(own.PublicKey) {
			return nil
		}
		return &crypto.OneTimeKey{Key: own}
	}

	encoded := text.AppendEncode(nil, wrap)
	inbound, err := session.NewInboundOlmSession(nil, encoded, find, own)
	if err != nil {
		return nil, nil, err
	}
	plaintext, err = inbound.Decrypt(string(encoded), id.OlmMsgTypePreKey)
	return plaintext, own.PublicKey, err
}

// The constants of Megolm's message format, which goolm does not export.
const (
	megolmVersion   = 3
	indexField      = 1
	ciphertextField = 2
	macBytes        = 8
	megolmKeysInfo  = "MEGOLM_KEYS"
	// The version, two tags and two varints take at most this many bytes.
	framingBytesMax = 3 + 2*binary.MaxVarintLen32
)

// Outbound is a Megolm session that encrypts.
type Outbound struct {
	ratchet *megolm.Ratchet
	signer  ed25519.PrivateKey
	// ID is the session's public key.
	ID []byte
	// Key decrypts all messages of the session.
	Key []byte
}

// NewOutbound starts a session.
func NewOutbound() (*Outbound, error) {
	public, signer, err := ed25519.GenerateKey(nil)
	if err != nil {
		return nil, err
	}
	ratchet, err := megolm.NewWithRandom(0)
	if err != nil {
		return nil, err
	}
	shared, err := ratchet.SessionSharingMessage(crypto.Ed25519GenerateFromSeed(signer.Seed()))
	if err != nil {
		return nil, err
	}
	key, err := text.AppendDecode(nil, shared)
	return &Outbound{ratchet, signer, public, key}, err
}

// Index returns the index of the next message.
func (o *Outbound) Index() uint32 { return o.ratchet.Counter }

// Encrypt encrypts the next message.
//
// It takes the steps of goolm's Encrypt and gives the same bytes, but signs with crypto/ed25519. goolm derives the public
// key again for each signature, which doubles the time.
func (o *Outbound) Encrypt(plaintext []byte) ([]byte, error) {
	cipher, err := aessha2.NewAESSHA2(o.ratchet.Data[:], []byte(megolmKeysInfo))
	if err != nil {
		return nil, err
	}
	ciphertext, err := cipher.Encrypt(plaintext)
	if err != nil {
		return nil, err
	}

	sealed := make([]byte, 0, framingBytesMax+len(ciphertext)+macBytes+ed25519.SignatureSize)
	sealed = append(sealed, megolmVersion)
	sealed = protowire.AppendVarint(protowire.AppendTag(sealed, indexField, protowire.VarintType), uint64(o.Index()))
	sealed = protowire.AppendBytes(protowire.AppendTag(sealed, ciphertextField, protowire.BytesType), ciphertext)
	mac, err := cipher.MAC(sealed)
	if err != nil {
		return nil, err
	}
	sealed = append(sealed, mac[:macBytes]...)

	o.ratchet.Advance()
	return append(sealed, ed25519.Sign(o.signer, sealed)...), nil
}

// Inbound is a Megolm session that decrypts.
type Inbound struct{ session *session.MegolmInboundSession }

// NewInbound verifies and loads a session's key.
func NewInbound(key []byte) (_ *Inbound, err error) {
	defer contain(&err)
	inbound, err := session.NewMegolmInboundSession(text.AppendEncode(nil, key))
	return &Inbound{inbound}, err
}

// ID returns the session's public key.
func (i *Inbound) ID() []byte { return i.session.SigningKey }

// FirstIndex returns the index of the first message that the key opens.
func (i *Inbound) FirstIndex() uint32 { return i.session.FirstKnownIndex() }

// Verified is a Megolm message together with the id of the session that has signed it. The zero value is none.
type Verified struct{ sessionID, ciphertext []byte }

// Verify checks the signature of a message, which needs no secret. The result is zero if the signature is wrong. The
// arguments must not change afterwards.
func Verify(sessionID, ciphertext []byte) Verified {
	end := len(ciphertext) - ed25519.SignatureSize
	if len(sessionID) != ed25519.PublicKeySize || end < 0 || !ed25519.Verify(sessionID, ciphertext[:end], ciphertext[end:]) {
		return Verified{}
	}
	return Verified{sessionID, ciphertext}
}

func (v Verified) is(sessionID, ciphertext []byte) bool {
	return v.sessionID != nil && bytes.Equal(v.sessionID, sessionID) && bytes.Equal(v.ciphertext, ciphertext)
}

// Decrypt verifies and decrypts a message, and returns its index. It does not verify the signature again if known is
// this message of this session.
//
// It takes the steps of goolm's Decrypt, except that it does not check the session's key again, which NewInbound has
// done, and does not let the index wrap around, which vodozemac does not either.
func (i *Inbound) Decrypt(ciphertext []byte, known Verified) (_ []byte, _ uint32, err error) {
	defer contain(&err)
	var parsed message.GroupMessage
	switch err := parsed.Decode(ciphertext); {
	case err != nil:
		return nil, 0, err
	case parsed.HasMessageIndex && parsed.MessageIndex < i.FirstIndex():
		return nil, 0, ErrEarlier
	case !parsed.HasMessageIndex || parsed.Ciphertext == nil:
		return nil, 0, olm.ErrBadMessageFormat
	case !known.is(i.ID(), ciphertext) && !Verify(i.ID(), ciphertext).is(i.ID(), ciphertext):
		return nil, 0, olm.ErrBadSignature
	}

	plaintext, err := i.ratchetAt(parsed.MessageIndex).Decrypt(ciphertext, &parsed)
	return plaintext, parsed.MessageIndex, err
}

// Export returns the session in the export format, at an index that it has decrypted.
func (i *Inbound) Export(index uint32) []byte {
	return message.MegolmSessionExport{Counter: index, RatchetData: i.ratchetAt(index).Data, PublicKey: i.ID()}.Encode()
}

func (i *Inbound) ratchetAt(index uint32) *megolm.Ratchet {
	ratchet := &i.session.Ratchet
	if index < ratchet.Counter {
		ratchet = new(i.session.InitialRatchet)
	}
	ratchet.AdvanceTo(index)
	return ratchet
}
