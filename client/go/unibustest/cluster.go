package unibustest

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"

	"unibus"
	"unibus/internal/credentials"
	"unibus/internal/devcluster"
	"unibus/internal/signed"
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
	return credentials.NewBundle(identity, c.dev.Authority, c.dev.Address)
}

// addUser creates an ordinary user, and returns the bundle.
func (c *Cluster) addUser(ctx context.Context, handle string) (string, error) {
	admin, err := unibus.Connect(ctx, unibus.Credentials(c.bundle(c.dev.Identity)))
	if err != nil {
		return "", err
	}
	defer admin.Close(ctx)
	identity, key := credentials.NewIdentity(handle)
	request := &v1.AddUserRequest{RequestId: signed.Random(16), Handle: handle, UserKey: key}
	request.Role = v1.UserRole_USER_ROLE_MEMBER
	if _, err := v1.NewUserServiceClient(admin.Conn()).AddUser(ctx, request); err != nil {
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
