package credentials

import (
	"bytes"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	"golang.org/x/crypto/argon2"
	"golang.org/x/crypto/chacha20poly1305"
	"golang.org/x/crypto/curve25519"
	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
	"google.golang.org/protobuf/proto"

	"unibus/internal/access"
	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	bundlePrefix   = "unibus.credentials.v1."
	identityFormat = "unibus.identity.v1"
	sealedFormat   = "unibus.sealed.v1"
	byteOrderMark  = "\ufeff"
	checksumBytes  = 4
	// A sealed file with higher costs was made to exhaust the machine.
	memoryKiBMax = 1 << 20
	passesMax    = 64
)

// decodeText decodes UTF-8, or UTF-16 that begins with a byte-order mark, and drops the mark.
func decodeText(text string) (string, error) {
	decoded, _, err := transform.String(unicode.BOMOverride(encoding.UTF8Validator), text)
	if err != nil {
		return "", fmt.Errorf("the text is not UTF-8, and has no byte-order mark of UTF-16; save it as UTF-8: %w", err)
	}
	return decoded, nil
}

func holdsSecret(text string) bool {
	return strings.Contains(text, bundlePrefix) || strings.Contains(text, identityFormat) ||
		strings.Contains(text, sealedFormat)
}

// parse decodes a JSON file of a format. Its error never quotes the text, which may hold keys.
func parse(text, format string, file any) error {
	var head struct{ Format string }
	decoder := json.NewDecoder(strings.NewReader(text))
	decoder.DisallowUnknownFields()
	if json.Unmarshal([]byte(text), &head) != nil || head.Format != format || decoder.Decode(file) != nil {
		return fmt.Errorf("found other text, expected a file of format %q", format)
	}
	return nil
}

type bundle struct {
	Identity string
	CA       string
	Nodes    []string
	Trust    string
	Root     string
	Access   access.KnownHead

	GuestSecret string           `json:"guest_secret"`
	EndedKeys   signed.EndedKeys `json:"ended_keys"`
}

// parseRoot accepts a fingerprint as unibusctl prints it, in any case and with any white space or colons.
func parseRoot(text string) (*signed.Hash, error) {
	root := &signed.Hash{}
	digits := strings.Join(strings.Fields(strings.ReplaceAll(text, ":", " ")), "")
	if err := root.UnmarshalText([]byte(digits)); err != nil {
		return nil, fmt.Errorf("found other text, %w, as `unibusctl trust root` prints them for an admin", err)
	}
	return root, nil
}

// parseBundle accepts a line that is quoted or wrapped, or that other lines follow.
func parseBundle(text string) (bundle, error) {
	var content bundle
	encoded, ok := strings.CutPrefix(strings.TrimLeft(strings.TrimSpace(text), `"'`), bundlePrefix)
	if !ok {
		return content, fmt.Errorf("found other text, expected a line that begins with %q", bundlePrefix)
	}

	firstLine, _, _ := strings.Cut(encoded, "\n")
	noise := strings.NewReplacer(" ", "", "\t", "", `"`, "", "'", "")
	for _, candidate := range []string{firstLine, encoded} {
		decoded, err := base64.RawURLEncoding.DecodeString(noise.Replace(candidate))
		end := len(decoded) - checksumBytes
		if err != nil || end < 0 {
			continue
		}
		sum := signed.Sum(decoded[:end])
		if bytes.Equal(sum[:checksumBytes], decoded[end:]) && json.Unmarshal(decoded[:end], &content) == nil {
			return content, nil
		}
	}
	return content, errors.New("the bundle is cut off or altered: its checksum does not match")
}

// NewBundle returns the bundle with the text of an identity, the certificate authority, the root's fingerprint and the
// addresses of nodes.
func NewBundle(identity, authority, root string, nodes ...string) string {
	content, _ := json.Marshal(map[string]any{"identity": identity, "ca": authority, "root": root, "nodes": nodes})
	sum := signed.Sum(content)
	return bundlePrefix + base64.RawURLEncoding.EncodeToString(append(content, sum[:checksumBytes]...))
}

// NewIdentity generates the keys of a service, and returns the text of its identity and its public user key.
func NewIdentity(handle string) (string, []byte) {
	seed := signed.Random(ed25519.SeedSize)
	text, _ := json.Marshal(map[string]any{
		"format":         identityFormat,
		"handle":         handle,
		"device_kind":    v1.DeviceKind_DEVICE_KIND_SERVICE.String(),
		"created_ms":     time.Now().UnixMilli(),
		"user_key":       hex.EncodeToString(seed),
		"device_key":     hex.EncodeToString(signed.Random(ed25519.SeedSize)),
		"curve25519_key": hex.EncodeToString(signed.Random(curve25519.ScalarSize)),
	})
	return string(text), signed.Public(ed25519.NewKeyFromSeed(seed))
}

