package pinfile

// This file reads and writes the pages in which the records lie.

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
)

const (
	magic = "unibus.pins.v1\n"
	// The byte after the magic says whether a page holds records, or has been split into sixteen others.
	leafPage  = 0
	splitPage = 1
	// A larger page is split, so that a change rewrites about this much, however many records there are.
	pageBytesMax = 32 << 10

	hexDigits = "0123456789abcdef"
	draftName = "draft"
)

// trees has the root page for each kind of record. The kind is the part of a name before the slash. It includes the kinds
// that this SDK does not use, because splitting a page moves them too.
var trees = map[string]string{
	"roster": "rooms", "accepted": "rooms",
	"room": "subjects", "signed": "subjects", "former": "subjects",
	"user": "users", "compared": "users", "unproven": "users", "replaced": "users", "invited": "users",
	"values": "values",
	"root":   "device", "access": "device", "ended-keys": "device", "imported": "device",
}

// ErrDamaged is the cause if a page or a record cannot be decoded.
var ErrDamaged = errors.New("is damaged, or has a newer format")

// page holds sealed records by their names. It is nil for a page that has been split.
type page map[string][]byte

// pathOf returns the name of the deepest page that could hold a record. Each page on the way to it is named by a prefix
// of that name, and the shortest has rootLength. All records of one room, subject or user have the same path.
func pathOf(name string) (path string, rootLength int) {
	kind, owner, _ := strings.Cut(name, "/")
	root := trees[kind] + "-"
	return fmt.Sprintf("%s%x", root, sha256.Sum256([]byte(owner))), len(root)
}

// readPage returns a page. Only a root may be missing, which means that it has no records.
func readPage(dir, name string, isRoot bool) (page, error) {
	content, err := os.ReadFile(filepath.Join(dir, name))
	if isRoot && IsAbsent(err) {
		return page{}, nil
	} else if err != nil && !IsAbsent(err) {
		return nil, err
	}
	found, isIntact := decodePage(content)
	if !isIntact {
		return nil, fmt.Errorf("page %s %w", name, ErrDamaged)
	}
	return found, nil
}

func decodePage(content []byte) (_ page, isIntact bool) {
	end := len(content) - sha256.Size
	if end <= len(magic) || !bytes.HasPrefix(content, []byte(magic)) ||
		sha256.Sum256(content[:end]) != [sha256.Size]byte(content[end:]) {
		return nil, false
	}
	if kind := content[len(magic)]; kind != leafPage {
		return nil, kind == splitPage
	}

	var fields [][]byte
	for rest := content[len(magic)+1 : end]; len(rest) > 0; {
		if len(rest) < 4 || uint64(binary.BigEndian.Uint32(rest)) > uint64(len(rest)-4) {
			return nil, false
		}
		next := 4 + int(binary.BigEndian.Uint32(rest))
		fields = append(fields, rest[4:next])
		rest = rest[next:]
	}
	found := page{}
	for i := 1; i < len(fields); i += 2 {
		found[string(fields[i-1])] = fields[i]
	}
	return found, len(fields)%2 == 0
}

func (p page) encode() []byte {
	content := append([]byte(magic), leafPage)
	if p == nil {
		content[len(magic)] = splitPage
	}
	for _, name := range slices.Sorted(maps.Keys(p)) {
		for _, field := range [][]byte{[]byte(name), p[name]} {
			content = append(binary.BigEndian.AppendUint32(content, uint32(len(field))), field...)
		}
	}
	sum := sha256.Sum256(content)
	return append(content, sum[:]...)
}

// hasSeveralOwners reports whether splitting can make the page smaller.
func (p page) hasSeveralOwners() bool {
	owners := map[string]bool{}
	for name := range p {
		_, owner, _ := strings.Cut(name, "/")
		owners[owner] = true
	}
	return len(owners) > 1
}

// writePage replaces a page, and splits it if it is too large. Its sixteen parts are durable before it points to them,
// so a crash leaves either the old records or the new ones.
func writePage(dir, name string, p page) error {
	content := p.encode()
	if len(content) <= pageBytesMax || !p.hasSeveralOwners() {
		return ReplaceFile(dir, name, content)
	}

	parts := map[string]page{}
	for _, digit := range hexDigits {
		parts[name+string(digit)] = page{}
	}
	for record, sealed := range p {
		path, _ := pathOf(record)
		parts[path[:len(name)+1]][record] = sealed
	}
	for partName, part := range parts {
		if err := writePage(dir, partName, part); err != nil {
			return err
		}
	}
	if err := SyncDir(dir); err != nil {
		return err
	}
	return ReplaceFile(dir, name, page(nil).encode())
}

// ReplaceFile replaces a file in one step. It needs the exclusive lock, because all writers use one draft.
func ReplaceFile(dir, name string, content []byte) error {
	draft := filepath.Join(dir, draftName)
	// A writer that was killed may have left its draft.
	os.Remove(draft)
	file, err := os.OpenFile(draft, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	if info, err := os.Stat(dir); err == nil && os.Geteuid() == 0 {
		// The directory's owner must still be able to read a page that root has written.
		owner := info.Sys().(*syscall.Stat_t)
		file.Chown(int(owner.Uid), int(owner.Gid))
	}
	_, err = file.Write(content)
	if err = errors.Join(err, file.Sync(), file.Close()); err != nil {
		return err
	}
	return os.Rename(draft, filepath.Join(dir, name))
}

// SyncDir makes the names in a folder durable.
func SyncDir(dir string) error {
	file, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(file.Sync(), file.Close())
}
