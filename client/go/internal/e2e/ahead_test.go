package e2e

import (
	"fmt"
	"runtime"
	"slices"
	"strconv"
	"testing"

	"google.golang.org/protobuf/proto"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

// readAll opens entries with a new reader. It returns each result as a text, and the number of prechecks.
func (w *world) readAll(entries []Entry, isAnnounced bool) (results []string, prechecks int) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(4))
	reader := w.alice.NewReader()
	if isAnnounced {
		// The first entry is no message.
		deliveries := []Delivered{{Delivery: &v1.Delivery{}}}
		for _, e := range entries {
			deliveries = append(deliveries, Delivered{&v1.Delivery{Entry: &v1.Delivery_Message{Message: e.Message}}, e.Item})
		}
		reader.ReadAhead(deliveries)
		defer reader.EndReadAhead()
	}

	for _, e := range entries {
		opened := must(reader.Open(w.Context(), e))
		results = append(results, fmt.Sprint(string(opened.Body), len(opened.Headers), opened.Unreadable))
		if reader.ahead.prechecks != nil {
			prechecks++
		}
	}
	return results, prechecks
}

func (w *world) readsTheSameAhead(entries []Entry, expectedPrechecks int) {
	w.Helper()
	expected, _ := w.readAll(entries, false)
	found, prechecks := w.readAll(entries, true)
	if !slices.Equal(found, expected) || prechecks != expectedPrechecks {
		w.Errorf("found %q with %d prechecks, expected %q with %d", found, prechecks, expected, expectedPrechecks)
	}
}

// withLies puts a replay, a changed body and a false sender among the later entries.
func withLies(entries []Entry) []Entry {
	for _, at := range []int{20, 30, 40} {
		entries[at].Message = proto.CloneOf(entries[at].Message)
	}
	entries[20].Message = proto.CloneOf(entries[19].Message)
	body := entries[30].Message.Body
	body[len(body)/2] ^= 1
	entries[40].Message.User = "alice"
	return entries
}

func TestSingleMessagesAreVerifiedAheadWithTheSameResults(t *testing.T) {
	w := newWorld(t, stored())
	writer := w.writer(w.bob)
	stranger := w.writer(w.eve)
	var entries []Entry
	for i := range 100 {
		entries = append(entries, seal(writer, uint64(11+i), strconv.Itoa(i)))
	}
	entries[50] = withSealed(entries[50], func(b *v1.SealedBody) { b.Ciphertext[len(b.Ciphertext)-1] ^= 1 })
	entries[60] = withSealed(entries[60], func(b *v1.SealedBody) { b.SessionId = stranger.session.ID })
	entries[70] = seal(stranger, entries[70].Sequence, "stranger")
	entries[80].Message.Body = []byte("plaintext")
	entries = append(entries, sealMany(writer, 111, 5)...)
	w.readsTheSameAhead(withLies(entries), len(entries)-signaturesAloneMax)
}

func TestSignedMessagesAreVerifiedAheadWithTheSameResults(t *testing.T) {
	w := newWorld(t, &v1.RoomPolicy{Sign: true, Persist: true})
	signer := w.bob.NewSigner(roomID)
	var entries []Entry
	for i := range 50 {
		body := []byte(strconv.Itoa(i))
		message := &v1.StoredMessage{User: "bob", DeviceId: w.bob.identity.Device.DeviceId, Body: body}
		message.Headers = signer.Sign(nil, body)
		entries = append(entries, Entry{Room: roomID, Subject: subject, Sequence: uint64(11 + i), Message: message})
	}
	w.readsTheSameAhead(withLies(entries), len(entries)-signaturesAloneMax)
}

func TestFiringsAreVerifiedAheadWithTheSameResults(t *testing.T) {
	inBothRooms(t, func(w *world) {
		var entries []Entry
		for i := range uint64(50) {
			dueMs := nowMs() - i
			schedule := w.schedule(&v1.Timetable{Times: &v1.Timetable_AtMs{AtMs: dueMs}}, dueMs-1000*i)
			entries = append(entries, fire(schedule, 11+i, dueMs))
		}
		w.readsTheSameAhead(withLies(entries), len(entries)-signaturesAloneMax)
	})
}

