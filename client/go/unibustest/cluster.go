package unibustest

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"os"
	"os/exec"
	"sync"
	"time"

	"unibus"
	"unibus/internal/access"
	"unibus/internal/credentials"
	"unibus/internal/devcluster"
	"unibus/internal/signed"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

// Cluster is a running cluster of one node.
type Cluster struct {
	dev *devcluster.Cluster
	// appending keeps parallel tests from sealing entries for the same height.
	appending sync.Mutex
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
	return &Cluster{dev: dev}, nil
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
	user := &v1.AccessUser{Name: handle, UserKey: key}
	grant := &v1.AccessGrant{Principal: handle, Grant: &v1.Grant{Filter: filter, Rights: []v1.Right{v1.Right_RIGHT_CREATE}}}
	err = c.appendAccess(ctx, admin.Conn().(*transport.Conn),
		&v1.AccessChange{Change: &v1.AccessChange_User{User: user}},
		&v1.AccessChange{Change: &v1.AccessChange_Grant{Grant: grant}})
	if err != nil {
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

// appendAccess seals changes as the admin. It takes the head on the word of the test's own node.
func (c *Cluster) appendAccess(ctx context.Context, conn *transport.Conn, changes ...*v1.AccessChange) error {
	admin, err := credentials.FromBundle(c.bundle(c.dev.Identity))
	if err != nil {
		return err
	}
	log := v1.NewAccessServiceClient(conn)
	c.appending.Lock()
	defer c.appending.Unlock()
	page, err := log.ReadAccess(ctx, &v1.ReadAccessRequest{FromHeight: math.MaxInt64})
	if err != nil {
		return err
	}
	head := access.Head{Height: page.Height, Hash: signed.HashOf(page.Hash)}
	record := access.Seal(conn.Cluster(), head, admin.Identity, uint64(time.Now().UnixMilli()), changes...)
	_, err = log.AppendAccess(ctx, &v1.AppendAccessRequest{
		RequestId:  signed.Random(16),
		FromHeight: head.Height + 1,
		Records:    []*v1.AccessRecord{record},
	})
	return err
}