func parseIdentity(text string) (*signed.Identity, error) {
	var file struct {
		Format, Handle, Owner, Bundle string

		Kind      string `json:"device_kind"`
		CreatedMs uint64 `json:"created_ms"`
		ExpiresMs uint64 `json:"expires_ms"`
		// The keys have the size and the hexadecimal form of a hash.
		UserKey       *signed.Hash `json:"user_key"`
		PublicUserKey *signed.Hash `json:"public_user_key"`
		DeviceKey     *signed.Hash `json:"device_key"`
		CurveKey      *signed.Hash `json:"curve25519_key"`
	}
	if err := parse(text, identityFormat, &file); err != nil {
		return nil, err
	}
	kind := v1.DeviceKind(v1.DeviceKind_value[file.Kind])
	if file.DeviceKey == nil || file.CurveKey == nil || kind == 0 || !names.IsHandle(file.Handle) {
		return nil, errors.New("the identity lacks its handle, its device_kind or a key of its device")
	}

	identity := &signed.Identity{Signer: ed25519.NewKeyFromSeed(file.DeviceKey[:]), CurveSecret: file.CurveKey[:]}
	switch {
	case file.UserKey != nil && file.PublicUserKey == nil && file.Bundle == "":
		identity.UserSigner = ed25519.NewKeyFromSeed(file.UserKey[:])
		identity.UserKey = signed.Public(identity.UserSigner)
	case file.UserKey == nil && file.PublicUserKey != nil && file.Bundle != "":
		identity.UserKey = file.PublicUserKey[:]
		identity.Certified = &v1.Signed{}
		encoded, err := hex.DecodeString(file.Bundle)
		if err != nil || proto.Unmarshal(encoded, identity.Certified) != nil {
			return nil, errors.New("bundle is not a signed bundle in hexadecimal")
		}
	default:
		return nil, errors.New("expected either user_key, or public_user_key and bundle")
	}

	curveKey, err := curve25519.X25519(identity.CurveSecret, curve25519.Basepoint)
	fingerprint := signed.Sum(identity.UserKey)
	identity.Device = &v1.DeviceBundle{
		User:               file.Handle,
		UserKeyFingerprint: fingerprint[:],
		DeviceId:           signed.ShortID(signed.Public(identity.Signer), curveKey),
		Ed25519Key:         signed.Public(identity.Signer),
		Curve25519Key:      curveKey,
		Kind:               kind,
		Owner:              file.Owner,
		CreatedMs:          file.CreatedMs,
		ExpiresMs:          file.ExpiresMs,
	}
	return identity, err
}

// unseal decrypts an identity that was sealed with a passphrase.
func unseal(text, passphrase string) (string, error) {
	var file struct {
		Format, Handle, Salt, Sealed string

		Argon2id struct {
			MemoryKiB uint32 `json:"memory_kib"`
			Passes    uint32
			Lanes     uint8
		}
	}
	if err := parse(text, sealedFormat, &file); err != nil {
		return "", err
	}
	cost := file.Argon2id
	salt, saltErr := hex.DecodeString(file.Salt)
	sealed, sealedErr := hex.DecodeString(file.Sealed)
	isBounded := cost.MemoryKiB <= memoryKiBMax && cost.Passes >= 1 && cost.Passes <= passesMax && cost.Lanes >= 1
	if saltErr != nil || sealedErr != nil || !isBounded {
		return "", errors.New("the encrypted identity is damaged")
	}

	// The identity may have been sealed with a file whose byte-order mark was read as a part of the passphrase.
	for _, candidate := range []string{passphrase, byteOrderMark + passphrase} {
		key := argon2.IDKey([]byte(candidate), salt, cost.Passes, cost.MemoryKiB, cost.Lanes, chacha20poly1305.KeySize)
		cipher, err := chacha20poly1305.New(key)
		if err != nil {
			return "", err
		}
		if opened, err := cipher.Open(nil, make([]byte, cipher.NonceSize()), sealed, []byte(file.Handle)); err == nil {
			return string(opened), nil
		}
	}
	return "", errors.New("the passphrase does not decrypt the identity")
}
