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

func hashFields(fields []string, headers []*v1.Header, body []byte) contentHash {
	for _, header := range headers {
		if !isTraceHeader(header) && header.Name != e2e.UnverifiedHeader && !e2e.IsRestoredHeader(header) {
			fields = append(fields, header.Name, header.Value)
		}
	}
	sum := sha256.New()
	add := func(field []byte) {
		sum.Write(binary.BigEndian.AppendUint64(nil, uint64(len(field))))
		sum.Write(field)
	}
	// No header has an empty name.
	for _, field := range append(fields, "") {
		add([]byte(field))
	}
	add(body)
	return contentHash(sum.Sum(nil))
}

// digest lets the nodes compare content that they cannot read with what was first published under an id.
func (r *Room) digest(id string, content contentHash) *v1.ContentDigest {
	if r.Encrypted() {
		return r.bus.keys.Digest(r.id, id, content[:])
	}
	return &v1.ContentDigest{Value: binary.BigEndian.Uint64(content[:])}
}
