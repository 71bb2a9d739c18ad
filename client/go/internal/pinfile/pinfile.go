// Package pinfile reads and writes the folder of a device's pins, which all SDKs share. It follows
// docs/internals/pins.md.
package pinfile

import (
	"crypto/cipher"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"golang.org/x/crypto/chacha20poly1305"

	"unibus/internal/fault"
)

const (
	// LockTimeout limits the wait for another process, after which the error is EWOULDBLOCK. A process holds the lock
	// for one transaction, so a longer wait means that the holder was stopped.
	LockTimeout = 10 * time.Second
	lockName    = "lock"
	nonceBytes  = chacha20poly1305.NonceSizeX
)

// Store holds named records. Several processes can share its folder. Without a folder, or if it is read-only, changes
// stay in memory. It is safe for concurrent use.
type Store struct {
	dir    string
	cipher cipher.AEAD

	mu sync.Mutex
	// unwritable is the reason why the folder cannot be changed, or nil.
	unwritable error
	// memory has the JSON of each changed record, and nil for a removed one.
	memory map[string][]byte
}

// New returns the store in a folder, which the first change creates. The seed is that of the device's signing key.
func New(dir string, seed []byte) *Store {
	key := hmac.New(sha256.New, seed)
	key.Write([]byte("unibus/store/v1"))
	// The only error is a key of another length.
	aead, _ := chacha20poly1305.NewX(key.Sum(nil))
	return &Store{dir: dir, cipher: aead, memory: map[string][]byte{}}
}

// NewReadOnly returns a store that never changes its folder, for the reason why.
func NewReadOnly(dir string, seed []byte, why error) *Store {
	s := New(dir, seed)
	s.unwritable = why
	return s
}

// Unwritable returns the reason why the changes of a store with a folder stay in memory, or nil.
func (s *Store) Unwritable() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.unwritable
}

// Dir returns the folder, which is empty for a store in memory.
func (s *Store) Dir() string { return s.dir }

// IsAbsent reports whether an error proves that a file does not exist.
func IsAbsent(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR)
}

// Read reads records, all from one state of the store.
func (s *Store) Read(read func(*Records)) error { return s.transact(false, read) }

// Change reads and changes records while no other program can, and commits the changes.
func (s *Store) Change(change func(*Records)) error { return s.transact(true, change) }

func (s *Store) transact(isChange bool, use func(*Records)) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	lock, err := s.lock(isChange)
	if err != nil {
		return err
	}
	if lock != nil {
		defer lock.Close()
	}

	records := &Records{store: s, pages: map[string]page{}, changes: map[string][]byte{}}
	use(records)
	records.Commit()
	return records.err
}

// lock returns the locked file, or nil if no program has written to the folder.
func (s *Store) lock(isChange bool) (*os.File, error) {
	if s.dir == "" {
		return nil, nil
	}
	if isChange && s.unwritable == nil {
		file, err := createLock(s.dir)
		if err == nil {
			return waitForLock(file, syscall.LOCK_EX)
		}
		fault.Warn("NOT_SAVED", "pins stay in memory, because their directory is not writable", "error", err)
		s.unwritable = err
	}

	file, err := os.Open(filepath.Join(s.dir, lockName))
	if IsAbsent(err) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	return waitForLock(file, syscall.LOCK_SH)
}

// Lock creates a folder, and takes its exclusive lock, which lasts until the file is closed.
func Lock(dir string) (*os.File, error) {
	file, err := createLock(dir)
	if err != nil {
		return nil, err
	}
	return waitForLock(file, syscall.LOCK_EX)
}

func createLock(dir string) (*os.File, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	return os.OpenFile(filepath.Join(dir, lockName), os.O_CREATE|os.O_RDWR, 0o600)
}

// waitForLock takes a lock that lasts until the file is closed. It closes the file if it fails.
func waitForLock(file *os.File, mode int) (*os.File, error) {
	for begun := time.Now(); ; time.Sleep(5 * time.Millisecond) {
		err := syscall.Flock(int(file.Fd()), mode|syscall.LOCK_NB)
		if err == nil {
			return file, nil
		}
		if err != syscall.EWOULDBLOCK || time.Since(begun) > LockTimeout {
			file.Close()
			return nil, err
		}
	}
}

