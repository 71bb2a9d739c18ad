package e2e

import (
	"bytes"
	"errors"
	"slices"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"unibus/internal/fault"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

func batchOf(first uint64, run *v1.StoredRun) *v1.DeliveryBatch {
	return &v1.DeliveryBatch{Deliveries: []*v1.Delivery{{Sequence: first, Entry: &v1.Delivery_Run{Run: run}}}}
}

// delivered returns the messages of a record, for which a node states a count.
func delivered(writer *Writer, first uint64, record *v1.SealedRun, count int) (entries []Entry) {
	device := writer.keys.identity.Device
	run := &v1.StoredRun{Count: uint32(count), User: device.User, DeviceId: device.DeviceId, Sealed: signed.Encode(record)}
	for _, d := range must(Unpack(batchOf(first, run))) {
		entries = append(entries, Entry{Room: roomID, Subject: subject, Sequence: d.Sequence, Message: d.GetMessage(), Item: d.Item})
	}
	return entries
}

func orders(count int) []Envelope {
	envelopes := numbered(count)
	for i := range envelopes {
		envelopes[i].ID = "canary-" + strconv.Itoa(i)
		envelopes[i].Headers = []*v1.Header{{Name: "customer", Value: "canary" + strconv.Itoa(i)}, {Name: "tracestate"}}
	}
	return envelopes
}

func TestARecordAndItsSingleMessagesAreTheSameMessages(t *testing.T) {
	w := newWorld(t, stored())
	reader := w.alice.NewReader()
	writer := w.writer(w.bob)
	for _, count := range []int{2, 5, RunMessagesMax} {
		first := uint64(11 + reader.seen)
		envelopes := orders(count)
		run := must(writer.Seal(envelopes, w.namer(w.bob)))
		record := decodeRecord(run.Body)
		if !bytes.Equal(signed.Encode(record), run.Body) || bytes.Contains(run.Body, []byte("canary")) {
			t.Errorf("the nodes get %q", run.Body)
		}

		apart := singles(writer, first, run)
		for i, e := range delivered(writer, first, record, count) {
			whole := must(reader.Open(t.Context(), e))
			single := must(reader.Open(t.Context(), apart[i]))
			isSame := isSameEnvelope(whole.Envelope, envelopes[i]) && isSameEnvelope(single.Envelope, envelopes[i])
			if !isSame || whole.Seed != single.Seed {
				t.Errorf("message %d of %d: found %v and %v", i, count, whole, single)
			}
		}
		w.reads(reader, delivered(writer, first+1, record, count)[1], "REPLAY customer tracestate")
	}
}

func TestNeitherANodeNorAMemberChangesARecord(t *testing.T) {
	w := newWorld(t, stored())
	writer := w.writer(w.bob)
	namer := w.namer(w.bob)
	genuine := decodeRecord(must(writer.Seal(orders(5), namer)).Body)
	other := decodeRecord(must(writer.Seal(orders(5), namer)).Body)

	// A member learns the run's key by reading any of its messages.
	member := w.alice.NewReader()
	w.reads(member, delivered(writer, 11, genuine, 5)[0], "0 customer tracestate")
	envelopes := orders(6)
	envelopes[4].Body = []byte("forged")
	var salts []byte
	for _, item := range append(genuine.Items, other.Items[0]) {
		salts = append(salts, item.Salt...)
	}
	_, forged := sealUnder(member.heads[0].content.Envelopes.Key, salts, envelopes, namer)

	bare := writer.newContent()
	var bareRecord *v1.SealedRun
	bare.Run, bareRecord = runOf(padded("0"), padded("1"))
	bareRecord.Head = must(writer.sealHead(bare, 2))

	type record = *v1.SealedRun
	for name, lie := range map[string]struct {
		count  int
		change func(record)
	}{
		"a member's item":      {5, func(r record) { r.Items[4] = forged.Items[4] }},
		"an altered item":      {5, func(r record) { r.Items[3].Ciphertext[0] ^= 1 }},
		"another salt":         {5, func(r record) { r.Items[3].Salt[0] ^= 1 }},
		"a short salt":         {5, func(r record) { r.Items[3].Salt = r.Items[3].Salt[1:] }},
		"another header":       {5, func(r record) { r.Items[3].Headers[0] = r.Items[2].Headers[0] }},
		"a dropped header":     {5, func(r record) { r.Items[3].Headers = r.Items[3].Headers[:1] }},
		"another run's item":   {5, func(r record) { r.Items[3] = other.Items[3] }},
		"reordered items":      {5, func(r record) { slices.Reverse(r.Items[2:4]) }},
		"a dropped first item": {4, func(r record) { r.Items = r.Items[1:] }},
		"a dropped last item":  {4, func(r record) { r.Items = r.Items[:4] }},
		"a missing item":       {5, func(r record) { r.Items = r.Items[:4] }},
		"no items":             {5, func(r record) { r.Items = nil }},
		"a repeated item":      {6, func(r record) { r.Items = append(r.Items, r.Items[4]) }},
		"an added item":        {6, func(r record) { r.Items = append(r.Items, forged.Items[5]) }},
		"an uncounted item":    {5, func(r record) { r.Items = append(r.Items, forged.Items[5]) }},
		"a low count":          {4, func(record) {}},
		"a high count":         {6, func(record) {}},
		"another head":         {5, func(r record) { r.Head = other.Head }},
		"a head with a place":  {5, func(r record) { r.Head.Run = &v1.RunPlace{} }},
		"a lone message":       {5, func(r record) { r.Head = sealedOf(sealAlone(writer, 0, nil, "alone")) }},
		"a run of bare bodies": {2, func(r record) { r.Head, r.Items = bareRecord.Head, bareRecord.Items }},
	} {
		changed := proto.CloneOf(genuine)
		lie.change(changed)
		// The second reader has the head already.
		for _, reader := range []*Reader{w.alice.NewReader(), member} {
			for i, e := range delivered(writer, 11, changed, lie.count) {
				opened := must(reader.Open(t.Context(), e))
				if opened.Unreadable == nil || opened.Unreadable.Refusal != string(Misbound) || opened.Body != nil || opened.ID != "" {
					t.Errorf("%s, message %d: found %v, expected MISBOUND", name, i, opened)
				}
			}
			w.reads(reader, delivered(writer, 11, genuine, 5)[1], "1 customer tracestate")
		}
	}

	w.reads(member, delivered(writer, 11, &v1.SealedRun{Items: genuine.Items}, 5)[2], "NOT_ENCRYPTED")
	genuine.Head.Ciphertext[9] ^= 1
	w.reads(member, delivered(writer, 11, genuine, 5)[2], "FORGED customer tracestate")
}

func TestARunOfAnImpossibleLengthIsRefused(t *testing.T) {
	long := make([]byte, 1<<10)
	for _, run := range []*v1.StoredRun{{Sealed: long}, {Count: RunMessagesMax + 1, Sealed: long}, {Count: 3}} {
		if _, err := Unpack(batchOf(1, run)); !errors.Is(err, fault.Corrupt) {
			t.Errorf("%d messages in %d bytes: found %v, expected CORRUPT", run.Count, len(run.Sealed), err)
		}
	}
}

func TestARunEndsBeforeItsRecordIsTooLarge(t *testing.T) {
	w := newWorld(t, stored())
	writer := w.writer(w.bob)
	// The name of a header stands both in the envelope and beside it.
	headers := slices.Repeat([]*v1.Header{{Name: strings.Repeat("n", 128)}}, 64)
	for expected, envelope := range map[int]Envelope{
		1: {Body: make([]byte, 1<<20)}, 3: {Body: make([]byte, 40<<10)}, 7: {Headers: headers},
	} {
		run := must(writer.Seal(slices.Repeat([]Envelope{envelope}, 100), w.namer(w.bob)))
		if run.Count != expected {
			t.Errorf("found %d messages in %d bytes, expected %d messages", run.Count, len(run.Body), expected)
		}
	}
}

func TestAReaderEnforcesTheLimitsInsideAnEnvelope(t *testing.T) {
	w := newWorld(t, &v1.RoomPolicy{Encrypt: true})
	writer := w.writer(w.bob)
	headers := func(count int, name string, bytes int) Envelope {
		return Envelope{Headers: slices.Repeat([]*v1.Header{{Name: name, Value: strings.Repeat("v", bytes)}}, count)}
	}
	for _, envelope := range []Envelope{
		{ID: strings.Repeat("i", shownIDBytesMax+1)},
		headers(HeadersMax+1, "a", 1), headers(1, "", 1), headers(1, "a\nb", 1),
		headers(1, "a", headerValueBytesMax+1), headers(4, "a", headerValueBytesMax),
	} {
		w.reads(w.alice.NewReader(), singles(writer, 0, must(writer.Seal([]Envelope{envelope}, nil)))[0], "MISBOUND")
	}
}

func TestAnEphemeralRoomGetsOnlyTheReadableHeaders(t *testing.T) {
	w := newWorld(t, &v1.RoomPolicy{Encrypt: true})
	writer := w.writer(w.bob)
	for count := 1; count <= 2; count++ {
		e := singles(writer, 0, must(writer.Seal(orders(count), nil)))[0]
		if headers := e.Message.Headers; len(headers) != 1 || headers[0].Name != "tracestate" {
			t.Errorf("the nodes get %v", headers)
		}
		w.reads(w.alice.NewReader(), e, "0 customer tracestate")
	}
}

func TestOnlyItsMessageOpensAReason(t *testing.T) {
	seed := newSeed(signed.Random(32), signed.Random(saltBytes))
	sealed := seed.SealReason(7, "no such customer")
	for _, c := range [][2]string{
		{seed.OpenReason(7, sealed), "no such customer"},
		{seed.OpenReason(7, "from a node"), "from a node"},
		{seed.OpenReason(8, sealed), UnreadableReason},
		{seed.OpenReason(7, sealed[:20]), UnreadableReason},
		{newSeed(seed.bytes[:32], nil).OpenReason(7, sealed), UnreadableReason},
		{Seed{}.OpenReason(7, Seed{}.sealReason(make([]byte, 24), 7, "forged")), UnreadableReason},
	} {
		if c[0] != c[1] {
			t.Errorf("found %q, expected %q", c[0], c[1])
		}
	}
}

// The parsers may refuse what protobuf tolerates, but must never read anything else than it.
func FuzzRecordsAndEnvelopesAreParsedAsByProtobuf(f *testing.F) {
	_, record := sealUnder(make([]byte, 32), make([]byte, 2*saltBytes), orders(2), nil)
	record.Head = &v1.SealedBody{SessionId: make([]byte, 32), Ciphertext: []byte("head")}
	for _, whole := range [][]byte{signed.Encode(record), orders(1)[0].appendTo(nil)} {
		for length := range len(whole) + 1 {
			f.Add(whole[:length])
		}
	}

	f.Fuzz(func(t *testing.T, encoded []byte) {
		discarding := proto.UnmarshalOptions{DiscardUnknown: true}
		if found, isValid := parseEnvelope(encoded); isValid {
			expected := &v1.Envelope{}
			err := discarding.Unmarshal(encoded, expected)
			if err != nil || !isSameEnvelope(found, Envelope{expected.Headers, expected.Id, expected.Body}) {
				t.Errorf("found %v, expected %v or %v", found, expected, err)
			}
		}

		if found := parseRecord(encoded, 2); found.head != nil {
			expected := &v1.SealedRun{}
			err := discarding.Unmarshal(encoded, expected)
			isSame := func(a recordItem, b *v1.RunItem) bool {
				return proto.Equal(&v1.RunItem{Salt: a.salt, Headers: a.headers, Ciphertext: a.ciphertext}, b)
			}
			if err != nil || !slices.EqualFunc(found.items, expected.Items, isSame) {
				t.Errorf("found %v, expected %v or %v", found.items, expected, err)
			}
			found.hashItems()
		}
	})
}
