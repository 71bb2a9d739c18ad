package unibus

import (
	"crypto/sha256"
	"encoding/binary"

	v1 "unibus/v1"
)

// fileDigest lets the nodes recognise a repeated file in an unencrypted room, although each upload has another key and
// other parts. It must agree with hash_of_file in client/src/files/duplicates.rs.
func fileDigest(name string, headers []*v1.Header, contentHash []byte) *v1.ContentDigest {
	fields := []string{"", name}
	for _, header := range headers {
		if !isTraceHeader(header) && header.Name != typeHeader {
			fields = append(fields, header.Name, header.Value)
		}
	}
	sum := sha256.New()
	for _, field := range append(fields, "", string(contentHash)) {
		sum.Write(binary.BigEndian.AppendUint64(nil, uint64(len(field))))
		sum.Write([]byte(field))
	}
	return &v1.ContentDigest{Value: binary.BigEndian.Uint64(sum.Sum(nil))}
}
