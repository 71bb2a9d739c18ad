package transport

import (
	"bytes"
	"context"
	"encoding/base64"
	"errors"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"unibus/internal/fault"
	"unibus/internal/feature"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const tokenLifetimeMax = 15 * time.Minute

type token struct {
	encoded []byte
	header  string
	renewAt time.Time
	endsAt  time.Time
}

func (t *token) attach(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "authorization", t.header)
}

func (c *Conn) noteRefusal(held *token, err error) {
	if errors.Is(err, fault.Unauthenticated) {
		c.token.CompareAndSwap(held, nil)
	}
}

// authorize returns the token, and signs in at a node if there is none or it is about to expire.
func (c *Conn) authorize(ctx context.Context, n *node) (*token, error) {
	if c.life.Err() != nil {
		return nil, fault.Ended(c.life)
	}
	if held := c.token.Load(); held != nil && time.Now().Before(held.renewAt) {
		return held, nil
	}
	select {
	case c.signingIn <- struct{}{}:
		defer func() { <-c.signingIn }()
	case <-ctx.Done():
		return nil, fault.Ended(ctx)
	}
	held := c.token.Load()
	if held != nil && time.Now().Before(held.renewAt) {
		return held, nil
	}

	fresh, err := c.signIn(ctx, n, false)
	if errors.Is(err, fault.DeviceNotFound) && c.identity.UserSigner != nil {
		fresh, err = c.signIn(ctx, n, true)
	}
	switch {
	case err == nil:
		c.token.Store(fresh)
		c.isRefused.Store(false)
		return fresh, nil
	case ctx.Err() != nil:
		return nil, fault.Ended(ctx)
	case fault.IsTransient(err) && held != nil && time.Now().Before(held.endsAt):
		return held, nil
	case fault.Of(err).Happened == fault.Unknown:
		// The call that needs the token was not sent.
		return nil, fault.New(fault.Unreachable, "sign in: %s", fault.Of(err).Message)
	}
	return nil, err
}

// signIn exchanges a signed challenge for a token. isFirst also publishes the user's first device list.
func (c *Conn) signIn(ctx context.Context, n *node, isFirst bool) (*token, error) {
	begun := time.Now()
	challenge := &v1.ChallengeResponse{}
	if err := n.call(ctx, v1.AuthService_Challenge_FullMethodName, &v1.ChallengeRequest{}, challenge); err != nil {
		return nil, err
	}
	c.mu.Lock()
	if c.cluster == nil {
		c.cluster = challenge.ClusterId
	}
	cluster := c.cluster
	c.mu.Unlock()
	if len(cluster) != 16 || !bytes.Equal(cluster, challenge.ClusterId) {
		const problem = "sign in: node %s belongs to cluster %x, expected %x"
		err := fault.New(fault.Invalid, problem, n.address, challenge.ClusterId, []byte(cluster))
		return nil, fault.Advise(err, "check the addresses of the nodes")
	}
	c.SetClock(challenge.NowMs)

	lifetimeMs := min(challenge.TokenLifetimeMsMax, uint64(tokenLifetimeMax.Milliseconds()))
	request := &v1.SignInRequest{Claims: cluster.Sign(&v1.TokenClaims{
		User:        c.identity.Device.User,
		DeviceId:    c.identity.Device.DeviceId,
		Nonce:       challenge.Nonce,
		IssuedMs:    challenge.NowMs,
		ExpiresMs:   challenge.NowMs + lifetimeMs,
		NodeId:      challenge.NodeId,
		ClientLevel: feature.Feature,
	}, c.identity.Signer)}
	if isFirst {
		bundle := c.identity.Proof(cluster).Bundle
		hash := signed.Sum(bundle.Payload)
		list := &v1.DeviceList{User: c.identity.Device.User, Version: 1, BundleHashes: [][]byte{hash[:]}}
		request.DeviceList = cluster.Sign(list, c.identity.UserSigner)
		request.Bundles = []*v1.Signed{bundle}
	}
	answer := &v1.SignInResponse{}
	if err := n.call(ctx, v1.AuthService_SignIn_FullMethodName, request, answer); err != nil {
		return nil, err
	}

	// An older node would ignore the fields that it does not know, so no other code may be reached with one.
	if answer.FeatureLevel < feature.Feature {
		const problem = "sign in: the cluster has the feature level %d, expected %d, which this SDK needs"
		err := fault.New(fault.VersionSkew, problem, answer.FeatureLevel, feature.Feature)
		return nil, fault.Advise(err, "upgrade all nodes to this SDK's release first, and end any hold of their level")
	}
	topology := &v1.GetTopologyResponse{}
	if proto.Unmarshal(answer.Topology, topology) == nil {
		c.learn(n, topology)
	}
	if c.OnSignIn != nil {
		c.OnSignIn(answer.History)
	}

	lifetime := time.Duration(lifetimeMs) * time.Millisecond
	encoded := signed.Encode(answer.Token)
	header := "Unibus " + base64.StdEncoding.EncodeToString(encoded)
	return &token{encoded, header, begun.Add(lifetime * 3 / 4), begun.Add(lifetime)}, nil
}
