package unibustest

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"

	"unibus"
	"unibus/internal/credentials"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	// `dev` ends with its input. Go has no hook for the end of all tests, so a shell then removes the directory.
	script = `"$0" dev --json --control --nodes 1 --shards 1 --dir "$1/cluster"; rm -rf -- "$1"`
	// An error quotes this much of the log.
	logBytesMax = 4 << 10
)

// Cluster is a running cluster of one node.
type Cluster struct {
	shell *exec.Cmd
	log   *os.File
	// admin is the bundle of the cluster's admin.
	admin, authority, address string

	mu       sync.Mutex
	commands io.WriteCloser
	answers  *json.Decoder
}

// answer is a line of `unibus-node dev`.
type answer struct {
	Identity, CA, Error string
	Nodes               []struct{ Client string }
}

// NewCluster starts a cluster that ends with the test. Use it instead of [New] for a test that stops the node.
func NewCluster(t TB) *Cluster {
	t.Helper()
	c, err := start()
	check(t, err)
	t.Cleanup(c.close)
	return c
}

// StopNode begins an outage, and returns when the node has exited.
func (c *Cluster) StopNode(t TB) {
	t.Helper()
	check(t, c.control("stop n1"))
}

// StartNode ends an outage, and returns when the node is ready.
func (c *Cluster) StartNode(t TB) {
	t.Helper()
	check(t, c.control("start n1"))
}

func start() (*Cluster, error) {
	program, err := exec.LookPath(cmp.Or(os.Getenv("UNIBUS_TEST_NODE"), "unibus-node"))
	if err != nil {
		return nil, fmt.Errorf("%w; put unibus-node on the PATH, or set UNIBUS_TEST_NODE to its absolute path", err)
	}
	dir, err := os.MkdirTemp("", "unibus-")
	if err != nil {
		return nil, err
	}

	c := &Cluster{}
	if err := c.spawn(program, dir); err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	if err := c.awaitReady(); err != nil {
		c.close()
		return nil, fmt.Errorf("start %s: %w", program, err)
	}
	return c, nil
}

func (c *Cluster) spawn(program, dir string) (err error) {
	c.shell = exec.Command("/bin/sh", "-c", script, program, dir)
	c.shell.Env = slices.DeleteFunc(os.Environ(), func(entry string) bool { return strings.HasPrefix(entry, "UNIBUS_") })
	c.shell.Env = append(c.shell.Env, "XDG_CONFIG_HOME="+dir, "XDG_DATA_HOME="+dir)
	// Ctrl-C must not end the shell before it has cleaned up.
	c.shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}

	if c.log, err = os.Create(filepath.Join(dir, "log")); err != nil {
		return err
	}
	c.shell.Stderr = c.log
	if c.commands, err = c.shell.StdinPipe(); err != nil {
		return err
	}
	output, err := c.shell.StdoutPipe()
	if err != nil {
		return err
	}
	c.answers = json.NewDecoder(output)
	return c.shell.Start()
}

func (c *Cluster) awaitReady() error {
	ready, err := c.read()
	if err != nil {
		return err
	}
	identity, identityErr := os.ReadFile(ready.Identity)
	authority, authorityErr := os.ReadFile(ready.CA)
	c.authority = string(authority)
	c.address = ready.Nodes[0].Client
	c.admin = credentials.NewBundle(string(identity), c.authority, c.address)
	return errors.Join(identityErr, authorityErr)
}

func (c *Cluster) control(command string) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	// If this fails, `dev` has ended, and reading reports why.
	fmt.Fprintln(c.commands, command)
	_, err := c.read()
	return err
}

func (c *Cluster) read() (answer, error) {
	var line answer
	if c.answers.Decode(&line) == nil && len(line.Nodes) > 0 {
		return line, nil
	}
	log, _ := io.ReadAll(io.NewSectionReader(c.log, 0, logBytesMax))
	return line, fmt.Errorf("%s; its log:\n%s", cmp.Or(line.Error, "`unibus-node dev` has not answered"), log)
}

func (c *Cluster) close() {
	c.commands.Close()
	c.shell.Wait()
	c.log.Close()
}

// addUser creates an ordinary user, and returns the bundle.
func (c *Cluster) addUser(ctx context.Context, handle string) (string, error) {
	admin, err := unibus.Connect(ctx, unibus.Credentials(c.admin))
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
	bundle := credentials.NewBundle(identity, c.authority, c.address)
	bus, err := unibus.Connect(ctx, unibus.Credentials(bundle))
	if err != nil {
		return "", err
	}
	return bundle, bus.Close(ctx)
}
