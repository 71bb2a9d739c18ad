package unibus

import (
	"bytes"
	"context"

	"unibus/internal/fault"
)

// By default, a job gets the content of a file up to this size, which is also that of the gate's largest webhook.
const contentBytesDefault = 25 << 20

// Body returns the content, or the reason why the message does not have it. That is an error with a Refusal if this
// device cannot read the message. A job that is a file has the file's content, as [ContentMax] describes. For any other
// file, the error is [ErrInvalid]: use [Message.Content] or [Room.CopyFile].
func (m *Message) Body() ([]byte, error) {
	switch {
	case m.unreadable != nil:
		return nil, m.unreadable
	case m.blob != nil && !m.isLoaded:
		err := fault.New(fault.Invalid, "read the body: %v is a file of %d bytes that was not loaded", m, m.blob.Size)
		return nil, fault.Advise(err, "download it with Message.Content, or stream it with Room.CopyFile")
	}
	return m.body, m.loadErr
}

// Content returns the body, or downloads the file that the message names. The error is [ErrInvalid] if that file
// exceeds bytesMax.
func (m *Message) Content(ctx context.Context, bytesMax int64) ([]byte, error) {
	switch {
	case m.blob.GetSize() > uint64(max(bytesMax, 0)):
		return nil, m.tooLarge(bytesMax, "the limit")
	case m.blob == nil || m.isLoaded && m.loadErr == nil:
		return m.Body()
	}

	room, err := m.Room(ctx)
	if err != nil {
		return nil, err
	}
	// The size is only the sender's claim, so it reserves no more memory than a webhook may need.
	content := bytes.NewBuffer(make([]byte, 0, min(m.blob.Size, contentBytesDefault)))
	if err := room.getParts(ctx, m.blob, content); err != nil {
		return nil, err
	}
	return content.Bytes(), nil
}

func (m *Message) tooLarge(bytesMax int64, setting string) error {
	err := fault.New(fault.Invalid, "%v is a file of %d bytes, expected at most %d", m, m.blob.Size, bytesMax)
	return fault.Advise(err, "raise "+setting+", or stream the file with Room.CopyFile")
}

// load makes the content of a job's file its body, or else records why that has failed. A limit of 0 loads nothing.
func (m *Message) load(ctx context.Context, bytesMax int64) {
	switch {
	case m.blob == nil || bytesMax == 0:
		return
	case m.blob.Size > uint64(bytesMax):
		m.loadErr = m.tooLarge(bytesMax, "ContentMax")
	default:
		m.body, m.loadErr = m.Content(ctx, bytesMax)
	}
	m.isLoaded = true
}
