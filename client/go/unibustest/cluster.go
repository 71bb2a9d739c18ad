package unibustest

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"time"

	"unibus"
	"unibus/internal/credentials"
	"unibus/internal/devcluster"
	"unibus/internal/signed"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

// Cluster is a running cluster of one node.
type Cluster struct {
	dev *devcluster.Cluster
}

// NewCluster starts a cluster that ends with the test. Use it instead of [New] for a test that stops the node.
func NewCluster(t TB) *Cluster {
	t.Helper()
	c, err := start()
	check(t, err)
	t.Cleanup(c.dev.Close)
	return c
}

// StopNode begins an outage, and returns when the node has exited.
func (c *Cluster) StopNode(t TB) {
	t.Helper()
	check(t, c.dev.Control("stop n1"))
}

// StartNode ends an outage, and returns when the node is ready.
func (c *Cluster) StartNode(t TB) {
	t.Helper()
	check(t, c.dev.Control("start n1"))
}

func start() (*Cluster, error) {
	program, err := exec.LookPath(cmp.Or(os.Getenv("UNIBUS_TEST_NODE"), "unibus-node"))
	if err != nil {
		return nil, fmt.Errorf("%w; put unibus-node on the PATH, or set UNIBUS_TEST_NODE to its absolute path", err)
	}
	dev, err := devcluster.Start(program, "", "--shards", "1")
	if err != nil {
		return nil, err
	}
	return &Cluster{dev}, nil
}

// bundle returns the credentials with which an identity signs in at the cluster.
func (c *Cluster) bundle(identity string) string {
	return credentials.NewBundle(identity, c.dev.Authority, c.dev.Root, c.dev.Address)
}

// addUser creates an ordinary user who is entitled to the subjects of a filter, and returns the bundle.
func (c *Cluster) addUser(ctx context.Context, handle, filter string) (string, error) {
	admin, err := unibus.Connect(ctx, unibus.Credentials(c.bundle(c.dev.Identity)))
	if err != nil {
		return "", err
	}
	defer admin.Close(ctx)

	identity, key := credentials.NewIdentity(handle)
	user := &v1.AddUserRequest{RequestId: signed.Random(16), Handle: handle, UserKey: key}
	user.Role = v1.UserRole_USER_ROLE_MEMBER
	if _, err := v1.NewUserServiceClient(admin.Conn()).AddUser(ctx, user); err != nil {
		return "", err
	}
	grant := &v1.AddGrantRequest{RequestId: signed.Random(16), Principal: handle}
	grant.Grant = &v1.Grant{Filter: filter, Rights: []v1.Right{v1.Right_RIGHT_CREATE}}
	if _, err := v1.NewGrantServiceClient(admin.Conn()).AddGrant(ctx, grant); err != nil {
		return "", err
	}
	if err := c.certify(ctx, admin.Conn().(*transport.Conn), handle, signed.Sum(key), filter); err != nil {
		return "", err
	}

	// The first sign-in publishes the device, without which nobody can encrypt for the user.
	bundle := c.bundle(identity)
	bus, err := unibus.Connect(ctx, unibus.Credentials(bundle))
	if err != nil {
		return "", err
	}
	return bundle, bus.Close(ctx)
}

// certify signs as the admin that a key belongs to a user, who may create the rooms of a filter.
func (c *Cluster) certify(ctx context.Context, conn *transport.Conn, handle string, key signed.Hash, filter string) error {
	admin, err := credentials.FromBundle(c.bundle(c.dev.Identity))
	if err != nil {
		return err
	}
	certificate := &v1.UserCertificate{
		User:           handle,
		KeyFingerprint: key[:],
		Creates:        []string{filter},
		Root:           admin.Root[:],
		CreatedMs:      uint64(time.Now().UnixMilli()),
	}
	link := &v1.CertificateLink{
		Certificate: conn.Cluster().Sign(certificate, admin.Identity.Signer),
		Issuer:      admin.Identity.Proof(conn.Cluster()),
	}
	request := &v1.PutCertificateRequest{RequestId: signed.Random(16), Link: link}
	_, err = v1.NewTrustServiceClient(conn).PutCertificate(ctx, request)
	return err
}
