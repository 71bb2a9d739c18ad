package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"unibus/internal/fault"
)

// A process holds the lock for one write, so a longer wait means that the holder was stopped.
const lockTimeout = 10 * time.Second

// The files of a directory that are no records.
const (
	lockName    = "lock"
	draftPrefix = ".new-"
)

// pins remembers what a device has seen, with one small JSON file for each record. Several processes can share the
// directory. Without a directory, or if it is read-only, changes stay in memory.
type pins struct {
	dir        string
	isReadOnly bool

	mu     sync.Mutex
	memory map[string][]byte
}

func (p *pins) failure(err error) error {
	e := fault.Because(fault.New(fault.Invalid, "pins in %s: %v", p.dir, err), err)
	return fault.Advise(e, "repair the directory, or name another one in UNIBUS_KEY_STORE")
}

func (p *pins) read(name string) ([]byte, error) {
	if stored, ok := p.memory[name]; ok || p.dir == "" {
		return stored, nil
	}
	stored, err := os.ReadFile(filepath.Join(p.dir, name))
	if isAbsent(err) {
		return nil, nil
	}
	return stored, err
}

func isAbsent(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR)
}

// load decodes a record, and returns its bytes for swap. A missing record leaves the value as it is.
func (p *pins) load(name string, record any) ([]byte, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	stored, err := p.read(name)
	if err == nil && stored != nil {
		err = json.Unmarshal(stored, record)
	}
	if err != nil {
		return nil, p.failure(err)
	}
	return stored, nil
}

// swap saves a record, and reports false instead if it has changed since it was loaded as before.
func (p *pins) swap(name string, before []byte, record any) (bool, error) {
	after, err := json.Marshal(record)
	if err != nil || bytes.Equal(before, after) {
		return true, err
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	lock, err := p.lock()
	if err != nil {
		return false, p.failure(err)
	}
	if lock != nil {
		defer lock.Close()
	}
	current, err := p.read(name)
	switch {
	case err != nil:
	case !bytes.Equal(current, before):
		return false, nil
	case lock == nil:
		p.memory[name] = after
	default:
		err = replaceFile(filepath.Join(p.dir, name), after)
	}
	if err != nil {
		return false, p.failure(err)
	}
	return true, nil
}

// lock returns the locked file, or nil if changes stay in memory.
func (p *pins) lock() (*os.File, error) {
	if p.dir == "" || p.isReadOnly || len(p.memory) > 0 {
		return nil, nil
	}
	var file *os.File
	err := os.MkdirAll(p.dir, 0o700)
	if err == nil {
		file, err = os.OpenFile(filepath.Join(p.dir, lockName), os.O_CREATE|os.O_RDWR, 0o600)
	}
	if err != nil {
		fault.Warn("NOT_SAVED", "pins stay in memory, because their directory is not writable", "error", err)
		return nil, nil
	}

	if err := lockFile(file, syscall.LOCK_EX); err != nil {
		file.Close()
		return nil, err
	}
	return file, nil
}

// lockFile waits for a lock, which lasts until the file is closed. The error after lockTimeout is EWOULDBLOCK.
func lockFile(file *os.File, mode int) error {
	for begun := time.Now(); ; time.Sleep(5 * time.Millisecond) {
		err := syscall.Flock(int(file.Fd()), mode|syscall.LOCK_NB)
		if err != syscall.EWOULDBLOCK || time.Since(begun) > lockTimeout {
			return err
		}
	}
}

func replaceFile(path string, content []byte) error {
	file, err := os.CreateTemp(filepath.Dir(path), draftPrefix)
	if err != nil {
		return err
	}
	defer os.Remove(file.Name())
	_, err = file.Write(content)
	if err = errors.Join(err, file.Sync(), file.Close()); err != nil {
		return err
	}
	return os.Rename(file.Name(), path)
}
