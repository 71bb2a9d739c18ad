package unibus

import (
	"crypto/sha256"
	"encoding/binary"
	"slices"

	"unibus/internal/e2e"
	v1 "unibus/v1"
)

// contentHash stands for the content of a message or file. It must agree with hash_messages in
// client/src/e2e/digest.rs, and is never sent to the nodes for an encrypted room.
type contentHash [sha256.Size]byte

// hashMessage hashes the headers and the body, without the headers that differ between repeats of the same content.
func hashMessage(headers []*v1.Header, body []byte) contentHash {
	return hashFields(nil, headers, body)
}

// hashFile hashes a file by its name, its sender's headers and the SHA-256 of its content, because each upload has
// another key and other parts. It must agree with hash_of_file in client/src/files/duplicates.rs.
func hashFile(name string, headers []*v1.Header, sum []byte) contentHash {
	return hashFields([]string{"", name}, slices.DeleteFunc(slices.Clone(headers), isNamed(typeHeader)), sum)
}

func hashFields(fields []string, headers []*v1.Header, body []byte) (content contentHash) {
	// The fields of most messages fit into this buffer, which needs no allocation.
	joined := make([]byte, 0, 256)
	add := func(field string) {
		joined = append(binary.BigEndian.AppendUint64(joined, uint64(len(field))), field...)
	}
	for _, field := range fields {
		add(field)
	}
	for _, header := range headers {
		if !isTraceHeader(header) && header.Name != e2e.UnverifiedHeader && !e2e.IsRestoredHeader(header) {
			add(header.Name)
			add(header.Value)
		}
	}
	// No header has an empty name.
	add("")

	sum := sha256.New()
	sum.Write(binary.BigEndian.AppendUint64(joined, uint64(len(body))))
	sum.Write(body)
	sum.Sum(content[:0])
	return content
}

// digest lets the nodes compare content that they cannot read with what was first published under an id.
func (r *Room) digest(id string, content contentHash) *v1.ContentDigest {
	if !r.Encrypted() {
		return &v1.ContentDigest{Value: binary.BigEndian.Uint64(content[:])}
	}
	if r.digester.Load() == nil {
		r.digester.Store(r.bus.keys.NewDigester(r.id))
	}
	return r.digester.Load().Digest(id, content[:])
}
