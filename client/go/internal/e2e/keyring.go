package e2e

import (
	"bytes"
	"context"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/sha512"
	"slices"
	"sync"

	"golang.org/x/crypto/chacha20poly1305"
	"google.golang.org/protobuf/proto"

	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/olm"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	keyringBytesMax = 1 << 10
	wrapsPerRequest = 1000
	algorithm       = "megolm1"
)

// keyring is a verified keyring with its secret.
type keyring struct {
	id          hash
	document    *v1.Signed
	terms       *v1.KeyringTerms
	deviceKey   []byte
	fingerprint hash
	secret      []byte
	// entryCipher returns the cipher of keys, locks and schedules.
	entryCipher func() cipher.AEAD
	// reasonsKey returns the start of the seed of a schedule's messages.
	reasonsKey func() []byte
}

// must unwraps the result of a call that fails only for a key of the wrong length.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func derive(input []byte, info string) []byte {
	return must(hkdf.Key(sha256.New, input, []byte("unibus/keyring/v1"), info, chacha20poly1305.KeySize))
}

func (k *Keys) ownSecret(terms *v1.KeyringTerms) []byte {
	return derive(k.identity.Signer.Seed(), string(k.cluster)+string(signed.Encode(terms)))
}

// deriveKeyring returns this device's keyring. A writer never encrypts with a secret that it has received.
func (k *Keys) deriveKeyring(terms *v1.KeyringTerms, clientLevel uint32) (*keyring, error) {
	content := &v1.Keyring{Terms: terms, Check: derive(k.ownSecret(terms), "check"), ClientLevel: clientLevel}
	document := k.cluster.Sign(content, k.identity.Signer)
	ring, _ := k.unlock(&v1.StoredKeyring{Keyring: document, Actor: k.proof})
	if ring == nil {
		err := fault.New(fault.Invalid, "derive a keyring: this device was added in another cluster")
		return nil, fault.Advise(err, "use an identity file of this cluster")
	}
	return ring, nil
}

// unlock verifies a keyring, and derives its secret or takes it from the first good wrap.
func (k *Keys) unlock(stored *v1.StoredKeyring) (*keyring, Refusal) {
	content := &v1.Keyring{}
	if signed.Peek(stored.GetKeyring(), content) != nil || proto.Size(stored.Keyring) > keyringBytesMax {
		return nil, BadCert
	}
	terms := content.Terms
	device, err := k.cluster.ByDevice(stored.Keyring, &v1.Keyring{}, stored.Actor, terms.GetUser(), terms.GetDeviceId())
	if err != nil || len(content.Check) != len(hash{}) {
		return nil, BadCert
	}

	ring := &keyring{
		id:          signed.Sum(stored.Keyring.Payload),
		document:    stored.Keyring,
		terms:       terms,
		deviceKey:   device.Ed25519Key,
		fingerprint: signed.Sum(stored.Actor.UserKey),
	}
	ring.entryCipher = sync.OnceValue(func() cipher.AEAD { return must(chacha20poly1305.NewX(derive(ring.secret, "state"))) })
	ring.reasonsKey = sync.OnceValue(func() []byte { return derive(ring.secret, "reasons") })
	fits := func(secret []byte) bool {
		ring.secret = secret
		return len(secret) == len(hash{}) && bytes.Equal(derive(secret, "check"), content.Check)
	}
	if bytes.Equal(device.Ed25519Key, k.identity.Device.Ed25519Key) && fits(k.ownSecret(terms)) {
		return ring, ""
	}
	if terms.IsForNames && fits(k.knownNamingSecret(string(terms.RoomId), ring.id)) {
		return ring, ""
	}
	for _, wrap := range stored.Wraps {
		if fits(k.unwrap(ring.id, wrap)) {
			return ring, ""
		}
	}
	return nil, KeyPending
}

// unwrap opens a wrap with the device's key or the user key, or returns nil.
func (k *Keys) unwrap(id hash, wrap []byte) []byte {
	plaintext, readerKey, err := olm.Unwrap(k.identity.CurveSecret, wrap)
	if err != nil && k.identity.UserSigner != nil {
		expanded := sha512.Sum512(k.identity.UserSigner.Seed())
		plaintext, readerKey, err = olm.Unwrap(expanded[:32], wrap)
	}
	content := &v1.WrappedSecret{}
	if err != nil || proto.Unmarshal(plaintext, content) != nil {
		return nil
	}
	if signed.HashOf(content.KeyringId) != id || !bytes.Equal(content.ReaderKey, readerKey) {
		return nil
	}
	return content.Secret
}

// wraps encrypts a keyring's secret for recipients. It leaves out keys of low order, whose wraps anybody could open.
func (k *Keys) wraps(ring *keyring, recipients []recipient) []*v1.Wrap {
	var wraps []*v1.Wrap
	for _, to := range recipients {
		content := signed.Encode(&v1.WrappedSecret{KeyringId: ring.id[:], ReaderKey: to.key, Secret: ring.secret})
		if ciphertext, err := olm.Seal(k.identity.CurveSecret, to.key, to.key, content); err == nil {
			wraps = append(wraps, &v1.Wrap{KeyringId: ring.id[:], To: to.name, Ciphertext: ciphertext})
		}
	}
	return wraps
}

