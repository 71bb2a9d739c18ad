package unibus

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"
	"unicode/utf8"

	"golang.org/x/crypto/chacha20poly1305"

	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	partBytes        = 256 << 10
	noncePrefixBytes = 19
	// An upload has up to 8 MiB on their way, and a download asks for 2 MiB at a time.
	partsInFlight = 32
	partsPerFetch = 8
	laggingPause  = 20 * time.Millisecond
)

// File is a file in a room.
type File struct {
	// Name is the sender's choice. It may contain "/" or "..", so check it before using it as a path.
	Name string
	Size int64
	// Sequence identifies the file in its room.
	Sequence uint64
	// Duplicate is true if [Room.PutFile] has found its [ID] in the room. Sequence is then that of the earlier message,
	// whereas Name and Size describe the given content.
	Duplicate bool
}

func partNonce(blob *v1.Blob, number uint32, isLast bool) []byte {
	nonce := binary.BigEndian.AppendUint32(slices.Clip(blob.NoncePrefix), number)
	if isLast {
		return append(nonce, 1)
	}
	return append(nonce, 0)
}

func localError(step string, err error) error {
	e := fault.Because(fault.New(fault.Invalid, "%s: %v", step, err), err)
	return fault.Advise(e, "check the path, its permissions and the free space")
}

// counter counts the bytes that pass through a reader or a writer.
type counter int64

func (c *counter) Write(p []byte) (int, error) {
	*c += counter(len(p))
	return len(p), nil
}

// unrepeatable returns a copy of err that forbids repeating the call with the same arguments.
func unrepeatable(err error, ending, remedy string) error {
	e := *fault.Of(err)
	e.Message += ending
	return fault.Advise(fault.ForbidRetry(&e), remedy)
}

// rewind moves a reader back by a number of bytes, and reports whether it could.
func rewind(content io.Reader, count counter) bool {
	seeker, isSeeker := content.(io.Seeker)
	if !isSeeker {
		return false
	}
	_, err := seeker.Seek(-int64(count), io.SeekCurrent)
	return err == nil
}

// PutFile stores content of any size without holding it in memory. Readers find the file only once it is complete.
// The options apply to the message that names the file. The error is [ErrOutOfOrder] if the cluster is restored
// meanwhile. An upload that fails pushes out no older message, and its parts are deleted.
//
// After an error, content that is an [io.Seeker] is back where it was. If the call has taken bytes from any other
// reader, the error says so and has [RetryNever], because the rest would be stored as a truncated file.
func (r *Room) PutFile(ctx context.Context, name string, content io.Reader, options ...PublishOption) (File, error) {
	size, err := remainingBytes(content)
	if err != nil {
		return File{}, localError("find the size of the content", err)
	}
	ctx, end := r.startSend(ctx, publishOptionsOf(options))
	var taken counter
	file, err := r.putFile(ctx, name, io.TeeReader(content, &taken), size, options)
	end(file.Sequence, err)
	if err != nil && taken > 0 && !rewind(content, taken) {
		remedy := fault.Of(err).Remedy + "; for another call, open the source again"
		return File{}, unrepeatable(err, fault.PhraseSourceConsumed, remedy)
	}
	return file, err
}

// putFile stores content of a size in bytes, which is 0 if it is unknown.
func (r *Room) putFile(
	ctx context.Context, name string, content io.Reader, size uint64, options []PublishOption,
) (File, error) {
	o := publishOptionsOf(options, WithHeader(typeHeader, fileType))
	r.trace(ctx, &o)
	if err := r.check(nil, o); err != nil {
		return File{}, err
	}
	if o.due != nil {
		err := fault.New(fault.Invalid, "put %.80q: a file cannot be delayed", name)
		return File{}, fault.Advise(err, "store the file now, and delay a message that has its sequence")
	}
	if !r.info.Policy.Persist || !utf8.ValidString(name) {
		const problem = "put %.80q: expected a name in UTF-8 and a room that stores messages"
		return File{}, fault.New(fault.Invalid, problem, name)
	}
	blob := &v1.Blob{
		Name:        name,
		Key:         signed.Random(chacha20poly1305.KeySize),
		NoncePrefix: signed.Random(noncePrefixBytes),
	}
	history, err := r.bus.history(ctx)
	if err != nil {
		return File{}, err
	}
	sum := sha256.New()
	if o.id != nil {
		found, err := r.findIDs(ctx, []*judgement{{id: o.id}})
		if err != nil {
			return File{}, fault.Harmless(err)
		} else if len(found) > 0 && len(found[0].Runs) > 0 {
			return r.repeatFile(ctx, name, content, found[0].Runs[0].FirstSequence, o)
		}
		content = io.TeeReader(content, sum)
	}

	parts, err := r.beginUpload(ctx, blob, size)
	if err != nil {
		return File{}, err
	}
	defer parts.close(ctx)
	if err := parts.putParts(ctx, bufio.NewReader(content)); err != nil {
		return File{}, parts.explain(ctx, err, history)
	}
	if err := r.checkUnrestored(ctx, blob, history); err != nil {
		return File{}, err
	}

	o.upload = parts.position()
	if o.id != nil {
		o.fileHash = new(hashFile(name, o.headers, sum.Sum(nil)))
	}
	r.bus.counters.published.Add(1)
	ack, err := r.send(ctx, signed.Encode(blob), o)
	if err != nil {
		return File{}, parts.explain(ctx, err, history)
	}
	parts.hasMessage = true
	if ack.Duplicate {
		return File{Name: name, Size: int64(blob.Size), Sequence: ack.Sequence, Duplicate: true}, nil
	}

	// The message may have waited out a restore.
	if err := r.checkUnrestored(ctx, blob, history); err != nil {
		return File{}, fault.Uncertain(err)
	}
	return File{Name: name, Size: int64(blob.Size), Sequence: ack.Sequence}, nil
}

