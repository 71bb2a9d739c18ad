package e2e

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"os"
	"slices"
	"strconv"
	"testing"

	"golang.org/x/crypto/chacha20poly1305"
	"google.golang.org/protobuf/proto"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

func TestRunsMatchTheSharedVectors(t *testing.T) {
	var vectors []struct {
		Key, Root string
		Messages  []struct {
			Headers                      [][2]string
			Body, Salt, Ciphertext, Path string
		}
	}
	text := must(os.ReadFile("../../../../proto/tests/runs.json"))
	if err := json.Unmarshal(text, &vectors); err != nil || len(vectors) == 0 {
		t.Fatalf("found no vectors: %v", err)
	}
	binary := func(text string) []byte { return must(hex.DecodeString(text)) }

	for _, v := range vectors {
		run := &v1.Run{Key: binary(v.Key), Root: binary(v.Root), Count: uint32(len(v.Messages))}
		var drafts []Draft
		var salts []byte
		var bodies []*v1.SealedBody
		for i, m := range v.Messages {
			draft := Draft{Body: []byte(m.Body)}
			for _, header := range m.Headers {
				draft.Headers = append(draft.Headers, &v1.Header{Name: header[0], Value: header[1]})
			}
			place := &v1.RunPlace{Position: uint32(i), Salt: binary(m.Salt), Path: binary(m.Path)}
			sealed := &v1.SealedBody{Attached: binary(m.Ciphertext), Run: place}
			body, isBound := openRunMessage(run, sealed, draft.Headers, &pairCache{})
			if !isBound || string(body) != m.Body {
				t.Errorf("message %d of %d: found %q and %v, expected %q", i, run.Count, body, isBound, m.Body)
			}
			drafts = append(drafts, draft)
			salts = append(salts, place.Salt...)
			bodies = append(bodies, sealed)
		}

		// The buffer has been used before.
		foundRun, found := sealRun(run.Key, salts, drafts, new(bytes.Repeat([]byte{0xff}, 1<<16)))
		isEqual := func(a, b *v1.SealedBody) bool { return proto.Equal(a, b) }
		if !proto.Equal(foundRun, run) || !slices.EqualFunc(found, bodies, isEqual) {
			t.Errorf("found %v with %v, expected %v with %v", foundRun, found, run, bodies)
		}
	}
}

func numbered(count int) (drafts []Draft) {
	for i := range count {
		drafts = append(drafts, Draft{Body: []byte(strconv.Itoa(i))})
	}
	return drafts
}

// sealMany returns the messages "0", "1" and so on at consecutive sequences, or as ephemeral ones if first is 0.
func sealMany(writer *Writer, first uint64, count int) (entries []Entry) {
	for i, sealed := range must(writer.Seal(numbered(count)...)) {
		entries = append(entries, shown(writer, first+min(first, 1)*uint64(i), sealed.Body))
	}
	return entries
}

func TestMixedRunsHaveEachHeadOpenedOnce(t *testing.T) {
	w := newWorld(t, stored())
	const runs = 4
	entries := sealMany(w.writer(w.bob), 11, runs*runMessagesMax)
	reader := w.alice.NewReader()
	for position := range runMessagesMax {
		for at := position; at < len(entries); at += runMessagesMax {
			w.reads(reader, entries[at], strconv.Itoa(at))
		}
	}
	if len(reader.heads) != runs {
		t.Errorf("found %d opened heads, expected %d", len(reader.heads), runs)
	}
}

func sealedOf(e Entry) *v1.SealedBody { return proto.CloneOf(parseSealed(e.Message.Body)) }

func FuzzASealedBodyIsParsedAsByProtobuf(f *testing.F) {
	whole := signed.Encode(&v1.SealedBody{
		SessionId: make([]byte, 32), Ciphertext: []byte("head"), Attached: []byte("body"), Run: &v1.RunPlace{Position: 1},
		Epoch: 1, KeyringId: []byte("keyring"), Ticket: []byte("ticket"),
	})
	twice := slices.Concat(whole, signed.Encode(&v1.SealedBody{Attached: []byte("later"), Epoch: 2}))
	for length := range len(twice) + 1 {
		f.Add(twice[:length])
	}

	f.Fuzz(func(t *testing.T, body []byte) {
		expected := &v1.SealedBody{}
		if !bytes.HasPrefix(body, whole[:2]) || proto.Unmarshal(body, expected) != nil {
			expected = nil
		}
		if found := parseSealed(body); !proto.Equal(found, expected) {
			t.Errorf("found %v, expected %v", found, expected)
		}
	})
}

func withSealed(e Entry, change func(*v1.SealedBody)) Entry {
	sealed := sealedOf(e)
	change(sealed)
	e.Message = proto.CloneOf(e.Message)
	e.Message.Body = signed.Encode(sealed)
	return e
}

func atSequence(e Entry, sequence uint64) Entry {
	e.Sequence = sequence
	return e
}