func TestOnlyManyRunsStartHelpers(t *testing.T) {
	w := newWorld(t, stored())
	w.readsTheSameAhead(sealMany(w.writer(w.bob), 11, runMessagesAheadMin), 0)
	w.readsTheSameAhead(withLies(sealMany(w.writer(w.bob), 11, 256)), 255)
}

func TestRecordsAreVerifiedAheadWithTheSameResults(t *testing.T) {
	w := newWorld(t, stored())
	writer := w.writer(w.bob)
	var records []*v1.SealedRun
	for range 4 {
		records = append(records, decodeRecord(must(writer.Seal(numbered(RunMessagesMax), nil)).Body))
	}
	records[1].Items[7].Ciphertext[0] ^= 1
	records[2].Head.Ciphertext[9] ^= 1
	deliver := func() (entries []Entry) {
		for _, record := range records {
			entries = append(entries, delivered(writer, uint64(11+len(entries)), record, RunMessagesMax)...)
		}
		return entries
	}

	expected, _ := w.readAll(deliver(), false)
	if found, prechecks := w.readAll(deliver(), true); !slices.Equal(found, expected) || prechecks != 255 {
		t.Errorf("found %q with %d prechecks, expected %q with 255", found, prechecks, expected)
	}
}

func TestAnUnchangedEntryIsVerifiedOnceAndJudgedEachTime(t *testing.T) {
	inBothRooms(t, func(w *world) {
		w.add(w.alice, about(v1.RosterOp_ROSTER_OP_ADD, w.eve, v1.RoomRole_ROOM_ROLE_READER))
		genuine := w.entry(w.bob, keyKind, &v1.StateTerms{})
		ghosts := w.entry(w.eve, keyKind, &v1.StateTerms{})
		seals := w.seals(w.alice)
		opens := func(entry *v1.StateEntry, expected string) {
			w.Helper()
			opened, refusal, err := seals.Open(w.Context(), proto.CloneOf(entry))
			if found := string(opened.Body) + string(refusal); found != expected || err != nil {
				w.Errorf("found %q and %v, expected %q", found, err, expected)
			}
		}

		opens(genuine, "body")
		opens(ghosts, "GHOST_SENDER")
		first := seals.keyrings.verified.verifications
		opens(genuine, "body")
		opens(ghosts, "GHOST_SENDER")
		if again := seals.keyrings.verified.verifications - first; first == 0 || again != 0 {
			w.Errorf("found %d verifications and then %d, expected some and then none", first, again)
		}

		for _, change := range []func(*v1.StateEntry){
			func(e *v1.StateEntry) { e.Name = "other" },
			func(e *v1.StateEntry) { e.Content.Body[0] ^= 1 },
			func(e *v1.StateEntry) { e.Content.Terms.Basis++ },
			func(e *v1.StateEntry) { e.Content.Signature[0] ^= 1 },
		} {
			changed := proto.CloneOf(genuine)
			change(changed)
			opens(changed, "FORGED")
			opens(changed, "FORGED")
		}
		if w.policy.Sign {
			changed := proto.CloneOf(genuine)
			changed.Content.Actor.UserKey = w.alice.identity.UserKey
			changed.User = "alice"
			opens(changed, "FORGED")
		}
	})
}

func TestTheVerifiedSetIsBoundedAndKeepsWhatIsInUse(t *testing.T) {
	var set verifiedSet
	valid := func() bool { return true }
	for range 3 * verifiedMax {
		set.check(valid, []byte("in use"))
		set.check(valid, signed.Random(16))
	}
	if size := len(set.current) + len(set.previous); size > 2*verifiedMax || set.verifications != 1+3*verifiedMax {
		t.Errorf("found %d hashes after %d verifications", size, set.verifications)
	}
}