// repeatFile compares content with the file at a sequence, which was stored under the same id. It uploads nothing.
func (r *Room) repeatFile(
	ctx context.Context, name string, content io.Reader, sequence uint64, o publishOptions,
) (File, error) {
	sum := sha256.New()
	size, err := io.Copy(sum, content)
	if err != nil {
		return File{}, localError("read the content", err)
	}
	o.fileHash = new(hashFile(name, o.headers, sum.Sum(nil)))
	if err := r.compareSkipped(ctx, sequence, o); err != nil {
		return File{}, err
	}
	return File{Name: name, Size: size, Sequence: sequence, Duplicate: true}, nil
}

// checkUnrestored fails if the cluster's history is no longer the one in which an upload began.
func (r *Room) checkUnrestored(ctx context.Context, blob *v1.Blob, began uint64) error {
	if history, err := r.bus.history(ctx); err != nil || history == began {
		return err
	}
	const problem = "put %.80q: the cluster was restored during the upload, which loses the parts that its backup lacks"
	return fault.Advise(fault.New(fault.OutOfOrder, problem, blob.Name), "store the file again from its beginning")
}

func notKept(blob *v1.Blob) error {
	const problem = "put %.80q: the room's retention cannot keep all its parts and its message, so nobody can fetch it"
	err := fault.New(fault.QuotaExceeded, problem, blob.Name)
	return fault.Advise(err, "raise the room's limit with `unibusctl room update`")
}

// putParts encrypts and stores the content, and completes the blob.
func (u *upload) putParts(ctx context.Context, content *bufio.Reader) error {
	blob := u.blob
	cipher, err := chacha20poly1305.NewX(blob.Key)
	if err != nil {
		return err
	}
	sum := sha256.New()
	var buffer bytes.Buffer

	for number, isLast := uint32(0), false; !isLast; number++ {
		buffer.Reset()
		size, err := buffer.ReadFrom(io.LimitReader(content, partBytes))
		if err == nil {
			_, err = content.Peek(1)
		}
		if isLast = err == io.EOF; err != nil && !isLast {
			unread := fault.New(fault.Invalid, "put %.80q: read the content: %v", blob.Name, err)
			return fault.Advise(fault.Because(unread, err), "remove the cause of the reader's error")
		}
		sealed := cipher.Seal(nil, partNonce(blob, number, isLast), buffer.Bytes(), nil)
		sum.Write(sealed)
		blob.Size += uint64(size)
		if err := u.add(ctx, sealed, isLast); err != nil && u.id != 0 {
			// Without a message, tracked parts have no effect.
			return fault.Harmless(err)
		} else if err != nil {
			return err
		}
	}
	blob.Hash = sum.Sum(nil)
	return nil
}

func addPart(blob *v1.Blob, sequence uint64) {
	if len(blob.Parts) > 0 {
		if run := blob.Parts[len(blob.Parts)-1]; run.FirstSequence+uint64(run.Count) == sequence {
			run.Count++
			return
		}
	}
	blob.Parts = append(blob.Parts, &v1.PartRun{FirstSequence: sequence, Count: 1})
}

