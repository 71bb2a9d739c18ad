package unibus

// This file gives jobs that are files their content, and keeps those without it from being acknowledged unread.

import (
	"context"
	"strings"
	"sync/atomic"

	"unibus/internal/fault"
)

// By default, a job gets the content of a file up to this size, which is also that of the gate's largest webhook.
const contentBytesDefault = 25 << 20

// The reason of a job whose handler has taken a missing content for the body.
const unreadFileReason = "the job is a file that was not loaded, and the handler used its empty body"

// missingContent records what a program has done with a job whose file could not be loaded.
type missingContent struct {
	hasReadBody atomic.Bool
	hasAskedFor atomic.Bool
}

// contentLimit returns the size up to which the file of a job becomes its body, or 0 if it is not to be loaded.
func (o workOptions) contentLimit(m *Message) int64 {
	switch {
	case m.blob == nil:
		return 0
	case o.contentMax != nil:
		return max(*o.contentMax, 0)
	}
	return contentBytesDefault
}

// load makes the content of a file the body of its message, unless the options forbid that.
func (m *Message) load(ctx context.Context, o workOptions) {
	limit := o.contentLimit(m)
	if limit == 0 {
		return
	}
	// A program that has not asked for the content may call Body before it streams the file.
	// The content of a webhook is always expected.
	m.isOptional = o.contentMax == nil && !strings.HasPrefix(m.LastHeader(gateHeader), "hook/")
	if !m.isOptional || m.blob.Size <= uint64(limit) {
		m.body, m.loadErr = m.Content(ctx, limit)
		m.isLoaded = true
	}
	if !m.isLoaded || m.loadErr != nil {
		m.missing = &missingContent{}
	}
}

// watchDownloads lets a job without its content notice downloads of its file, until stop is called.
func (m *Message) watchDownloads() (stop func()) {
	if m.missing == nil {
		return func() {}
	}
	m.bus.unloaded.Store(m.missing, place{m.room, m.Sequence})
	return func() { m.bus.unloaded.Delete(m.missing) }
}

func (b *Bus) noteDownload(file place) {
	for missing, of := range b.unloaded.Range {
		if of == file {
			missing.(*missingContent).hasAskedFor.Store(true)
		}
	}
}

// checkContentUsed fails if the program has read the body of a job that lacks its content, and has not asked for
// the file.
func (m *Message) checkContentUsed() error {
	if m == nil || m.missing == nil || !m.missing.hasReadBody.Load() || m.missing.hasAskedFor.Load() {
		return nil
	}
	const problem = "acknowledge %v: it is a file of %d bytes that was not loaded, but only its empty Body was read"
	err := fault.Because(fault.New(fault.Invalid, problem, m, m.blob.Size), m.loadErr)
	return fault.Advise(err, "raise ContentMax, use Room.CopyFile, or check Message.File before Body")
}

// unreadFile is the failure of a handler for which [Message.checkContentUsed] has failed.
type unreadFile struct{ error }