// CopyTo creates another folder with the same records. It fails if that folder has files.
func (s *Store) CopyTo(dir string) error {
	if err := os.MkdirAll(filepath.Dir(dir), 0o700); err != nil {
		return err
	}
	draft, err := os.MkdirTemp(filepath.Dir(dir), ".new-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(draft)

	if err := s.Read(func(r *Records) { r.err = linkPages(s.dir, draft) }); err != nil {
		return err
	}
	lock, err := createLock(draft)
	if err != nil {
		return err
	}
	if err := errors.Join(lock.Close(), SyncDir(draft)); err != nil {
		return err
	}
	return os.Rename(draft, dir)
}

// linkPages lets two folders share the files of their pages, which are replaced and never changed.
func linkPages(from, to string) error {
	entries, err := os.ReadDir(from)
	for _, entry := range entries {
		if name := entry.Name(); err == nil && name != lockName && name != draftName {
			err = os.Link(filepath.Join(from, name), filepath.Join(to, name))
		}
	}
	return err
}

// Records is a transaction. After its first error it reads and commits nothing, and the transaction fails.
type Records struct {
	store *Store
	// pages holds the pages that the transaction has read.
	pages   map[string]page
	changes map[string][]byte
	err     error
}

// Get decodes a record, and reports whether it exists. A missing record leaves the value as it is.
func (r *Records) Get(name string, value any) bool {
	text, isKnown := r.changes[name]
	if !isKnown {
		text, isKnown = r.store.memory[name]
	}
	if !isKnown && r.store.dir != "" {
		text = r.unseal(name, r.pages[r.find(name)][name])
	}
	if r.err == nil && text != nil && json.Unmarshal(text, value) != nil {
		r.err = fmt.Errorf("record %s %w", name, ErrDamaged)
	}
	return r.err == nil && text != nil
}

// find reads the pages on the way to a record, and returns the name of the last one.
func (r *Records) find(record string) string {
	path, rootLength := pathOf(record)
	for length := rootLength; r.err == nil && length <= len(path); length++ {
		name := path[:length]
		if _, isRead := r.pages[name]; !isRead {
			r.pages[name], r.err = readPage(r.store.dir, name, length == rootLength)
		}
		if r.pages[name] != nil {
			return name
		}
	}
	if r.err == nil {
		r.err = fmt.Errorf("page %s %w", path, ErrDamaged)
	}
	return ""
}

func (r *Records) unseal(name string, sealed []byte) []byte {
	if sealed == nil {
		return nil
	}
	if len(sealed) >= nonceBytes {
		if text, err := r.store.cipher.Open(nil, sealed[:nonceBytes], sealed[nonceBytes:], []byte(name)); err == nil {
			return text
		}
	}
	r.err = fmt.Errorf("record %s %w", name, ErrDamaged)
	return nil
}

// Put changes a record.
func (r *Records) Put(name string, value any) {
	if r.err == nil {
		r.changes[name], r.err = json.Marshal(value)
	}
}

// Remove removes a record.
func (r *Records) Remove(name string) { r.changes[name] = nil }

// Commit makes the changes so far durable. After a crash, each room, subject and user has all of its changes or none.
func (r *Records) Commit() {
	defer clear(r.changes)
	if r.err != nil || len(r.changes) == 0 {
		return
	}
	if r.store.dir == "" || r.store.unwritable != nil {
		maps.Copy(r.store.memory, r.changes)
		return
	}

	changed := map[string]page{}
	for name, text := range r.changes {
		pageName := r.find(name)
		if r.err != nil {
			return
		}
		p := r.pages[pageName]
		changed[pageName] = p
		if text == nil {
			delete(p, name)
			continue
		}
		nonce := make([]byte, nonceBytes)
		rand.Read(nonce)
		p[name] = r.store.cipher.Seal(nonce, nonce, text, []byte(name))
	}

	for name, p := range changed {
		if r.err = writePage(r.store.dir, name, p); r.err != nil {
			return
		}
		// The page may have been split.
		delete(r.pages, name)
	}
	r.err = SyncDir(r.store.dir)
}
