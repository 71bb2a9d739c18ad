package unibus

import (
	"cmp"
	"context"
	"fmt"
	"slices"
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

// Header is a name and a value that a message has beside its body.
type Header struct{ Name, Value string }

func headersOf(wire []*v1.Header) (headers []Header) {
	headers = slices.Grow(headers, len(wire))
	for _, header := range wire {
		headers = append(headers, Header{header.Name, header.Value})
	}
	return headers
}

// Message is a received message. If [Message.Body] returns an error with a Refusal, only the nodes vouch for the other
// fields.
type Message struct {
	Subject string
	// Sequence is 0 in an ephemeral room.
	Sequence uint64
	Time     time.Time
	// User is the sender. In a room that was brought back from a backup, the admin in the header unibus-restored-by
	// vouches for it.
	User string
	// ID is the sender's [ID], or empty. Two users may choose the same one, so a key for another system is the pair of User
	// and ID. The messages of a [Signed] room have none.
	ID      string
	Headers []Header
	// File is set if the message names a file, which [Message.Content] and [Room.GetFile] download.
	File *File
	// Deliveries counts how often a worker was given the message, including this time.
	Deliveries int

	bus        *Bus
	room       string
	history    uint64
	device     string
	producer   []byte
	body       []byte
	seed       e2e.Seed
	blob       *v1.Blob
	unreadable *Error
	// isLoaded is true if body is the content of the file, or loadErr the reason why it is not.
	isLoaded     bool
	loadErr      error
	replyHeaders []*v1.Header
	// parts is nil unless the message is a request.
	parts *parts
}

// NewMessage returns a message that belongs to no room, with which a test can call a handler.
func NewMessage(body []byte) *Message { return &Message{body: body, parts: &parts{}} }

// Header returns the value of the last header with a name, or the empty string.
func (m *Message) Header(name string) string {
	for _, header := range slices.Backward(m.Headers) {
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
	if m.bus == nil {
		err := fault.New(fault.Invalid, "%v was constructed, and belongs to no room", m)
		return nil, fault.Advise(err, "test this code with a real room from package unibus/unibustest")
	}
	if known := m.bus.rooms.Get(m.room); known != nil && known.protection != e2e.Plaintext {
		return known, nil
	}
	found, err := m.bus.lookUp(ctx, names.ByID(m.room))
	if err != nil {
		return nil, err
	}
	return m.bus.open(ctx, m.Subject, &v1.Room{
		RoomId: []byte(m.room),
		Policy: found.GetPolicy(),
		Leader: found.GetLeader(),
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
	if m.Sequence > 0 {
		if err := m.checkKept(ctx); err != nil {
			return Ack{}, err
		}
		question := &v1.Position{RoomId: []byte(m.room), History: m.history, Sequence: m.Sequence}
		references = append(references, func(o *publishOptions) { o.replyTo = question })
		references = append(references, onlyHeader(replyToHeader, strconv.FormatUint(m.Sequence, 10)))
	}
	if thread := m.Header(threadHeader); thread != "" {
		references = append(references, defaultHeader(threadHeader, thread))
	}
	return room.Publish(ctx, body, slices.Concat(options, references)...)
}

// defaultHeader adds a header unless an earlier option has added one of that name.
func defaultHeader(name, value string) PublishOption {
	return func(o *publishOptions) {
		if !slices.ContainsFunc(o.headers, isNamed(name)) {
			onlyHeader(name, value)(o)
		}
	}
}

// onlyHeader puts a header first, and removes others of that name, which may have been forwarded.
func onlyHeader(name, value string) PublishOption {
	return func(o *publishOptions) {
		o.headers = slices.DeleteFunc(o.headers, isNamed(name))
		o.headers = slices.Insert(o.headers, 0, &v1.Header{Name: name, Value: value})
	}
}

// receive opens a delivered message.
func (b *Bus) receive(
	ctx context.Context, reader *e2e.Reader, batch *v1.DeliveryBatch, delivery e2e.Delivered, isEphemeral bool,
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
		Item:        delivery.Item,
		TimeMs:      delivery.TimeMs,
	}
	opened, err := reader.Open(ctx, entry)
	if fault.IsGone(err) {
		// The loss of one room must not end a subscription to many.
		opened = e2e.Opened{Envelope: e2e.Envelope{Headers: stored.Headers}, Unreadable: fault.Of(err)}
	} else if err != nil {
		return nil, err
	}

	m.User = cmp.Or(opened.Sender, m.User)
	m.ID = opened.ID
	m.body = opened.Body
	m.seed = opened.Seed
	m.unreadable = opened.Unreadable
	m.Headers = headersOf(opened.Headers)
	if len(m.body) > 0 && m.Header(typeHeader) == fileType {
		if blob := (&v1.Blob{}); proto.Unmarshal(m.body, blob) == nil {
			m.blob = blob
			m.body = nil
			m.File = &File{Name: blob.Name, Size: int64(blob.Size), Sequence: m.Sequence}
		}
	}
	return m, nil
}