func TestRunsOfEveryLengthAreReadAndCountedByMessages(t *testing.T) {
	w := newWorld(t, stored())
	reader := w.alice.NewReader()
	writer := w.writer(w.bob)
	total := 0
	for count := 1; count <= runMessagesMax+2; count++ {
		for i, e := range sealMany(writer, uint64(11+total), count) {
			total++
			w.reads(reader, e, strconv.Itoa(i))
			sealed := sealedOf(e)
			isAlone := count == 1 || count == runMessagesMax+1 && i == runMessagesMax
			if (sealed.Run == nil) != isAlone || int(sealed.Run.GetPosition()) != i%runMessagesMax {
				t.Errorf("message %d of %d: found the place %v", i, count, sealed.Run)
			}
			if (len(sealed.Ticket) > 0) != (total <= ticketCarriers) || sealed.KeepsTicket != (total == ticketCarriers) {
				t.Errorf("message %d: found a ticket of %d bytes, kept: %v", total, len(sealed.Ticket), sealed.KeepsTicket)
			}
		}
	}
	if reader.seen != total {
		t.Errorf("the reader remembers %d messages, expected %d", reader.seen, total)
	}

	must(writer.Seal(numbered(sessionMessagesMax - total - 1)...))
	wasCurrent := writer.IsCurrent()
	seal(writer, 0, "last")
	if !wasCurrent || writer.IsCurrent() {
		t.Errorf("found current %v before and %v after the session's last message", wasCurrent, writer.IsCurrent())
	}
}

func TestNeitherANodeNorAMemberChangesAMessageOfARun(t *testing.T) {
	w := newWorld(t, stored())
	writer := w.writer(w.bob)
	run := sealMany(writer, 11, 5)
	other := sealMany(writer, 16, 5)
	alone := seal(writer, 21, "alone")

	// A member learns the run's key by reading any of its messages.
	member := w.alice.NewReader()
	w.reads(member, run[0], "0")
	key := member.heads[0].content.Run.Key
	drafts := numbered(5)
	drafts[1].Body = []byte("forged")
	var salts []byte
	for _, e := range run {
		salts = append(salts, sealedOf(e).Run.Salt...)
	}
	_, forged := sealRun(key, salts, drafts, new([]byte))

	lies := map[string]Entry{}
	for name, change := range map[string]func(*v1.SealedBody){
		"a member's body":  func(b *v1.SealedBody) { b.Attached = forged[1].Attached },
		"an altered body":  func(b *v1.SealedBody) { b.Attached[0] ^= 1 },
		"no body":          func(b *v1.SealedBody) { b.Attached = nil },
		"a sibling's body": func(b *v1.SealedBody) { b.Attached = sealedOf(run[0]).Attached },
		"another position": func(b *v1.SealedBody) { b.Run.Position = 0 },
		"past the count":   func(b *v1.SealedBody) { b.Run.Position += 8 },
		"another salt":     func(b *v1.SealedBody) { b.Run.Salt[0] ^= 1 },
		"a short salt":     func(b *v1.SealedBody) { b.Run.Salt = b.Run.Salt[1:] },
		"another path":     func(b *v1.SealedBody) { b.Run.Path[40] ^= 1 },
		"a short path":     func(b *v1.SealedBody) { b.Run.Path = b.Run.Path[:64] },
		"a long path":      func(b *v1.SealedBody) { b.Run.Path = append(b.Run.Path, 0) },
		"no place":         func(b *v1.SealedBody) { b.Run = nil },
		"another head":     func(b *v1.SealedBody) { b.Ciphertext = sealedOf(other[1]).Ciphertext },
		"no head":          func(b *v1.SealedBody) { b.Ciphertext = sealedOf(alone).Ciphertext },
	} {
		lies[name] = withSealed(run[1], change)
	}
	lies["a place for a lone message"] = withSealed(alone, func(b *v1.SealedBody) { b.Run = &v1.RunPlace{} })
	lies["another header"] = withSealed(run[1], func(*v1.SealedBody) {})
	lies["another header"].Message.Headers = []*v1.Header{{Name: "type"}}

	for name, lie := range lies {
		// The second reader has the head already.
		for _, earlier := range [][]Entry{nil, run[:1]} {
			reader := w.alice.NewReader()
			for _, e := range earlier {
				w.reads(reader, e, "0")
			}
			opened := must(reader.Open(t.Context(), atSequence(lie, 19)))
			if opened.Unreadable == nil || opened.Unreadable.Refusal != string(Misbound) || opened.Body != nil {
				t.Errorf("%s: found %q and %v, expected MISBOUND", name, opened.Body, opened.Unreadable)
			}
			w.reads(reader, run[1], "1")
		}
	}

	w.reads(member, withSealed(run[1], func(b *v1.SealedBody) { b.Ciphertext[9] ^= 1 }), "FORGED")
	claimed := withSealed(run[1], func(*v1.SealedBody) {})
	claimed.Message.User = "alice"
	w.reads(member, claimed, "BAD_CERT")
	w.reads(member, run[1], "1")
}

