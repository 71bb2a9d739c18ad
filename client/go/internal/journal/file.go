package journal

// This file reads and writes one file of the journal, as client/src/journal/file.rs does.
//
// The file is a header and a series of frames. Each frame is an encoded Journal that changes the content, behind its
// length and checksum. Writers append under a lock, and replace the file once most of it is outdated. Readers take no
// lock: they stop before an incomplete frame, and the next writer cuts that off.

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"google.golang.org/protobuf/proto"

	"unibus/internal/pinfile"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	// The header is the magic and the file's generation, which each replacement of the file increases.
	magic       = "unibusj1"
	headerBytes = 16
	// A frame begins with its length in 4 bytes, and the first 8 bytes of the SHA-256 of the rest.
	prefixBytes = 12
	// A writer checks whether the file is mostly outdated each time that it has grown by this much.
	compactionStepBytes = 256 << 10
)

// content is the state to which the frames of a file lead.
type content interface {
	reset()
	apply(frame *v1.Journal)
	// frames returns the frames that give this content, without what has expired.
	frames() []*v1.Journal
	// trim drops what exceeds a limit on the number of items of each kind.
	trim(limit int)
}

// file keeps a content in step with one file.
type file struct {
	name    string
	content content
	// folders has the folder to write, and then those from which it begins as a copy. It is empty without a key store.
	folders []string

	// header is that of the file that was read, and end is the end of its last intact frame. end is 0 without a file.
	header [headerBytes]byte
	end    int64

	isSeeded     bool
	isUnwritable bool
}

// read updates the content with what other programs have added.
func (f *file) read() error {
	if len(f.folders) == 0 {
		return nil
	}
	if err := f.readOn(f.folders[0]); err != nil || f.end > 0 || f.isSeeded {
		return err
	}

	for _, original := range f.folders[1:] {
		if err := f.readOn(original); err != nil {
			return err
		}
		if f.end > 0 {
			break
		}
	}
	f.end = 0
	f.isSeeded = true
	return nil
}

// change applies and saves the frames that decide returns for the current content. A folder that can never be written
// is no error: the change then stays in memory.
func (f *file) change(decide func() []*v1.Journal) error {
	if err := f.read(); err != nil {
		return err
	}
	frames := decide()
	if len(frames) == 0 {
		return nil
	}

	if len(f.folders) > 0 && !f.isUnwritable {
		if err := f.write(f.folders[0], decide); !isLasting(err) {
			return err
		}
		f.isUnwritable = true
	}
	for _, frame := range frames {
		f.content.apply(frame)
	}
	f.content.trim(itemsInMemoryMax)
	return nil
}

func (f *file) write(folder string, decide func() []*v1.Journal) error {
	lock, err := pinfile.Lock(folder)
	if err != nil {
		return err
	}
	defer lock.Close()

	// Another program may have written before this one got the lock.
	if err := f.readOn(folder); err != nil {
		return err
	}
	added := encodeFrames(decide())
	start := f.end
	if start == 0 {
		return f.replace(folder, append(encodeFrames(f.content.frames()), added...))
	}

	if err := writeFrom(filepath.Join(folder, f.name), start, added); err != nil {
		return err
	}
	if err := f.readOn(folder); err != nil {
		return err
	}
	f.content.trim(itemsMax)

	if f.end/compactionStepBytes > start/compactionStepBytes {
		if current := encodeFrames(f.content.frames()); f.end > 2*int64(len(current)) {
			return f.replace(folder, current)
		}
	}
	return nil
}

// writeFrom durably replaces all of a file from an offset on.
func writeFrom(path string, offset int64, data []byte) error {
	opened, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	if err = opened.Truncate(offset); err == nil {
		_, err = opened.WriteAt(data, offset)
	}
	return errors.Join(err, opened.Sync(), opened.Close())
}

// replace replaces the file with one of these encoded frames, and reads it. The caller holds the lock.
func (f *file) replace(folder string, frames []byte) error {
	// The time keeps a file that somebody has deleted apart from its successor.
	generation := max(nowMs(), binary.BigEndian.Uint64(f.header[len(magic):])+1)
	header := binary.BigEndian.AppendUint64([]byte(magic), generation)
	if err := pinfile.ReplaceFile(folder, f.name, append(header, frames...)); err != nil {
		return err
	}
	return errors.Join(pinfile.SyncDir(folder), f.readOn(folder))
}

// readOn applies the frames that were added since the last call. A missing file, or one without a header, leaves the
// content as it is.
func (f *file) readOn(folder string) error {
	var header [headerBytes]byte
	opened, err := os.Open(filepath.Join(folder, f.name))
	if err == nil {
		defer opened.Close()
		_, err = opened.ReadAt(header[:], 0)
	}
	if err != nil && err != io.EOF && !isLasting(err) {
		return err
	}
	if err != nil || !bytes.HasPrefix(header[:], []byte(magic)) {
		f.end = 0
		return nil
	}

	info, err := opened.Stat()
	if err != nil {
		return err
	}
	isKnown := f.end > 0 && header == f.header && f.end <= info.Size()
	start := int64(headerBytes)
	if isKnown {
		start = f.end
	}
	added, err := io.ReadAll(io.NewSectionReader(opened, start, math.MaxInt64-start))
	if err != nil {
		return err
	}

	if !isKnown {
		f.content.reset()
	}
	frames, used := decodeFrames(added)
	for _, frame := range frames {
		f.content.apply(frame)
	}
	f.header = header
	f.end = start + int64(used)
	return nil
}

func encodeFrames(frames []*v1.Journal) (encoded []byte) {
	for _, frame := range frames {
		payload := signed.Encode(frame)
		sum := sha256.Sum256(payload)
		encoded = binary.BigEndian.AppendUint32(encoded, uint32(len(payload)))
		encoded = append(encoded, slices.Concat(sum[:prefixBytes-4], payload)...)
	}
	return encoded
}

// decodeFrames returns the intact frames, and the end of the last one. A damaged frame costs only its own content,
// unless the damage is in its length.
func decodeFrames(encoded []byte) (frames []*v1.Journal, used int) {
	for rest := encoded; len(rest) >= prefixBytes; {
		length := binary.BigEndian.Uint32(rest)
		if uint64(length) > uint64(len(rest)-prefixBytes) {
			break
		}
		checksum := rest[4:prefixBytes]
		payload := rest[prefixBytes:][:length]
		rest = rest[prefixBytes+len(payload):]

		if sum := sha256.Sum256(payload); bytes.HasPrefix(sum[:], checksum) {
			if frame := (&v1.Journal{}); proto.Unmarshal(payload, frame) == nil {
				frames = append(frames, frame)
			}
			used = len(encoded) - len(rest)
		}
	}
	return frames, used
}

// isLasting reports whether an error says that the folder is not there for this program, unlike a full or broken disk.
func isLasting(err error) bool {
	return pinfile.IsAbsent(err) || errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS)
}
