package signed

import (
	"encoding/json"
	"maps"
	"os"
	"testing"

	"google.golang.org/protobuf/proto"

	v1 "unibus/v1"
)

func TestEndsAreJudgedAsInRust(t *testing.T) {
	var vectors []struct {
		Name                string
		Cluster, Ends, Path hexBytes
		Root                Hash
		Known, Learnt       EndedKeys
		Marks               uint64

		IsVoid bool `json:"is_void"`
	}
	text, err := os.ReadFile("../../../../proto/tests/key-ends.json")
	if err == nil {
		err = json.Unmarshal(text, &vectors)
	}
	if err != nil || len(vectors) == 0 {
		t.Fatalf("found no vectors: %v", err)
	}

	for _, v := range vectors {
		answer := &v1.ListKeyEndsResponse{}
		path := &v1.CertificatePath{}
		if proto.Unmarshal(v.Ends, answer) != nil || proto.Unmarshal(v.Path, path) != nil {
			t.Fatalf("%s: the vector is damaged", v.Name)
		}
		learnt := Cluster(v.Cluster).LearnEnds(v.Root, v.Known, answer.Ends)
		if _, marks := learnt.Marks(); !maps.Equal(learnt, v.Learnt) || marks != v.Marks {
			t.Errorf("%s: found %v with the marks %d, expected %v with %d", v.Name, learnt, marks, v.Learnt, v.Marks)
		}
		if learnt.Voids(path) != v.IsVoid {
			t.Errorf("%s: the path is void: %t", v.Name, !v.IsVoid)
		}
	}
}