func (r *keyring) ticketCipher() cipher.AEAD {
	return must(chacha20poly1305.NewX(derive(r.secret, "seal")))
}

func (r *keyring) ticket(sessionID []byte, key *v1.SessionKey) []byte {
	nonce := signed.Random(chacha20poly1305.NonceSizeX)
	return r.ticketCipher().Seal(nonce, nonce, signed.Encode(key), slices.Concat(r.id[:], sessionID))
}

// openTicket returns the session in a ticket, or nil. Every reader could make a ticket, so the keyring's device must
// have certified the session for the keyring's terms.
func (r *keyring) openTicket(cluster signed.Cluster, sessionID, ticket []byte) *olm.Inbound {
	const nonceBytes = chacha20poly1305.NonceSizeX
	if len(ticket) < nonceBytes {
		return nil
	}
	associated := slices.Concat(r.id[:], sessionID)
	plaintext, err := r.ticketCipher().Open(nil, ticket[:nonceBytes], ticket[nonceBytes:], associated)
	key := &v1.SessionKey{}
	cert := &v1.SessionCert{}
	if err != nil || proto.Unmarshal(plaintext, key) != nil || cluster.Verify(key.Cert, cert, r.deviceKey) != nil {
		return nil
	}

	agrees := bytes.Equal(cert.RoomId, r.terms.RoomId) && cert.Epoch == r.terms.Epoch &&
		bytes.Equal(cert.RosterHash, r.terms.RosterHash) && cert.User == r.terms.User &&
		bytes.Equal(cert.DeviceId, r.terms.DeviceId) && bytes.Equal(cert.SessionId, sessionID) &&
		cert.Algorithm == algorithm && len(key.Exported) == 0 && signed.IsUsable(sessionID)
	session, err := olm.NewInbound(key.Key)
	if !agrees || err != nil || !bytes.Equal(session.ID(), sessionID) {
		return nil
	}
	return session
}

// ShareHistory gives a member the keyrings that this device can open and the member may read. It does nothing unless
// the room shares its history or is a work queue.
func (k *Keys) ShareHistory(ctx context.Context, room, user string) error {
	if r := k.state(room).roster.Load(); r == nil || !r.policy.ShareHistory && !r.sharesWaitingJobs() {
		return nil
	}
	found, err := k.readAudienceOf(ctx, room, user)
	if err != nil {
		return err
	}
	r := found.roster
	mayRead := func(ring *keyring) bool {
		height, isKnown := r.heights[signed.HashOf(ring.terms.RosterHash)]
		then := r.standingAfter(user, height)
		wasMember := then.role != noRole && then.fingerprint == r.current(user).fingerprint
		// A node must not make this device pass on the keyring of another room.
		return string(ring.terms.RoomId) == room && isKnown &&
			(wasMember || r.sharesWaitingJobs() || r.policy.ShareHistory && r.events[height].shares)
	}
	if err := k.giveKeyrings(ctx, room, found.recipients, mayRead); err != nil || !r.sharesWaitingJobs() {
		return err
	}

	// The member's consumers then deliver the jobs that they have set aside.
	request := &v1.AddWrapsRequest{Room: names.ByID(room), AllHistoryFor: user}
	_, err = v1.NewKeyringServiceClient(k.conn).AddWraps(ctx, request)
	return err
}

// giveKeyrings wraps for the recipients each keyring of a room that this device can open and that they may read.
// The nodes leave out those that this device has given to all of them before.
func (k *Keys) giveKeyrings(
	ctx context.Context, room string, recipients []recipient, mayRead func(*keyring) bool,
) error {
	service := v1.NewKeyringServiceClient(k.conn)
	request := &v1.ListKeyringsRequest{Room: names.ByID(room)}
	for _, to := range recipients {
		request.UnlessGivenTo = append(request.UnlessGivenTo, to.name.DeviceId)
	}
	for {
		page, err := service.ListKeyrings(ctx, request)
		if err != nil || len(page.Keyrings) == 0 {
			return err
		}
		last := signed.Sum(page.Keyrings[len(page.Keyrings)-1].GetKeyring().GetPayload())
		if bytes.Compare(last[:], request.After) <= 0 {
			return nil
		}
		request.After = last[:]

		var wraps []*v1.Wrap
		for _, stored := range page.Keyrings {
			if ring, _ := k.unlock(stored); ring != nil && mayRead(ring) {
				wraps = append(wraps, k.wraps(ring, recipients)...)
			}
		}
		if err := k.addWraps(ctx, room, wraps); err != nil {
			return err
		}
	}
}

func (k *Keys) addWraps(ctx context.Context, room string, wraps []*v1.Wrap) error {
	for part := range slices.Chunk(wraps, wrapsPerRequest) {
		request := &v1.AddWrapsRequest{Room: names.ByID(room), Wraps: part}
		if _, err := v1.NewKeyringServiceClient(k.conn).AddWraps(ctx, request); err != nil {
			return err
		}
	}
	return nil
}
