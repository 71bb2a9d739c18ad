package signed

import (
	"encoding/hex"
	"encoding/json"
	"os"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	v1 "unibus/v1"
)

type hexBytes []byte

func (h *hexBytes) UnmarshalText(text []byte) (err error) {
	*h, err = hex.AppendDecode(nil, text)
	return err
}

// vector is an answer of a node with the verdict of the Rust verifier.
type vector struct {
	Name, Error, User string
	Cluster, Response hexBytes
	Root, Key         Hash

	IsAdmin bool `json:"is_admin"`
}

func readVectors(t testing.TB) (vectors []vector) {
	text, err := os.ReadFile("../../../../proto/tests/certificates.json")
	if err == nil {
		err = json.Unmarshal(text, &vectors)
	}
	if err != nil || len(vectors) == 0 {
		t.Fatalf("found no vectors: %v", err)
	}
	return vectors
}

func pathsOf(response []byte) []*v1.CertificatePath {
	answer := &v1.GetCertificatesResponse{}
	if proto.Unmarshal(response, answer) != nil {
		return nil
	}
	return answer.Paths
}

func TestCertificatesAreJudgedAsInRust(t *testing.T) {
	for _, v := range readVectors(t) {
		// A seal has exactly one path.
		if paths := pathsOf(v.Response); len(paths) == 1 {
			found, err := Cluster(v.Cluster).Certificate(v.Root, v.Key, paths[0])
			if (err == nil) != (v.Error == "") || found.GetUser() != v.User || found.GetIsAdmin() != v.IsAdmin {
				t.Errorf("%s: found %v and %v, expected %q", v.Name, found, err, v.Error)
			}
		}
	}
}

// The fuzzer has no keys, so it must get no certificate accepted that the vectors lack.
func FuzzCertificates(f *testing.F) {
	vectors := readVectors(f)
	known := map[Hash]bool{}
	for i, v := range vectors {
		f.Add(uint(i), []byte(v.Response))
		for _, path := range pathsOf(v.Response) {
			for _, link := range path.Links {
				known[Sum(link.Certificate.GetPayload())] = true
			}
		}
	}

	f.Fuzz(func(t *testing.T, i uint, response []byte) {
		v := vectors[i%uint(len(vectors))]
		isNew := func(link *v1.CertificateLink) bool { return !known[Sum(link.Certificate.Payload)] }
		for _, path := range pathsOf(response) {
			_, err := Cluster(v.Cluster).Certificate(v.Root, v.Key, path)
			if err == nil && slices.ContainsFunc(path.Links, isNew) {
				t.Errorf("%s: an altered certificate was accepted", v.Name)
			}
		}
	})
}