// GetFile downloads the file at a sequence. The path is created or replaced only once the file is verified.
func (r *Room) GetFile(ctx context.Context, sequence uint64, path string) (File, error) {
	partial := filepath.Join(filepath.Dir(path), ".unibus-"+rand.Text())
	target, err := os.OpenFile(partial, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return File{}, localError("get a file into "+path, err)
	}
	defer os.Remove(partial)
	defer target.Close()

	file, err := r.copyFile(ctx, sequence, target)
	if err != nil {
		return File{}, err
	}
	if err = errors.Join(target.Sync(), target.Close()); err == nil {
		err = os.Rename(partial, path)
	}
	if err != nil {
		return File{}, localError("get a file into "+path, err)
	}
	return file, nil
}

// CopyFile streams the file at a sequence to a writer. The file's hash is verified at the end, so discard all that was
// written after an error. Such an error has [RetryNever].
func (r *Room) CopyFile(ctx context.Context, sequence uint64, target io.Writer) (File, error) {
	var written counter
	file, err := r.copyFile(ctx, sequence, io.MultiWriter(&written, target))
	if err != nil && written > 0 {
		return File{}, unrepeatable(err, "; the target holds unverified bytes", "discard them, and pass an empty target")
	}
	return file, err
}

func (r *Room) copyFile(ctx context.Context, sequence uint64, target io.Writer) (File, error) {
	oneEntry := func(o *readOptions) { o.entriesMax = 1 }
	for m, err := range r.Messages(ctx, FromSequence(sequence), UntilEnd(), oneEntry, uncounted) {
		if err == nil && m.Sequence == sequence && m.unreadable != nil {
			err = m.unreadable
		}
		if err != nil {
			return File{}, err
		}
		if m.Sequence != sequence || m.File == nil {
			break
		}
		return *m.File, r.getParts(ctx, m.blob, target)
	}
	const problem = "get the file %s/%d: found no file, expected the sequence that storing the file returned"
	return File{}, fault.New(fault.Invalid, problem, r.Subject(), sequence)
}

func (r *Room) getParts(ctx context.Context, blob *v1.Blob, target io.Writer) error {
	altered := func(what string) error {
		return fault.New(fault.Corrupt, "get the file %.80q from %s: %s", blob.Name, r.Subject(), what)
	}
	var parts, size uint64
	for _, run := range blob.Parts {
		parts += uint64(run.Count)
	}
	cipher, err := chacha20poly1305.NewX(blob.Key)
	if err != nil || len(blob.NoncePrefix) != noncePrefixBytes || parts != (max(blob.Size, 1)-1)/partBytes+1 {
		return altered("its description is malformed")
	}

	sum := sha256.New()
	number := uint32(0)
	for _, run := range blob.Parts {
		for done := uint32(0); done < run.Count; {
			deliveries, err := r.bus.fetchRange(ctx, r.id, run.FirstSequence+uint64(done), min(run.Count-done, partsPerFetch))
			if err != nil {
				return err
			}
			if len(deliveries) == 0 {
				return altered("a part is missing")
			}
			for _, delivery := range deliveries {
				sealed := delivery.GetPart().GetBody()
				if delivery.GetPart() != nil && len(sealed) == 0 {
					const problem = "get the file %.80q from %s: the file was deleted from its room"
					deleted := fault.New(fault.OutOfRange, problem, blob.Name, r.Subject())
					return fault.Advise(deleted, "have its sender store it again")
				}
				sum.Write(sealed)
				part, err := cipher.Open(sealed[:0], partNonce(blob, number, uint64(number)+1 == parts), sealed, nil)
				if err != nil {
					return altered("a part was altered or replaced")
				}
				if _, err := target.Write(part); err != nil {
					unwritten := fault.New(fault.Invalid, "get the file %.80q: write the content: %v", blob.Name, err)
					return fault.Advise(fault.Because(unwritten, err), "remove the cause of the write error")
				}
				size += uint64(len(part))
				number++
				done++
			}
		}
	}
	// Every member has the file's key, so only the hash proves that the parts are the sender's.
	if size != blob.Size || !bytes.Equal(sum.Sum(nil), blob.Hash) {
		return altered("its content does not match its hash")
	}
	return nil
}

// fetchRange waits for a node that lags behind the one that has named the sequence.
func (b *Bus) fetchRange(ctx context.Context, room string, from uint64, count uint32) ([]*v1.Delivery, error) {
	request := &v1.FetchRangeRequest{Room: names.ByID(room), FromSequence: from, CountMax: count}
	for begun := time.Now(); ; sleep(ctx, laggingPause) {
		answer, err := v1.NewMessageServiceClient(b.conn).FetchRange(ctx, request)
		if err != nil || len(answer.Deliveries) > 0 || answer.Head >= from || time.Since(begun) > b.conn.Patience {
			return answer.GetDeliveries(), err
		}
	}
}
