package main

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	unibus "unibus-log/unibus/v1"
)

// identity is a user with one device.
type identity struct {
	user               string
	userKey, deviceKey ed25519.PrivateKey
	// Used only in encrypted rooms.
	curve25519 [32]byte
	deviceID   []byte
}

func newIdentity(user string) *identity {
	made := &identity{user: user}
	_, made.userKey, _ = ed25519.GenerateKey(rand.Reader)
	_, made.deviceKey, _ = ed25519.GenerateKey(rand.Reader)
	rand.Read(made.curve25519[:])
	made.deviceID = hash(append(public(made.deviceKey), made.curve25519[:]...))[:16]
	return made
}

func public(key ed25519.PrivateKey) []byte {
	return append([]byte(nil), key.Public().(ed25519.PublicKey)...)
}

func hash(data []byte) []byte {
	sum := sha256.Sum256(data)
	return sum[:]
}

func (i *identity) card() []byte {
	return fmt.Appendf(nil, `{"format": "unibus.public.v1", "handle": %q, "user_key": "%x"}`, i.user, public(i.userKey))
}

func sign(cluster []byte, kind string, document proto.Message, keys ...ed25519.PrivateKey) *unibus.Signed {
	payload, err := proto.Marshal(document)
	check(err)
	covered := append([]byte("unibus/"+kind+"/v1\x00"), cluster...)
	covered = append(covered, hash(payload)...)
	signed := &unibus.Signed{Type: kind, Payload: payload}
	for _, key := range keys {
		signature := &unibus.Signature{PublicKey: public(key), Signature: ed25519.Sign(key, covered)}
		signed.Signatures = append(signed.Signatures, signature)
	}
	return signed
}

func (i *identity) signInRequest(challenge *unibus.ChallengeResponse) *unibus.SignInRequest {
	claims := &unibus.TokenClaims{
		User: i.user, DeviceId: i.deviceID, Nonce: challenge.Nonce, NodeId: challenge.NodeId,
		IssuedMs: challenge.NowMs, ExpiresMs: challenge.NowMs + challenge.TokenLifetimeMsMax,
	}
	bundle := sign(challenge.ClusterId, "device-bundle", &unibus.DeviceBundle{
		User: i.user, UserKeyFingerprint: hash(public(i.userKey)), DeviceId: i.deviceID, Ed25519Key: public(i.deviceKey),
		Curve25519Key: i.curve25519[:], Kind: unibus.DeviceKind_DEVICE_KIND_SERVICE, CreatedMs: 1,
	}, i.deviceKey, i.userKey)
	devices := &unibus.DeviceList{User: i.user, Version: 1, BundleHashes: [][]byte{hash(bundle.Payload)}}
	return &unibus.SignInRequest{
		Claims:     sign(challenge.ClusterId, "token", claims, i.deviceKey),
		DeviceList: sign(challenge.ClusterId, "device-list", devices, i.userKey),
		Bundles:    []*unibus.Signed{bundle},
	}
}

type node struct {
	address    string
	connection *grpc.ClientConn
}

// nodes is the list of nodes, and the identity that signs in at them.
type nodes struct {
	identity *identity
	all      []*node
}

func connect(identity *identity, authority string, addresses []string) (*nodes, error) {
	trusted, err := credentials.NewClientTLSFromFile(authority, "")
	if err != nil {
		return nil, err
	}
	// Detects dead connections that are idle. Nodes allow pings at any time.
	alive := keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 3 * time.Second, PermitWithoutStream: true}
	connected := &nodes{identity: identity}
	for _, address := range addresses {
		connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(trusted), grpc.WithKeepaliveParams(alive))
		if err != nil {
			return nil, err
		}
		connected.all = append(connected.all, &node{address, connection})
	}
	return connected, nil
}

// at returns the node for a caller's attempt. Each caller counts its own attempts, so that it tries all other nodes
// before it returns to one that has failed it.
func (n *nodes) at(attempt int) *node {
	return n.all[attempt%len(n.all)]
}

// signIn returns a context for calls, valid for 15 minutes at any node, and the time of the nodes' clocks.
func (n *nodes) signIn(ctx context.Context, at *node) (context.Context, uint64, error) {
	limited, cancel := context.WithTimeout(ctx, answerPatience)
	defer cancel()
	client := unibus.NewAuthServiceClient(at.connection)
	challenge, err := client.Challenge(limited, &unibus.ChallengeRequest{})
	if err != nil {
		return nil, 0, err
	}
	answer, err := client.SignIn(limited, n.identity.signInRequest(challenge))
	if err != nil {
		return nil, 0, err
	}
	token, err := proto.Marshal(answer.Token)
	value := "Unibus " + base64.StdEncoding.EncodeToString(token)
	return metadata.AppendToOutgoingContext(ctx, "authorization", value), challenge.NowMs, err
}

// received is an answer of a stream, or the error that ended it.
type received[T any] struct {
	answer T
	err    error
}

// listen reads a stream into a channel, so that a caller can wait with a time limit.
func listen[T any](ctx context.Context, receive func() (T, error)) <-chan received[T] {
	answers := make(chan received[T])
	go func() {
		for {
			answer, err := receive()
			select {
			case answers <- received[T]{answer, err}:
			case <-ctx.Done():
				return
			}
			if err != nil {
				return
			}
		}
	}()
	return answers
}
