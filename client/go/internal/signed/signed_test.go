package signed

import (
	"bytes"
	"crypto/ed25519"
	"encoding/hex"
	"os"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	v1 "unibus/v1"
)

// The Rust tests have written the golden files with this cluster id and key.
var (
	cluster = Cluster(bytes.Repeat([]byte{1}, 16))
	key     = ed25519.NewKeyFromSeed(bytes.Repeat([]byte{42}, 32))
)

func TestDocumentsAreEncodedAndSignedAsInRust(t *testing.T) {
	documents := []proto.Message{
		&v1.DeviceBundle{}, &v1.DeviceList{}, &v1.Keyring{}, &v1.RosterEvent{}, &v1.TokenClaims{},
	}
	for _, document := range documents {
		name := typeOf(document)
		text, err := os.ReadFile("../../../../proto/tests/golden/signed-" + name + ".hex")
		if err != nil {
			t.Fatal(err)
		}
		golden, err := hex.DecodeString(strings.Join(strings.Fields(string(text)), ""))
		signed := &v1.Signed{}
		if err != nil || proto.Unmarshal(golden, signed) != nil {
			t.Fatalf("%s: the golden file is malformed", name)
		}

		if err := cluster.Verify(signed, document, Public(key)); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if !bytes.Equal(Encode(cluster.Sign(document, key)), golden) {
			t.Errorf("%s: Go signs other bytes than Rust", name)
		}
		if Cluster(make([]byte, 16)).Verify(signed, document, Public(key)) == nil {
			t.Errorf("%s is valid in another cluster", name)
		}
	}
}

func TestAKeyOfSmallOrderSignsNothing(t *testing.T) {
	// The neutral point as key and as R, with S = 0, satisfies the equation for every message.
	neutral := append([]byte{1}, make([]byte, 31)...)
	if IsSignature(neutral, []byte("anything"), append(neutral, make([]byte, 32)...)) {
		t.Error("the signature was accepted")
	}
}
