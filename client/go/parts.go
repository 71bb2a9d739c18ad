package unibus

import (
	"context"
	"slices"
	"strconv"
	"sync"

	"unibus/internal/fault"
	v1 "unibus/v1"
)

// WritePart appends a part to the answer to this request, and sends it to the requester without waiting. The whole
// answer consists of these parts, followed by the bytes that the handler returns. Only the handler of [Room.Serve] may
// call it.
//
// It fails with [ErrInvalid] once the answer exceeds 1 MiB, or the handler has ended or timed out.
func (m *Message) WritePart(part []byte) error {
	if m.parts == nil {
		return fault.New(fault.Invalid, "write a part of an answer: %v is not a request", m)
	}
	return m.parts.write(part)
}

// parts collects the beginning of an answer, and shows it to the requester. The parts that are written while one is
// being sent go out together.
type parts struct {
	// send publishes the bytes at an offset. It is nil for a message of [NewMessage].
	send func(offset int, part []byte)

	mu        sync.Mutex
	written   []byte
	sentBytes int
	isSending bool
	hasEnded  bool
}

func newParts(ctx context.Context, room *Room, id string) *parts {
	return &parts{send: func(offset int, part []byte) {
		// If this part is lost, the reply still contains it.
		_ = room.say(ctx, partHeader, id, part, &v1.Header{Name: offsetHeader, Value: strconv.Itoa(offset)})
	}}
}

func (p *parts) write(part []byte) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hasEnded {
		return fault.New(fault.Invalid, "write a part of an answer: the handler has ended or timed out")
	}
	// One byte too many is kept, so that the request fails even if its handler ignores the error.
	p.written = append(p.written, part[:min(len(part), bodyBytesMax+1-len(p.written))]...)
	if len(p.written) > bodyBytesMax {
		err := fault.New(fault.Invalid, "write a part of an answer: the answer exceeds the 1 MiB limit")
		return fault.Advise(err, "store it with PutFile, and answer with its sequence")
	}
	if p.send != nil && !p.isSending {
		p.isSending = true
		go p.sendWritten()
	}
	return nil
}

func (p *parts) sendWritten() {
	for {
		p.mu.Lock()
		offset := p.sentBytes
		part := p.written[offset:]
		p.sentBytes = len(p.written)
		isDue := len(part) > 0 && len(p.written) <= bodyBytesMax && !p.hasEnded
		p.isSending = isDue
		p.mu.Unlock()
		if !isDue {
			return
		}
		p.send(offset, part)
	}
}

// end refuses further parts, and returns a copy of the whole answer.
func (p *parts) end(rest []byte) []byte {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.hasEnded = true
	return slices.Concat(p.written, rest)
}