func TestCachedHashesNeitherExcuseAWrongPathNorBlockARightOne(t *testing.T) {
	var pairs pairCache
	for _, count := range []int{2, 5, 13, runMessagesMax} {
		run, bodies := sealRun(signed.Random(chacha20poly1305.KeySize), signed.Random(count*saltBytes), numbered(count), new([]byte))
		for i, sealed := range bodies {
			opens := func() bool {
				body, isBound := openRunMessage(run, sealed, nil, &pairs)
				return isBound && string(body) == strconv.Itoa(i)
			}
			for at := 0; at < len(sealed.Run.Path); at += len(hash{}) {
				found := []bool{opens()}
				sealed.Run.Path[at] ^= 1
				found = append(found, opens(), opens())
				sealed.Run.Path[at] ^= 1
				found = append(found, opens())
				if expected := []bool{true, false, false, true}; !slices.Equal(found, expected) {
					t.Errorf("byte %d at %d of %d: found %v, expected %v", at, i, count, found, expected)
				}
			}
		}
	}
}

func TestASenderCannotBreakTheFormOfARun(t *testing.T) {
	key := signed.Random(chacha20poly1305.KeySize)
	for _, count := range []int{1, runMessagesMax + 1} {
		run, bodies := sealRun(key, signed.Random(count*saltBytes), numbered(count), new([]byte))
		if _, isBound := openRunMessage(run, bodies[0], nil, &pairCache{}); isBound {
			t.Errorf("a run of %d messages was opened", count)
		}
	}

	run, bodies := sealRun(key, signed.Random(2*saltBytes), numbered(2), new([]byte))
	for _, head := range []*v1.SealedContent{{HeadersHash: key}, {Body: key}, {AttachedKey: key}, {AttachedHash: key}} {
		head.Run = run
		if _, isBound := bodyOf(head, bodies[0], nil, &pairCache{}); isBound {
			t.Errorf("the head %v was accepted", head)
		}
	}

	first := bodies[0]
	for padded, isValid := range map[string]bool{
		"only 15 bytes..\x80": true, "exactly 16 bytes": false, "": false, "too short\x80\x00": false,
	} {
		first.Attached = must(chacha20poly1305.New(key)).Seal(nil, runNonce(first.Run), []byte(padded), nil)
		leaf := hashLeaf(first, nil)
		root := hashPair(leaf[:], first.Run.Path)
		run.Root = root[:]
		if _, isBound := openRunMessage(run, first, nil, &pairCache{}); isBound != isValid {
			t.Errorf("padded body %q: found %v, expected %v", padded, isBound, isValid)
		}
	}
}

func TestMessagesOfARunAreNeitherReorderedNorReplayed(t *testing.T) {
	w := newWorld(t, stored())
	reader := w.alice.NewReader()
	writer := w.writer(w.bob)
	run := sealMany(writer, 11, 6)

	// Gaps, a late arrival and a second delivery are normal.
	w.reads(reader, run[4], "4")
	w.reads(reader, run[1], "1")
	w.reads(reader, run[1], "1")
	w.reads(reader, atSequence(run[1], 13), "REPLAY")
	for _, sequence := range []uint64{11, 12, 15, 16} {
		w.reads(reader, atSequence(run[2], sequence), "FORKED")
	}
	w.reads(reader, run[2], "2")
}

func TestACopiedSessionIsDetectedAcrossRuns(t *testing.T) {
	w := newWorld(t, stored())
	reader := w.alice.NewReader()
	run := sealMany(w.writer(w.bob), 11, 2)
	w.reads(reader, run[0], "0")

	// Two heads with one index need a copy of the sender's session. The reader's memory stands in for the other one.
	seen := reader.sessions[reader.order[0]].seen.byIndex
	seen[0] = seenIndex{sightings: seen[0].sightings}
	w.reads(reader, run[1], "ROLLBACK")
}

func TestAHiddenMessageOfARunIsNoticed(t *testing.T) {
	w := newWorld(t, stored())
	writer := w.writer(w.bob)
	run := must(writer.Seal(numbered(3)...))
	writer.NoteStored(run[2].Slot, 13)
	later := sealMany(writer, 14, 2)[0]

	for expected, third := range map[string]Entry{
		"0":      shown(writer, 13, run[2].Body),
		"FORKED": seal(w.writer(w.alice), 13, "2"),
	} {
		reader := w.alice.NewReader()
		for i, e := range []Entry{shown(writer, 11, run[0].Body), shown(writer, 12, run[1].Body), third} {
			w.reads(reader, e, strconv.Itoa(i))
		}
		w.reads(reader, later, expected)
	}
}

func TestEphemeralMessagesOfARunAreShownOnce(t *testing.T) {
	w := newWorld(t, &v1.RoomPolicy{Encrypt: true})
	reader := w.alice.NewReader()
	run := sealMany(w.writer(w.bob), 0, 2)
	w.reads(reader, run[1], "1")
	w.reads(reader, run[0], "0")
	w.reads(reader, run[1], "REPLAY")
}
