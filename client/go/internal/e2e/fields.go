package e2e

// This file encodes and parses envelopes and headers by hand, which spares each message a copy and several allocations.

import (
	"slices"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

// The numbers of the fields of a Header and of an Envelope.
const (
	nameField  = 1
	valueField = 2

	envelopeHeaderField = 1
	envelopeIDField     = 2
	envelopeBodyField   = 3
)

// Envelope is the plaintext of a message.
type Envelope struct {
	Headers []*v1.Header
	ID      string
	Body    []byte
}

func (e *Envelope) size() int {
	size := fieldSize(len(e.ID)) + fieldSize(len(e.Body))
	for _, header := range e.Headers {
		size += 1 + protowire.SizeBytes(fieldSize(len(header.Name))+fieldSize(len(header.Value)))
	}
	return size
}

func (e *Envelope) appendTo(encoded []byte) []byte {
	for _, header := range e.Headers {
		encoded = appendHeader(appendTag(encoded, envelopeHeaderField), header.Name, header.Value)
	}
	return appendField(appendField(encoded, envelopeIDField, e.ID), envelopeBodyField, e.Body)
}

// parseEnvelope returns an envelope whose body is a slice of the encoded one. Its headers and id are within their limits.
func parseEnvelope(encoded []byte) (e Envelope, isValid bool) {
	isValid = eachField(encoded, envelopeBodyField, func(number protowire.Number, value []byte) bool {
		switch number {
		case envelopeHeaderField:
			header := parseHeader(value)
			e.Headers = append(e.Headers, header)
			return header != nil && len(e.Headers) <= HeadersMax
		case envelopeIDField:
			e.ID = string(value)
			return len(value) <= shownIDBytesMax && utf8.Valid(value)
		}
		e.Body = value
		return true
	})
	if !isValid || CheckHeaders("", e.Headers) != nil {
		return Envelope{}, false
	}
	return e, true
}

// appendHeader encodes a header, preceded by its length.
func appendHeader[T string | []byte](encoded []byte, name string, value T) []byte {
	encoded = protowire.AppendVarint(encoded, uint64(fieldSize(len(name))+fieldSize(len(value))))
	return appendField(appendField(encoded, nameField, name), valueField, value)
}

// parseHeader returns nil for a malformed header.
func parseHeader(encoded []byte) *v1.Header {
	header := &v1.Header{}
	isValid := eachField(encoded, valueField, func(number protowire.Number, value []byte) bool {
		if number == nameField {
			header.Name = string(value)
		} else {
			header.Value = string(value)
		}
		return utf8.Valid(value)
	})
	if !isValid {
		return nil
	}
	return header
}

// headerList holds encoded headers, each preceded by its length.
type headerList []byte

// each iterates over the encoded headers.
func (l headerList) each(yield func([]byte) bool) {
	for len(l) > 0 {
		header, size := protowire.ConsumeBytes(l)
		if !yield(header) {
			return
		}
		l = l[size:]
	}
}

// noHeadersHash spares most messages one hash.
var noHeadersHash = signed.Sum(nil)

func (l headerList) sum() hash {
	if len(l) == 0 {
		return noHeadersHash
	}
	return signed.Sum(l)
}

func hashHeaders(headers []*v1.Header) hash {
	if len(headers) == 0 {
		return noHeadersHash
	}
	// The headers of a request fit, and so need no allocation.
	list := make(headerList, 0, 256)
	for _, header := range headers {
		list = appendHeader(list, header.Name, header.Value)
	}
	return list.sum()
}

func appendTag(encoded []byte, number protowire.Number) []byte {
	return protowire.AppendTag(encoded, number, protowire.BytesType)
}

// appendLength begins a field whose content has a size.
func appendLength(encoded []byte, number protowire.Number, size int) []byte {
	return protowire.AppendVarint(appendTag(encoded, number), uint64(size))
}

// appendField encodes a field of text or bytes as protobuf does, which leaves out an empty one.
func appendField[T string | []byte](encoded []byte, number protowire.Number, value T) []byte {
	if len(value) == 0 {
		return encoded
	}
	return append(appendLength(encoded, number, len(value)), value...)
}

// fieldSize returns the bytes that appendField adds for a value of a size.
func fieldSize(size int) int {
	if size == 0 {
		return 0
	}
	return 1 + protowire.SizeBytes(size)
}

// eachField visits the fields up to the number last, which must all have a length, and skips later ones. It reports
// whether the message is well-formed and visit has accepted each field.
func eachField(encoded []byte, last protowire.Number, visit func(protowire.Number, []byte) bool) bool {
	for len(encoded) > 0 {
		number, kind, size := protowire.ConsumeTag(encoded)
		if size < 0 || number > protowire.MaxValidNumber {
			return false
		}
		encoded = encoded[size:]

		if number > last {
			size = protowire.ConsumeFieldValue(number, kind, encoded)
		} else {
			var value []byte
			value, size = protowire.ConsumeBytes(encoded)
			if kind != protowire.BytesType || size < 0 || !visit(number, slices.Clip(value)) {
				return false
			}
		}
		if size < 0 {
			return false
		}
		encoded = encoded[size:]
	}
	return true
}
