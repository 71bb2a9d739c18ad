package e2e

import (
	"bytes"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	v1 "unibus/v1"
)

// The numbers of the fields of bytes in a SealedBody.
const (
	sessionIDField  = 1
	ciphertextField = 3
	attachedField   = 4
	keyringIDField  = 5
	ticketField     = 6
)

// parseSealed returns nil unless a body is encrypted. The result's own fields of bytes are slices of the body, so a
// caller who keeps one must copy it.
func parseSealed(body []byte) *v1.SealedBody {
	// The first field has the tag 0x0a and 32 bytes, which spares most plaintext the decoding.
	if !bytes.HasPrefix(body, []byte{0x0a, 32}) {
		return nil
	}

	sealed := &v1.SealedBody{}
	merge := func(fields []byte) bool {
		return len(fields) == 0 || proto.UnmarshalOptions{Merge: true}.Unmarshal(fields, sealed) == nil
	}
	merged := 0
	for at := 0; at < len(body); {
		number, kind, size := protowire.ConsumeField(body[at:])
		if size < 0 {
			return nil
		}
		if field := bytesField(sealed, number); field != nil && kind == protowire.BytesType {
			if !merge(body[merged:at]) {
				return nil
			}
			_, _, tagSize := protowire.ConsumeTag(body[at:])
			value, _ := protowire.ConsumeBytes(body[at+tagSize:])
			*field = slices.Clip(value)
			merged = at + size
		}
		at += size
	}
	if !merge(body[merged:]) {
		return nil
	}
	return sealed
}

// bytesField returns the field with a number, or nil if that is not a field of bytes.
func bytesField(sealed *v1.SealedBody, number protowire.Number) *[]byte {
	switch number {
	case sessionIDField:
		return &sealed.SessionId
	case ciphertextField:
		return &sealed.Ciphertext
	case attachedField:
		return &sealed.Attached
	case keyringIDField:
		return &sealed.KeyringId
	case ticketField:
		return &sealed.Ticket
	}
	return nil
}
