package e2e

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"os"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	v1 "unibus/v1"
)

type hexBytes []byte

func (h *hexBytes) UnmarshalText(text []byte) (err error) {
	*h, err = hex.AppendDecode(nil, text)
	return err
}

type headerPairs [][2]string

func (pairs headerPairs) headers() (headers []*v1.Header) {
	for _, pair := range pairs {
		headers = append(headers, &v1.Header{Name: pair[0], Value: pair[1]})
	}
	return headers
}

type runVector struct {
	Key, Root hexBytes
	Messages  []struct {
		Headers                headerPairs
		Shown                  headerPairs `json:"shown_headers"`
		ID, Body               string
		Salt, Ciphertext, Path hexBytes
	}
}

func (v runVector) run() *v1.Run {
	return &v1.Run{Key: v.Key, Root: v.Root, Count: uint32(len(v.Messages))}
}

func (v runVector) single(position int) *v1.SealedBody {
	m := v.Messages[position]
	return &v1.SealedBody{Attached: m.Ciphertext, Run: &v1.RunPlace{Position: uint32(position), Salt: m.Salt, Path: m.Path}}
}

type envelopeVectors struct {
	Secret hexBytes `json:"naming_secret"`
	Key    hexBytes `json:"naming_key"`
	IDs    []struct {
		Scope, Text, Hash string
		DelayedName       string   `json:"delayed_name"`
		ReadableHash      hexBytes `json:"readable_hash"`
	}
	Headers []struct{ Name, Value, Shown string }
	Runs    []runVector
	Reasons []struct {
		Seed, Nonce  hexBytes
		Sequence     uint64
		Text, Sealed string
	}
}

func readVectors[T any](name string) (vectors T) {
	must(0, json.Unmarshal(must(os.ReadFile("../../../../proto/tests/"+name)), &vectors))
	return vectors
}

func isSameEnvelope(a, b Envelope) bool {
	return a.ID == b.ID && bytes.Equal(a.Body, b.Body) && hashHeaders(a.Headers) == hashHeaders(b.Headers)
}

func TestBareRunsMatchTheSharedVectors(t *testing.T) {
	vectors := readVectors[[]runVector]("runs.json")
	if len(vectors) == 0 {
		t.Fatal("found no vectors")
	}
	for _, v := range vectors {
		for i, m := range v.Messages {
			found, isBound := openSingle(&v1.SealedContent{Run: v.run()}, v.single(i), m.Headers.headers(), &pairCache{})
			if !isBound || string(found.Body) != m.Body {
				t.Errorf("message %d of %d: found %q and %v, expected %q", i, len(v.Messages), found.Body, isBound, m.Body)
			}
		}
	}
}

func TestEnvelopesMatchTheSharedVectors(t *testing.T) {
	vectors := readVectors[envelopeVectors]("envelopes.json")
	if len(vectors.Runs) == 0 {
		t.Fatal("found no vectors")
	}
	for _, v := range vectors.Runs {
		var envelopes []Envelope
		var salts []byte
		var bodies []*v1.SealedBody
		for i, m := range v.Messages {
			envelopes = append(envelopes, Envelope{m.Headers.headers(), m.ID, []byte(m.Body)})
			salts = append(salts, m.Salt...)
			bodies = append(bodies, v.single(i))
			found, isBound := openSingle(&v1.SealedContent{Envelopes: v.run()}, bodies[i], m.Shown.headers(), &pairCache{})
			if !isBound || !isSameEnvelope(found, envelopes[i]) {
				t.Errorf("message %d of %d: found %v and %v, expected %v", i, len(v.Messages), found, isBound, envelopes[i])
			}
		}

		run, record := sealUnder(v.Key, salts, envelopes, &Namer{macs: newMACs(vectors.Key)})
		isEqual := func(a, b *v1.SealedBody) bool { return proto.Equal(a, b) }
		if found := split(record); !proto.Equal(run, v.run()) || !slices.EqualFunc(found, bodies, isEqual) {
			t.Errorf("found %v with %v, expected %v with %v", run, found, v.run(), bodies)
		}
	}
}

func TestHashesMatchTheSharedVectors(t *testing.T) {
	vectors := readVectors[envelopeVectors]("envelopes.json")
	if key := derive(vectors.Secret, "names"); !bytes.Equal(key, vectors.Key) || len(vectors.IDs)*len(vectors.Headers) == 0 {
		t.Fatalf("found the key %x, expected %x and vectors", key, vectors.Key)
	}
	namer := &Namer{macs: newMACs(vectors.Key), readableUntil: time.Now()}
	for _, v := range vectors.IDs {
		namer.user = v.Scope
		id := namer.HideID(&v1.MessageId{Text: v.Text}, MessageID)
		name := namer.DelayedName(v.Text)
		if id.Text != v.Hash || !bytes.Equal(id.ReadableHashes[0], v.ReadableHash) || name != v.DelayedName {
			t.Errorf("found %v and %s, expected %v", id, name, v)
		}
	}
	for _, v := range vectors.Headers {
		if found := namer.shown([]*v1.Header{{Name: v.Name, Value: v.Value}})[0]; found.Name != v.Name || found.Value != v.Shown {
			t.Errorf("found %v, expected %v", found, v)
		}
	}
}

func TestReasonsMatchTheSharedVectors(t *testing.T) {
	vectors := readVectors[envelopeVectors]("envelopes.json").Reasons
	if len(vectors) == 0 {
		t.Fatal("found no vectors")
	}
	for _, v := range vectors {
		seed := newSeed(v.Seed[:32], v.Seed[32:])
		if found := seed.sealReason(v.Nonce, v.Sequence, v.Text); found != v.Sealed {
			t.Errorf("found %s, expected %s", found, v.Sealed)
		}
		characters := []rune(v.Text)
		expected := string(characters[:min(len(characters), reasonCharsMax)])
		if found := seed.OpenReason(v.Sequence, v.Sealed); found != expected {
			t.Errorf("found %q, expected %q", found, expected)
		}
	}
}
