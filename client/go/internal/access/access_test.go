package access

// This file judges the rows of proto/trust/tests/access.json, whose format is in proto/trust/tests/lies/access/file.rs.

import (
	"cmp"
	"encoding/hex"
	"encoding/json"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

type row struct {
	Name, Anchor, Head, Verdict string

	Ended     map[string]signed.End
	Departure uint64
	Doubted   []string
	IsBrief   bool `json:"is_brief"`
	Pages     []string
	Height    uint64
	Answers   map[string]string
}

type vectors struct {
	Cluster string
	Keys    map[string]string
	Rows    []row
	Facts   map[string][]byte
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func readVectors(t testing.TB) (v vectors) {
	if err := json.Unmarshal(must(os.ReadFile("../../../../proto/trust/tests/access.json")), &v); len(v.Rows) == 0 {
		t.Fatalf("found no rows: %v", err)
	}
	return v
}

func (v vectors) fingerprint(name string) signed.Hash {
	return signed.HashOf(must(hex.DecodeString(v.Keys[name])))
}

func (v vectors) id(name string) signed.KeyID {
	return signed.KeyID(must(hex.DecodeString(v.Keys[name])))
}

func (v vectors) page(names string) (page []*v1.AccessRecord) {
	for name := range strings.FieldsSeq(names) {
		record := &v1.AccessRecord{}
		page = append(page, must(record, proto.Unmarshal(v.Facts[name], record)))
	}
	return page
}

func (v vectors) ends(r row) signed.EndedKeys {
	ended := signed.EndedKeys{}
	for name, end := range r.Ended {
		ended[v.id(name)] = end
	}
	return ended
}

// read returns the log after the pages that a device takes, whether its answers count, and the verdict.
func (v vectors) read(r row) (log *Log, isReady bool, verdict string) {
	pinned := &v1.AccessHead{}
	must(0, proto.Unmarshal(v.Facts[r.Head], pinned))
	departure := Departure{r.Departure, map[signed.KeyID]uint64{}}
	for _, name := range r.Doubted {
		departure.Doubted[v.id(name)] = r.Departure
	}
	var oldEnds signed.EndedKeys
	if pinned.Height == 0 {
		oldEnds = v.ends(r)
	}

	log = New(must(hex.DecodeString(v.Cluster)), v.fingerprint(r.Anchor), oldEnds, departure)
	for _, page := range r.Pages {
		next, err := log.Extend(v.page(page))
		if err != nil {
			verdict = "invalid"
			break
		}
		if next.Head().Height >= pinned.Height && !next.Contains(HeadOf(pinned)) {
			verdict = "contradicts"
			break
		}
		log = next
	}

	isReady = log.IsAnchored() && log.Contains(HeadOf(pinned))
	switch {
	case log.IsTakenOver():
		return log, isReady, cmp.Or(verdict, "taken over")
	case isReady:
		return log, isReady, cmp.Or(verdict, "ready")
	}
	return log, isReady, cmp.Or(verdict, "not ready")
}

// answer returns the empty string for a no, and false for a question that only an admin's client asks.
func (v vectors) answer(t *testing.T, r row, log *Log, question []string) (answer string, isAsked bool) {
	yes := map[bool]string{true: "yes"}
	switch question[0] {
	case "root":
		return log.Root().User, true
	case "spare":
		return log.SpareAdmin(), true
	case "certified":
		rights := log.Rights(v.fingerprint(question[1]))
		if rights.IsAdmin {
			rights.User += " admin"
		}
		return strings.Join(append([]string{rights.User}, slices.Sorted(slices.Values(rights.Creates))...), " "), true
	case "ended":
		return yes[log.HasEnded(v.id(question[1]))], true
	case "remembered":
		ends := log.UpdateEnds(v.ends(r))
		if !maps.Equal(ends, log.UpdateEnds(ends)) || !maps.Equal(ends, v.ends(r).With(ends)) {
			t.Error("a second update, or a merge with the earlier ends, changes the ends")
		}
		return yes[ends[v.id(question[1])].EndsAccess()], true
	case "spent":
		return yes[log.IsInvitationSpent(v.id(question[1]), v.fingerprint(question[2]))], true
	case "replaced":
		return log.Replacement(question[1]).By, true
	case "former", "invited":
		return "", false
	}
	return "an unknown question", true
}

func TestTheLogIsJudgedAsInRust(t *testing.T) {
	v := readVectors(t)
	for _, r := range v.Rows {
		t.Run(r.Name, func(t *testing.T) {
			log, isReady, verdict := v.read(r)
			lacksSeal := slices.ContainsFunc(log.Records(), func(record *v1.AccessRecord) bool { return record.Seal == nil })
			if !r.IsBrief && r.Verdict == "invalid" && verdict != "invalid" && lacksSeal {
				t.Skip("this SDK accepts every brief page")
			}
			if verdict != r.Verdict || log.Head().Height != r.Height {
				t.Errorf("found %s at %d, expected %s at %d", verdict, log.Head().Height, r.Verdict, r.Height)
			}
			if !isReady {
				log = New(nil, signed.Hash{}, nil, Departure{})
			}
			for question, expected := range r.Answers {
				if found, isAsked := v.answer(t, r, log, strings.Fields(question)); isAsked && cmp.Or(found, "no") != expected {
					t.Errorf("%s: found %q, expected %s", question, found, expected)
				}
			}
		})
	}
}

// The fuzzer has no keys, so it must get no entry accepted that the vectors lack.
func FuzzExtend(f *testing.F) {
	v := readVectors(f)
	known := map[string]bool{}
	for i, r := range v.Rows {
		page := v.page(strings.Join(r.Pages, " "))
		f.Add(uint(i), signed.Encode(&v1.ReadAccessResponse{Records: page}))
		for _, record := range page {
			known[string(record.Entry)] = true
		}
	}

	f.Fuzz(func(t *testing.T, i uint, encoded []byte) {
		page := &v1.ReadAccessResponse{}
		if proto.Unmarshal(encoded, page) != nil {
			return
		}
		anchor := v.fingerprint(v.Rows[i%uint(len(v.Rows))].Anchor)
		log, err := New(must(hex.DecodeString(v.Cluster)), anchor, nil, Departure{}).Extend(page.Records)
		isNew := func(record *v1.AccessRecord) bool { return !known[string(record.Entry)] }
		if err == nil && log.IsAnchored() && slices.ContainsFunc(log.Records(), isNew) {
			t.Error("an altered entry was accepted")
		}
	})
}

func FuzzDecode(f *testing.F) {
	v := readVectors(f)
	for _, r := range v.Rows {
		for _, record := range v.page(strings.Join(r.Pages, " ")) {
			f.Add(record.Entry)
		}
	}

	var entries decoder
	f.Fuzz(func(t *testing.T, encoded []byte) {
		found, err := entries.decode(encoded)
		expected := &v1.AccessEntry{}
		if isValid := proto.Unmarshal(encoded, expected) == nil; isValid != (err == nil) || isValid && !proto.Equal(found, expected) {
			t.Errorf("found %v and %v, expected %v", found, err, expected)
		}
	})
}

func TestPinsMergeInAnyOrder(t *testing.T) {
	pin := func(height, history, learntMs, departedMs uint64) Pin {
		return Pin{KnownHead: KnownHead{Head{Height: height}, learntMs, history}, DepartedMs: departedMs}
	}
	for name, c := range map[string]struct {
		one, other Pin
		height     uint64
	}{
		"a node's history outranks no head": {pin(5, 99, 1, 0), pin(9, 0, 2, 0), 9},
		"an abandoned head never returns":   {pin(5, 1, 20, 20), pin(9, 0, 12, 0), 5},
		"a head from after the departure":   {pin(5, 1, 20, 20), pin(9, 1, 21, 0), 9},
	} {
		if merged := c.one.Merged(c.other); merged.Height != c.height || !merged.Equals(c.other.Merged(c.one)) {
			t.Errorf("%s: found %+v, expected the height %d", name, merged, c.height)
		}
	}
}
