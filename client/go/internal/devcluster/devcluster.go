// Package devcluster runs `unibus-node dev` for tests. It does not import the package unibus, so that the tests of that
// package can use it as well as unibustest.
package devcluster

import (
	"cmp"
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
)

const (
	// `dev` ends with its input. Go has no hook for the end of all tests, so a shell then removes the directory.
	script = `"$@"; rm -rf -- "$0"`
	// An error quotes this much of the log.
	logBytesMax = 4 << 10
)

// Cluster is a running cluster, of one node unless its options say otherwise.
type Cluster struct {
	// Identity is the content of the admin's identity file, and Authority the certificate that clients trust.
	Identity, Authority string
	// Root is the fingerprint of the root of trust.
	Root string
	// Address is the first node's address for clients.
	Address string
	// Dir is the temporary directory.
	Dir string

	shell *exec.Cmd
	log   *os.File

	mu       sync.Mutex
	commands io.WriteCloser
	answers  *json.Decoder
}

// answer is a line of `unibus-node dev`.
type answer struct {
	Identity, CA, Error string
	Nodes               []struct{ Client string }
}

// Start runs `program dev` with further options, and waits until the node is ready. The cluster's files and its admin's
// profile go to the directory home, or to a temporary one if home is empty.
func Start(program, home string, options ...string) (*Cluster, error) {
	dir, err := os.MkdirTemp("", "unibus-")
	if err != nil {
		return nil, err
	}

	c := &Cluster{Dir: dir}
	if err := c.spawn(program, cmp.Or(home, dir), options); err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	if err := c.awaitReady(); err != nil {
		c.Close()
		return nil, fmt.Errorf("start %s: %w", program, err)
	}
	return c, nil
}

func (c *Cluster) spawn(program, home string, options []string) (err error) {
	c.shell = exec.Command("/bin/sh", "-c", script, c.Dir, program, "dev", "--json", "--control",
		"--dir", filepath.Join(home, "dev"))
	if !slices.Contains(options, "--nodes") {
		c.shell.Args = append(c.shell.Args, "--nodes", "1")
	}
	c.shell.Args = append(c.shell.Args, options...)
	c.shell.Env = slices.DeleteFunc(os.Environ(), func(entry string) bool { return strings.HasPrefix(entry, "UNIBUS_") })
	c.shell.Env = append(c.shell.Env,
		"XDG_CONFIG_HOME="+filepath.Join(home, ".config"), "XDG_DATA_HOME="+filepath.Join(home, ".local/share"))
	// Ctrl-C must not end the shell before it has cleaned up.
	c.shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}

	if c.log, err = os.Create(filepath.Join(c.Dir, "log")); err != nil {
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
	root, rootErr := os.ReadFile(strings.TrimSuffix(ready.Identity, ".identity") + ".root")
	c.Identity = string(identity)
	c.Authority = string(authority)
	c.Root = strings.TrimSpace(string(root))
	c.Address = ready.Nodes[0].Client
	return errors.Join(identityErr, authorityErr, rootErr)
}

// Control runs a command such as "stop n1", and returns when it is done.
func (c *Cluster) Control(command string) error {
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

// Close stops the node, and removes the temporary directory.
func (c *Cluster) Close() {
	c.commands.Close()
	c.shell.Wait()
	c.log.Close()
}
