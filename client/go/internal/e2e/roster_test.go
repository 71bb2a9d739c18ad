package e2e

import (
	"encoding/hex"
	"encoding/json"
	"os"
	"testing"

	"google.golang.org/protobuf/proto"

	v1 "unibus/v1"
)

func TestRostersAreJudgedAsInRust(t *testing.T) {
	var vectors []struct {
		Name, Cluster, Room, Response string

		IsValid bool `json:"is_valid"`
	}
	if err := json.Unmarshal(must(os.ReadFile("../../../../proto/tests/rosters.json")), &vectors); err != nil || len(vectors) == 0 {
		t.Fatalf("found no vectors: %v", err)
	}
	for _, v := range vectors {
		page := &v1.ReadRosterResponse{}
		if err := proto.Unmarshal(must(hex.DecodeString(v.Response)), page); err != nil {
			t.Fatal(err)
		}
		r := newRoster(must(hex.DecodeString(v.Cluster)), string(must(hex.DecodeString(v.Room))))
		if _, err := r.take(page); (err == nil) != v.IsValid {
			t.Errorf("%s: found %v", v.Name, err)
		}
	}
}
