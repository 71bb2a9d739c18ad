package e2e

import (
	"context"
	"sync"
	"time"

	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	// keyringsMax is the limit of the Rust SDK.
	keyringsMax = 1024
	// fetchAgain is the pause before a keyring that did not open is fetched again.
	fetchAgain = time.Second
)

// keyringCache holds the keyrings that a reader has fetched, and the signatures of entries that it has verified. It is
// safe for concurrent use.
type keyringCache struct {
	keys     *Keys
	verified verifiedSet

	mu     sync.Mutex
	open   map[hash]*keyring
	absent map[hash]time.Time
}

func (k *Keys) newKeyringCache() *keyringCache {
	return &keyringCache{keys: k, open: map[hash]*keyring{}, absent: map[hash]time.Time{}}
}

// find returns a keyring from memory or from nodes, with the stored ticket of a session unless sessionID is empty.
func (c *keyringCache) find(
	ctx context.Context, room string, keyringID, sessionID []byte,
) (ring *keyring, ticket []byte, refusal Refusal, err error) {
	id := signed.HashOf(keyringID)
	c.mu.Lock()
	ring = c.open[id]
	isAbsent := time.Since(c.absent[id]) < fetchAgain
	c.mu.Unlock()
	switch {
	case id == hash{}:
		return nil, nil, BadCert, nil
	case ring != nil && len(sessionID) == 0:
		return ring, nil, "", nil
	case isAbsent:
		return nil, nil, KeyPending, nil
	}

	request := &v1.GetKeyringRequest{Room: names.ByID(room), KeyringId: id[:], SessionId: sessionID}
	answer, err := v1.NewKeyringServiceClient(c.keys.conn).GetKeyring(ctx, request)
	switch {
	case err != nil:
		return nil, nil, "", err
	case ring != nil:
	case answer.Keyring == nil:
		refusal = KeyPending
	case signed.Sum(answer.Keyring.Keyring.GetPayload()) != id:
		refusal = BadCert
	default:
		ring, refusal = c.keys.unlock(answer.Keyring)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if refusal == KeyPending {
		putBounded(c.absent, id, time.Now())
	}
	if refusal != "" {
		return nil, nil, refusal, nil
	}
	putBounded(c.open, id, ring)
	return ring, answer.Ticket, "", nil
}

// loaded returns a keyring that is in memory, or nil.
func (c *keyringCache) loaded(keyringID []byte) *keyring {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.open[signed.HashOf(keyringID)]
}

// retry makes the next search for a keyring that did not open ask the nodes.
func (c *keyringCache) retry(keyringID []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.absent, signed.HashOf(keyringID))
}

// putBounded drops an arbitrary entry of a full map.
func putBounded[T any](entries map[hash]T, id hash, value T) {
	for other := range entries {
		if len(entries) < keyringsMax {
			break
		}
		delete(entries, other)
	}
	entries[id] = value
}
