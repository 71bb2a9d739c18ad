package unibus

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"google.golang.org/protobuf/proto"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/names"
	v1 "unibus/v1"
)

const (
	threadHeader  = "unibus-thread"
	replyToHeader = "unibus-reply-to"
	typeHeader    = "unibus-type"
	fileType      = "blob"
)

// Header is a name and a value beside a message's body.
type Header struct{ Name, Value string }

// Message is a received message. If [Message.Body] returns an error, only the nodes vouch for the other fields.
type Message struct {
	Subject string
	// Sequence is 0 in an ephemeral room.
	Sequence uint64
	Time     time.Time
	User     string
	Headers  []Header
	// File is set if the message names a file, which [Room.GetFile] downloads.
	File *File
	// Deliveries counts how often a worker was given the message, including this time.
	Deliveries int

	bus        *Bus
	room       string
	history    uint64
	device     string
	producer   []byte
	body       []byte
	blob       *v1.Blob
	unreadable *Error
}

// Body returns the content, or the reason why this device cannot read the message. The body of a file is empty.
func (m *Message) Body() ([]byte, error) {
	if m.unreadable != nil {
		return nil, m.unreadable
	}
	return m.body, nil
}

// Header returns the value of the first header with a name, or the empty string.
func (m *Message) Header(name string) string {
	for _, header := range m.Headers {
		if header.Name == name {
			return header.Value
		}
	}
	return ""
}

// String says where the message is from, and keeps its content out of logs.
func (m *Message) String() string {
	return fmt.Sprintf("message %d of %s from %s", m.Sequence, m.Subject, m.User)
}

// Room returns the room of the message.
func (m *Message) Room(ctx context.Context) (*Room, error) {
	m.bus.mu.Lock()
	known := m.bus.rooms[m.room]
	m.bus.mu.Unlock()
	if known != nil && known.protection != e2e.Plaintext {
		return known, nil
	}
	found, err := m.bus.lookUp(ctx, names.ByID(m.room))
	if err != nil {
		return nil, err
	}
	return m.bus.open(ctx, m.Subject, &v1.Room{
		RoomId:       []byte(m.room),
		Policy:       found.GetPolicy(),
		Leader:       found.GetLeader(),
		FeatureLevel: found.GetFeatureLevel(),
	})
}

// Reply publishes an answer in the message's room and thread, with the headers of docs/guides/chat.md. The
// error is [ErrOutOfRange] if a restore of the cluster has lost the message.
func (m *Message) Reply(ctx context.Context, body []byte, options ...PublishOption) (Ack, error) {
	room, err := m.Room(ctx)
	if err != nil {
		return Ack{}, err
	}
	var references []PublishOption
	if thread := m.Header(threadHeader); thread != "" {
		references = append(references, WithHeader(threadHeader, thread))
	}
	if m.Sequence > 0 {
		if err := m.checkKept(ctx); err != nil {
			return Ack{}, err
		}
		question := &v1.Position{RoomId: []byte(m.room), History: m.history, Sequence: m.Sequence}
		references = append(references, func(o *publishOptions) { o.replyTo = question })
		references = append(references, WithHeader(replyToHeader, strconv.FormatUint(m.Sequence, 10)))
	}
	return room.Publish(ctx, body, append(references, options...)...)
}

// receive opens a delivered message.
func (b *Bus) receive(
	ctx context.Context, reader *e2e.Reader, batch *v1.DeliveryBatch, delivery *v1.Delivery, isEphemeral bool,
) (*Message, error) {
	stored := delivery.GetMessage()
	m := &Message{
		Subject:  batch.Subject,
		Time:     time.UnixMilli(int64(delivery.TimeMs)),
		User:     stored.User,
		bus:      b,
		room:     string(batch.RoomId),
		device:   string(stored.DeviceId),
		producer: stored.ProducerId,
	}
	if !isEphemeral {
		m.Sequence = delivery.Sequence
	}
	entry := e2e.Entry{
		Room:        m.room,
		Subject:     m.Subject,
		Sequence:    m.Sequence,
		IsEphemeral: isEphemeral,
		Message:     stored,
	}
	opened, err := reader.Open(ctx, entry)
	if fault.IsGone(err) {
		// The loss of one room must not end a subscription to many.
		opened = e2e.Opened{Headers: stored.Headers, Unreadable: fault.Of(err)}
	} else if err != nil {
		return nil, err
	}

	m.body = opened.Body
	m.unreadable = opened.Unreadable
	for _, header := range opened.Headers {
		m.Headers = append(m.Headers, Header{header.Name, header.Value})
	}
	if len(m.body) > 0 && m.Header(typeHeader) == fileType {
		if blob := (&v1.Blob{}); proto.Unmarshal(m.body, blob) == nil {
			m.blob = blob
			m.body = nil
			m.File = &File{Name: blob.Name, Size: int64(blob.Size), Sequence: m.Sequence}
		}
	}
	return m, nil
}
