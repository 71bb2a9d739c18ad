// Package signed makes and verifies the signed documents of signed.proto. It does no I/O.
package signed

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"

	"filippo.io/edwards25519"
	"google.golang.org/protobuf/proto"

	"unibus/internal/names"
	v1 "unibus/v1"
)

// Limits that the nodes enforce too.
const (
	bundleBytesMax = 4 << 10
	idBytes        = 16
	keyBytes       = 32
)

// Cluster is the id of a cluster, which every signature covers.
type Cluster []byte

// Hash is a SHA-256 hash. In JSON it is hexadecimal.
type Hash [32]byte

// Sum returns the SHA-256 hash of data.
func Sum(data []byte) Hash { return sha256.Sum256(data) }

// HashOf converts a field of a message. A field of another length gives the zero hash, which matches no content.
func HashOf(field []byte) Hash {
	if len(field) != len(Hash{}) {
		return Hash{}
	}
	return Hash(field)
}

// MarshalText implements encoding.TextMarshaler.
func (h Hash) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, h[:]), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (h *Hash) UnmarshalText(text []byte) error {
	decoded, err := hex.AppendDecode(nil, text)
	if err != nil || len(decoded) != len(h) {
		return errors.New("expected 64 hexadecimal digits")
	}
	*h = Hash(decoded)
	return nil
}

// Random returns bytes that are fit for keys.
func Random(count int) []byte {
	random := make([]byte, count)
	rand.Read(random)
	return random
}

// Encode encodes a message whose strings are known to be UTF-8, which is the only way in which encoding can fail.
func Encode(message proto.Message) []byte {
	encoded, err := proto.MarshalOptions{Deterministic: true}.Marshal(message)
	if err != nil {
		panic(err)
	}
	return encoded
}

func typeOf(document proto.Message) string {
	switch document.(type) {
	case *v1.DeviceBundle:
		return "device-bundle"
	case *v1.DeviceList:
		return "device-list"
	case *v1.RosterEvent:
		return "roster-event"
	case *v1.OneTimeKey:
		return "one-time-key"
	case *v1.AccessHead:
		return "access-head"
	case *v1.Keyring:
		return "keyring"
	case *v1.SessionCert:
		return "session-cert"
	case *v1.RoomInvitation:
		return "room-invitation"
	case *v1.Acceptance:
		return "acceptance"
	case *v1.UserCertificate:
		return "user-certificate"
	case *v1.Journal:
		return "journal"
	case *v1.TokenClaims:
		return "token"
	}
	panic(fmt.Sprintf("%T is not a signed document", document))
}

func (c Cluster) covered(signed *v1.Signed) []byte {
	hash := Sum(signed.Payload)
	return slices.Concat([]byte("unibus/"+signed.Type+"/v1\x00"), c, hash[:])
}

// Sign encodes a document and signs it with each key.
func (c Cluster) Sign(document proto.Message, keys ...ed25519.PrivateKey) *v1.Signed {
	signed := &v1.Signed{Type: typeOf(document), Payload: Encode(document)}
	for _, key := range keys {
		signature := &v1.Signature{PublicKey: Public(key), Signature: ed25519.Sign(key, c.covered(signed))}
		signed.Signatures = append(signed.Signatures, signature)
	}
	return signed
}

// Public returns the public half of a key.
func Public(key ed25519.PrivateKey) []byte { return key.Public().(ed25519.PublicKey) }

// Peek decodes a document without checking any signature.
func Peek(signed *v1.Signed, document proto.Message) error {
	if signed.GetType() != typeOf(document) || proto.Unmarshal(signed.Payload, document) != nil {
		return fmt.Errorf("found no valid document of type %s", typeOf(document))
	}
	return nil
}

// Verify decodes a document, and checks that key has signed it.
func (c Cluster) Verify(signed *v1.Signed, document proto.Message, key []byte) error {
	if err := Peek(signed, document); err != nil {
		return err
	}
	at := slices.IndexFunc(signed.Signatures, func(s *v1.Signature) bool { return bytes.Equal(s.PublicKey, key) })
	if at < 0 || !IsSignature(key, c.covered(signed), signed.Signatures[at].Signature) {
		return fmt.Errorf("the %s is not signed by the expected key", signed.Type)
	}
	return nil
}

// IsSignature verifies strictly: unlike crypto/ed25519, it also refuses points of small order.
func IsSignature(key, message, signature []byte) bool {
	return len(signature) == ed25519.SignatureSize && IsUsable(key) && IsUsable(signature[:keyBytes]) &&
		ed25519.Verify(key, message, signature)
}

// IsUsable reports whether key is an Ed25519 point that is not of small order.
func IsUsable(key []byte) bool {
	point, err := new(edwards25519.Point).SetBytes(key)
	return err == nil && point.MultByCofactor(point).Equal(edwards25519.NewIdentityPoint()) == 0
}

// Montgomery converts an Ed25519 public key to X25519, or returns nil if it is not a point.
func Montgomery(key []byte) []byte {
	point, err := new(edwards25519.Point).SetBytes(key)
	if err != nil {
		return nil
	}
	return point.BytesMontgomery()
}

// ShortID returns the device id that belongs to public keys.
func ShortID(keys ...[]byte) []byte {
	hash := Sum(slices.Concat(keys...))
	return hash[:idBytes]
}

// Bundle verifies that a device and the key of its user have both signed the device's bundle.
func (c Cluster) Bundle(signed *v1.Signed, user string, userKey []byte) (*v1.DeviceBundle, error) {
	bundle := &v1.DeviceBundle{}
	if err := c.Verify(signed, bundle, userKey); err != nil {
		return nil, err
	}
	if err := c.Verify(signed, bundle, bundle.Ed25519Key); err != nil {
		return nil, err
	}

	isDescribed := bundle.Owner == "" &&
		(bundle.Kind == v1.DeviceKind_DEVICE_KIND_SERVICE || bundle.Kind == v1.DeviceKind_DEVICE_KIND_PERSON) ||
		bundle.Kind == v1.DeviceKind_DEVICE_KIND_AGENT && names.IsHandle(bundle.Owner)
	switch {
	case bundle.User != user || !names.IsHandle(user) || HashOf(bundle.UserKeyFingerprint) != Sum(userKey):
		return nil, errors.New("the device bundle belongs to another user")
	case len(bundle.Curve25519Key) != keyBytes,
		!bytes.Equal(bundle.DeviceId, ShortID(bundle.Ed25519Key, bundle.Curve25519Key)):
		return nil, errors.New("the keys of the device bundle belong to another device id")
	case !isDescribed || !IsLive(bundle, bundle.CreatedMs) || proto.Size(signed) > bundleBytesMax:
		return nil, errors.New("the device bundle is malformed")
	}
	return bundle, nil
}

// IsLive reports whether a device has not expired at a time.
func IsLive(bundle *v1.DeviceBundle, nowMs uint64) bool {
	return bundle.ExpiresMs == 0 || nowMs < bundle.ExpiresMs
}

// ByDevice verifies that a device of a user has signed a document, and returns the device's bundle.
func (c Cluster) ByDevice(
	signed *v1.Signed, document proto.Message, actor *v1.ActorProof, user string, device []byte,
) (*v1.DeviceBundle, error) {
	bundle, err := c.Bundle(actor.GetBundle(), user, actor.GetUserKey())
	if err != nil {
		return nil, err
	}
	if !bytes.Equal(bundle.DeviceId, device) {
		return nil, errors.New("the document names another device than its proof")
	}
	return bundle, c.Verify(signed, document, bundle.Ed25519Key)
}
