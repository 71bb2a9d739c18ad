package e2e

import (
	"bytes"
	"slices"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/crypto/chacha20poly1305"
	"google.golang.org/protobuf/proto"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

func numbered(count int) (envelopes []Envelope) {
	for i := range count {
		envelopes = append(envelopes, Envelope{Body: []byte(strconv.Itoa(i))})
	}
	return envelopes
}

// split returns the single messages of a record, as a node makes them.
func split(record *v1.SealedRun) (bodies []*v1.SealedBody) {
	var level []hash
	for i, item := range record.Items {
		body := &v1.SealedBody{Attached: item.Ciphertext, Run: &v1.RunPlace{Position: uint32(i), Salt: item.Salt}}
		proto.Merge(body, record.Head)
		bodies = append(bodies, body)
		level = append(level, hashLeaf(uint32(i), item.Salt, hashHeaders(item.Headers), item.Ciphertext))
	}
	for height := 0; len(level) > 1; height++ {
		for i, body := range bodies {
			if partner := (i >> height) ^ 1; partner < len(level) {
				body.Run.Path = append(body.Run.Path, level[partner][:]...)
			}
		}
		var above []hash
		for pair := range slices.Chunk(level, 2) {
			above = append(above, hashTree(pair))
		}
		level = above
	}
	return bodies
}

func decodeRecord(encoded []byte) *v1.SealedRun {
	record := &v1.SealedRun{}
	return must(record, proto.Unmarshal(encoded, record))
}

// sealUnder encrypts envelopes under a given key, in a buffer that has been used before. The record has no head.
func sealUnder(key, salts []byte, envelopes []Envelope, namer *Namer) (*v1.Run, *v1.SealedRun) {
	buffer := recordBuffer{bytes: bytes.Repeat([]byte{0xff}, 1<<16)}
	run := buffer.sealItems(key, salts, envelopes, namer)
	return run, decodeRecord(buffer.withHead(nil))
}

// openSingle opens a single message under a head.
func openSingle(content *v1.SealedContent, sealed *v1.SealedBody, headers []*v1.Header, pairs *pairCache) (Envelope, bool) {
	envelope, _, isBound := (&head{content: content}).open(Entry{Message: &v1.StoredMessage{Headers: headers}}, sealed, pairs)
	return envelope, isBound
}

// singles returns the messages of a run from a sequence on, or as ephemeral ones if first is 0.
func singles(writer *Writer, first uint64, run *SealedRun) (entries []Entry) {
	if run.Count == 1 {
		e := shown(writer, first, run.Body)
		e.Message.Headers = run.Headers
		return []Entry{e}
	}
	record := decodeRecord(run.Body)
	for i, body := range split(record) {
		e := shown(writer, first+min(first, 1)*uint64(i), signed.Encode(body))
		e.Message.Headers = record.Items[i].Headers
		entries = append(entries, e)
	}
	return entries
}

// sealMany returns the single messages "0", "1" and so on, with sequences as in singles.
func sealMany(writer *Writer, first uint64, count int) (entries []Entry) {
	for envelopes := numbered(count); len(entries) < count; {
		run := must(writer.Seal(envelopes[len(entries):], nil))
		entries = append(entries, singles(writer, first+min(first, 1)*uint64(len(entries)), run)...)
	}
	return entries
}

func TestMixedRunsHaveEachHeadOpenedOnce(t *testing.T) {
	w := newWorld(t, stored())
	const runs = 4
	entries := sealMany(w.writer(w.bob), 11, runs*RunMessagesMax)
	reader := w.alice.NewReader()
	for position := range RunMessagesMax {
		for at := position; at < len(entries); at += RunMessagesMax {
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
	for count := 1; count <= RunMessagesMax+2; count++ {
		for i, e := range sealMany(writer, uint64(11+total), count) {
			total++
			w.reads(reader, e, strconv.Itoa(i))
			sealed := sealedOf(e)
			if sealed.Run == nil || int(sealed.Run.Position) != i%RunMessagesMax || !sealed.HasEnvelope {
				t.Errorf("message %d of %d: found the place %v", i, count, sealed.Run)
			}
			before := total - 1 - int(sealed.Run.GetPosition())
			carries := before < ticketCarriers
			if (len(sealed.Ticket) > 0) != carries || sealed.KeepsTicket != (carries && before+count >= ticketCarriers) {
				t.Errorf("message %d: found a ticket of %d bytes, kept: %v", total, len(sealed.Ticket), sealed.KeepsTicket)
			}
		}
	}
	if reader.seen != total {
		t.Errorf("the reader remembers %d messages, expected %d", reader.seen, total)
	}

	sealMany(writer, 0, sessionMessagesMax-total-1)
	wasCurrent := writer.IsCurrent()
	seal(writer, 0, "last")
	if !wasCurrent || writer.IsCurrent() {
		t.Errorf("found current %v before and %v after the session's last message", wasCurrent, writer.IsCurrent())
	}

	writer.NoteStored(Slot{index: 1}, 12)
	usedUp := writer.session
	if renewed := must(writer.Renew(t.Context())); !renewed.IsCurrent() || renewed.session == usedUp {
		t.Error("found no current session after the renewal")
	}
	w.reads(reader, seal(writer, uint64(11+total), "next"), "next")
}

func TestNeitherANodeNorAMemberChangesAMessageOfARun(t *testing.T) {
	w := newWorld(t, stored())
	writer := w.writer(w.bob)
	run := sealMany(writer, 11, 5)
	other := sealMany(writer, 16, 5)
	alone := sealAlone(writer, 21, nil, "alone")

	// A member learns the run's key by reading any of its messages.
	member := w.alice.NewReader()
	w.reads(member, run[0], "0")
	key := member.heads[0].content.Envelopes.Key
	envelopes := numbered(5)
	envelopes[1].Body = []byte("forged")
	var salts []byte
	for _, e := range run {
		salts = append(salts, sealedOf(e).Run.Salt...)
	}
	_, forged := sealUnder(key, salts, envelopes, nil)

	lies := map[string]Entry{}
	for name, change := range map[string]func(*v1.SealedBody){
		"a member's body":  func(b *v1.SealedBody) { b.Attached = forged.Items[1].Ciphertext },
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
	for _, count := range []int{2, 5, 13, RunMessagesMax} {
		run, record := sealUnder(signed.Random(chacha20poly1305.KeySize), signed.Random(count*saltBytes), numbered(count), nil)
		for i, sealed := range split(record) {
			opens := func() bool {
				envelope, isBound := openSingle(&v1.SealedContent{Envelopes: run}, sealed, nil, &pairs)
				return isBound && string(envelope.Body) == strconv.Itoa(i)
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

// runOf encrypts any plaintexts as they are. The record has no head.
func runOf(plaintexts ...string) (*v1.Run, *v1.SealedRun) {
	key := signed.Random(chacha20poly1305.KeySize)
	cipher := newRunCipher(key)
	record := &v1.SealedRun{}
	var leaves []hash
	for i, plaintext := range plaintexts {
		item := &v1.RunItem{Salt: signed.Random(saltBytes)}
		item.Ciphertext = cipher.aead.Seal(nil, cipher.nonceAt(uint32(i)), []byte(plaintext), nil)
		record.Items = append(record.Items, item)
		leaves = append(leaves, hashLeaf(uint32(i), item.Salt, noHeadersHash, item.Ciphertext))
	}
	root := hashTree(leaves)
	return &v1.Run{Key: key, Root: root[:], Count: uint32(len(plaintexts))}, record
}

func padded(text string) string { return string(pad([]byte(text), len(text))) }

func TestASenderCannotBreakTheFormOfARun(t *testing.T) {
	opens := func(content *v1.SealedContent, record *v1.SealedRun) bool {
		_, isBound := openSingle(content, split(record)[0], nil, &pairCache{})
		return isBound
	}
	for _, count := range []int{1, 2, bareRunMessagesMax, bareRunMessagesMax + 1, RunMessagesMax, RunMessagesMax + 1} {
		run, record := runOf(slices.Repeat([]string{padded("")}, count)...)
		if found := opens(&v1.SealedContent{Envelopes: run}, record); found != (count <= 64) {
			t.Errorf("a run of %d envelopes: found %v", count, found)
		}
		if found := opens(&v1.SealedContent{Run: run}, record); found != (2 <= count && count <= 32) {
			t.Errorf("a run of %d bare bodies: found %v", count, found)
		}
	}

	run, record := runOf(padded(""), padded(""))
	key := run.Key
	for _, extra := range []*v1.SealedContent{{HeadersHash: key}, {Body: key}, {AttachedKey: key}, {AttachedHash: key}} {
		for _, content := range []*v1.SealedContent{{Run: run}, {Envelopes: run}} {
			if proto.Merge(content, extra); opens(content, record) {
				t.Errorf("the head %v was accepted", content)
			}
		}
	}
	shortKey := &v1.Run{Key: key[1:], Root: run.Root, Count: run.Count}
	if opens(&v1.SealedContent{Run: run, Envelopes: run}, record) || opens(&v1.SealedContent{Envelopes: shortKey}, record) {
		t.Error("a head with two runs or with a short key was accepted")
	}

	for plaintext, isValid := range map[string]bool{
		"only 15 bytes..\x80": true, "exactly 16 bytes": false, "": false, "too short\x80\x00": false,
	} {
		if run, record := runOf(plaintext, ""); opens(&v1.SealedContent{Run: run}, record) != isValid {
			t.Errorf("padded body %q: expected %v", plaintext, isValid)
		}
	}
	for envelope, isValid := range map[string]bool{
		"\x1a\x01b": true, "\x1a\x01b\x20\x01": true, "\x1a\x02b": false, "\x12\x01\xff": false, "\x18\x01": false,
		"\x0a\x03\x0a\x01\xff": false,
	} {
		if run, record := runOf(padded(envelope)); opens(&v1.SealedContent{Envelopes: run}, record) != isValid {
			t.Errorf("envelope %q: expected %v", envelope, isValid)
		}
	}
}

// sealAlone returns a message of the format without runs. A long body is attached.
func sealAlone(writer *Writer, sequence uint64, headers []*v1.Header, text string) Entry {
	content := writer.newContent()
	headersHash := hashHeaders(headers)
	content.HeadersHash = headersHash[:]
	var attached []byte
	if len(text) < 2<<10 {
		content.Body = []byte(text)
	} else {
		content.AttachedKey = signed.Random(chacha20poly1305.KeySize)
		attached = must(chacha20poly1305.New(content.AttachedKey)).Seal(nil, zeroNonce[:], []byte(text), nil)
		attachedHash := signed.Sum(attached)
		content.AttachedHash = attachedHash[:]
	}

	sealed := must(writer.sealHead(content, 1))
	sealed.Attached = attached
	e := shown(writer, sequence, signed.Encode(sealed))
	e.Message.Headers = headers
	return e
}

func TestEarlierFormatsAreReadBesideEnvelopes(t *testing.T) {
	w := newWorld(t, stored())
	reader := w.alice.NewReader()
	writer := w.writer(w.bob)
	long := strings.Repeat("long", 1<<10)
	short := sealAlone(writer, 11, []*v1.Header{{Name: "kind", Value: "old"}}, "short")
	attached := sealAlone(writer, 12, nil, long)
	content := writer.newContent()
	var record *v1.SealedRun
	content.Run, record = runOf(padded("0"), padded("1"))
	record.Head = must(writer.sealHead(content, 2))

	w.reads(reader, withSealed(attached, func(b *v1.SealedBody) { b.Attached[0] ^= 1 }), "MISBOUND")
	w.reads(reader, shown(writer, 11, short.Message.Body), "MISBOUND")
	w.reads(reader, short, "short kind")
	w.reads(reader, attached, long)
	for i, body := range split(record) {
		// Only the head says which format a message has.
		body.HasEnvelope = true
		w.reads(reader, shown(writer, uint64(13+i), signed.Encode(body)), strconv.Itoa(i))
	}
	w.reads(reader, seal(writer, 15, "new"), "new")

	// A seed must not depend on the order of reading.
	inOrder := must(w.alice.NewReader().Open(t.Context(), short)).Seed
	if late := must(reader.Open(t.Context(), short)).Seed; late != inOrder || late == (Seed{}) {
		t.Error("two readers have different seeds for one message")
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
	sealed := must(writer.Seal(numbered(3), nil))
	run := singles(writer, 11, sealed)
	writer.NoteStored(sealed.Slot(2), 13)
	later := sealMany(writer, 14, 2)[0]

	for expected, third := range map[string]Entry{
		"0":      run[2],
		"FORKED": seal(w.writer(w.alice), 13, "2"),
	} {
		reader := w.alice.NewReader()
		for i, e := range []Entry{run[0], run[1], third} {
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
