package e2e

// These tests cover authors who break the protocol of docs/internals/state.md, and lies about firings.

import (
	"bytes"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/hex"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"unibus/internal/signed"
	"unibus/internal/timetable"
	v1 "unibus/v1"
)

const (
	keyKind      = v1.StateKind_STATE_KIND_KEY
	scheduleKind = v1.StateKind_STATE_KIND_SCHEDULE
	hourMs       = 3_600_000
)

func TestAnEntryIsSignedAsInRust(t *testing.T) {
	text := must(os.ReadFile("../../../../proto/tests/golden/row-state-entry.hex"))
	entry := &v1.StateEntry{}
	golden := must(hex.DecodeString(strings.Join(strings.Fields(string(text)), "")))
	if err := proto.Unmarshal(golden, entry); err != nil {
		t.Fatal(err)
	}
	at := place{bytes.Repeat([]byte{1}, 16), strings.Repeat("\x02", 16), entry.Kind, entry.Name}
	key := ed25519.NewKeyFromSeed(bytes.Repeat([]byte{42}, 32))
	if !bytes.Equal(ed25519.Sign(key, at.covered(entry.Content)), entry.Content.Signature) {
		t.Error("Go signs other bytes than Rust")
	}
}

func inBothRooms(t *testing.T, test func(*world)) {
	t.Run("encrypted", func(t *testing.T) { test(newWorld(t, stored())) })
	t.Run("signed", func(t *testing.T) { test(newWorld(t, &v1.RoomPolicy{Sign: true, Persist: true})) })
}

func (w *world) seals(keys *Keys) *Entries {
	if w.policy.Encrypt {
		return must(keys.NewEntries(roomID, Keyrings))
	}
	return must(keys.NewEntries(roomID, Signed))
}

// entry returns an entry with the name "name" and the body "body" as a node shows it.
func (w *world) entry(author *Keys, kind v1.StateKind, terms *v1.StateTerms) *v1.StateEntry {
	seals := w.seals(author)
	if err := seals.Renew(w.Context(), Sealed{Content: &v1.StateContent{Terms: terms}}); err != nil {
		w.Fatal(err)
	}
	var namer *Namer
	if w.policy.Encrypt && HasHidden(terms.Headers) {
		namer = w.namer(author)
	}
	content := must(seals.Seal(w.Context(), kind, "name", terms, []byte("body"), namer)).Content
	device := author.identity.Device
	return &v1.StateEntry{Kind: kind, Name: "name", User: device.User, DeviceId: device.DeviceId, Content: content}
}

func (w *world) opens(entry *v1.StateEntry, expected string) {
	w.Helper()
	opened, refusal, err := w.seals(w.alice).Open(w.Context(), entry)
	if found := string(opened.Body) + string(refusal); found != expected || err != nil {
		w.Errorf("found %q and %v, expected %q", found, err, expected)
	}
}

func signAgain(author *Keys, entry *v1.StateEntry) *v1.StateEntry {
	covered := place{cluster, roomID, entry.Kind, entry.Name}.covered(entry.Content)
	entry.Content.Signature = ed25519.Sign(author.identity.Signer, covered)
	return entry
}

func TestOnlyAMemberWhoMayPublishWritesAnEntry(t *testing.T) {
	inBothRooms(t, func(w *world) {
		earlier := w.entry(w.bob, keyKind, &v1.StateTerms{})
		w.opens(earlier, "body")
		w.opens(w.entry(w.eve, keyKind, &v1.StateTerms{}), "GHOST_SENDER")
		w.opens(w.entry(w.user("bob"), keyKind, &v1.StateTerms{}), "GHOST_SENDER")
		w.add(w.alice, about(v1.RosterOp_ROSTER_OP_ADD, w.eve, v1.RoomRole_ROOM_ROLE_READER))
		w.opens(w.entry(w.eve, keyKind, &v1.StateTerms{}), "GHOST_SENDER")
		w.opens(signAgain(w.eve, proto.CloneOf(earlier)), "FORGED")

		w.add(w.alice, about(v1.RosterOp_ROSTER_OP_REMOVE, w.bob, noRole))
		w.opens(w.entry(w.bob, keyKind, &v1.StateTerms{}), "GHOST_SENDER")
		w.opens(earlier, "body")
	})
}

func TestAnEntryOfAnotherRosterIsRefused(t *testing.T) {
	inBothRooms(t, func(w *world) {
		w.add(w.alice, about(v1.RosterOp_ROSTER_OP_ADD, w.eve, memberRole))
		forked := w.entry(w.bob, keyKind, &v1.StateTerms{})
		w.entries = w.entries[:2]
		w.opens(forked, "GHOST_SENDER")
	})
}

func TestAKeyringOfMessagesSealsNoEntry(t *testing.T) {
	w := newWorld(t, stored())
	entry := w.entry(w.bob, keyKind, &v1.StateTerms{})
	seals := w.seals(w.bob)
	seals.own = w.writer(w.bob).ownKeyring
	entry.Content = must(seals.Seal(w.Context(), keyKind, "name", &v1.StateTerms{}, nil, nil)).Content
	w.opens(entry, "BAD_CERT")
}

func TestASignedBodyThatDoesNotDecryptIsRefused(t *testing.T) {
	w := newWorld(t, stored())
	for _, size := range []int{0, 23, 44} {
		entry := w.entry(w.bob, keyKind, &v1.StateTerms{})
		entry.Content.Body = make([]byte, size)
		w.opens(signAgain(w.bob, entry), "FORGED")
	}
}

// schedule returns a schedule of bob with the header "kind".
func (w *world) schedule(times *v1.Timetable, signedMs uint64) *v1.StateEntry {
	headers := []*v1.Header{{Name: "kind", Value: "digest"}}
	return w.entry(w.bob, scheduleKind, &v1.StateTerms{Timetable: times, Headers: headers, SignedMs: signedMs})
}

// fire returns the message of a schedule as the nodes make it.
func fire(schedule *v1.StateEntry, sequence, dueMs uint64, more ...*v1.Header) Entry {
	proof := proto.CloneOf(schedule.Content)
	body := proof.Body
	proof.Body = nil
	if id := proof.Terms.KeyringId; id != nil {
		body = signed.Encode(&v1.SealedBody{SessionId: make([]byte, 32), Ciphertext: body, KeyringId: id})
	}
	headers := slices.Concat(proof.Terms.Headers,
		[]*v1.Header{{Name: scheduleHeader, Value: "name"}, {Name: dueHeader, Value: strconv.FormatUint(dueMs, 10)}},
		more,
		[]*v1.Header{{Name: proofHeader, Value: base64.StdEncoding.EncodeToString(signed.Encode(proof))}})
	message := &v1.StoredMessage{User: schedule.User, DeviceId: schedule.DeviceId, Headers: headers, Body: body}
	return Entry{Room: roomID, Subject: subject, Sequence: sequence, Message: message}
}

func (w *world) fires(reader *Reader, e Entry, expected Refusal) {
	w.Helper()
	opened := must(reader.Open(w.Context(), e))
	var found Refusal
	if opened.Unreadable != nil {
		found = Refusal(opened.Unreadable.Refusal)
	}
	isShown := string(opened.Body) == "body" && len(opened.Headers) == len(e.Message.Headers)-1
	if found != expected || isShown != (expected == "") {
		w.Errorf("found %q with the body %q, expected %q", found, opened.Body, expected)
	}
}

var hourly = &v1.Timetable{Times: &v1.Timetable_EveryMs{EveryMs: hourMs}}

func TestAScheduleHidesItsHeadersAndItsID(t *testing.T) {
	w := newWorld(t, stored())
	due := nowMs()
	terms := &v1.StateTerms{
		Timetable: &v1.Timetable{Times: &v1.Timetable_AtMs{AtMs: due}},
		Headers:   []*v1.Header{{Name: "kind", Value: "canary"}},
		Id:        "canary-1",
	}
	schedule := w.entry(w.bob, scheduleKind, terms)
	if stored := signed.Encode(schedule); bytes.Contains(stored, []byte("canary")) || schedule.Content.Terms.NamingKey == 0 {
		t.Errorf("the nodes get %v", schedule)
	}

	opened := must(w.alice.NewReader().Open(t.Context(), fire(schedule, 20, due)))
	if opened.ID != "canary-1" || opened.Headers[0].Value != "canary" || opened.Headers[1].Name != scheduleHeader {
		t.Errorf("found %v", opened.Envelope)
	}
}

func TestAnAlteredFiringIsRefused(t *testing.T) {
	inBothRooms(t, func(w *world) {
		due := nowMs() / hourMs * hourMs
		schedule := w.schedule(hourly, due-1)
		reader := w.alice.NewReader()
		for _, lie := range []func(*Entry){
			func(e *Entry) { e.Message.Headers[0].Value = "alarm" },
			func(e *Entry) { e.Message.Headers[1].Value = "other" },
			func(e *Entry) { e.Message.Headers[2].Value = "0" + e.Message.Headers[2].Value },
			func(e *Entry) { e.Message.Headers[3].Value = "?" },
			func(e *Entry) { e.Message.Headers = e.Message.Headers[1:] },
			func(e *Entry) { e.Message.Headers = e.Message.Headers[3:] },
			func(e *Entry) { e.Message.Body = []byte("other") },
			func(e *Entry) { e.IsEphemeral = true },
		} {
			e := fire(schedule, 20, due)
			e.Message = proto.CloneOf(e.Message)
			lie(&e)
			w.fires(reader, e, Forged)
		}
		missed := &v1.Header{Name: missedHeader, Value: "3"}
		w.fires(reader, fire(schedule, 20, due, &v1.Header{Name: "urgent", Value: "3"}), Forged)
		w.fires(reader, fire(schedule, 20, due, &v1.Header{Name: missedHeader, Value: "0"}), Forged)
		w.fires(reader, fire(schedule, 20, due, missed, missed), Forged)
		w.fires(reader, fire(w.entry(w.bob, keyKind, schedule.Content.Terms), 20, due), Forged)
		w.fires(reader, fire(schedule, 20, due, missed), "")
	})
}

func TestAScheduleFiresOnlyAtItsTimesAndOnce(t *testing.T) {
	inBothRooms(t, func(w *world) {
		now := nowMs()
		due := now / hourMs * hourMs
		reader := w.alice.NewReader()
		for _, times := range []*v1.Timetable{hourly, must(timetable.Compile("@hourly", "UTC", time.Now()))} {
			schedule := w.schedule(times, due-hourMs/2)
			w.fires(reader, fire(schedule, 20, due+1), Forged)
			w.fires(reader, fire(schedule, 20, due-2*hourMs), Forged)
			w.fires(reader, fire(schedule, 20, due+2*hourMs), KeyPending)
			w.fires(reader, fire(schedule, 20, due-hourMs), "")
			w.fires(reader, fire(schedule, 21, due), "")
			w.fires(reader, fire(schedule, 21, due), "")
			w.fires(reader, fire(schedule, 22, due), Replay)
		}

		delay := &v1.Timetable{Times: &v1.Timetable_AfterMs{AfterMs: hourMs}}
		w.fires(reader, fire(w.schedule(delay, now), 23, now), KeyPending)
		delayed := w.schedule(delay, now-hourMs)
		w.fires(reader, fire(delayed, 23, now), "")
		w.fires(reader, fire(delayed, 24, now+1), Replay)

		once := w.schedule(&v1.Timetable{Times: &v1.Timetable_AtMs{AtMs: due}}, now)
		w.fires(reader, fire(once, 25, due+1), Forged)
		w.fires(reader, fire(once, 25, due), "")
		w.fires(reader, fire(w.schedule(nil, now), 26, due), Forged)
	})
}

func TestTheScheduleOfAFormerMemberNoLongerFires(t *testing.T) {
	inBothRooms(t, func(w *world) {
		due := nowMs() / hourMs * hourMs
		schedule := w.schedule(hourly, due-2*hourMs)
		w.add(w.alice, about(v1.RosterOp_ROSTER_OP_REMOVE, w.bob, noRole))
		reader := w.alice.NewReader()
		w.fires(reader, fire(schedule, 19, due-hourMs), "")
		w.fires(reader, fire(schedule, 21, due), GhostSender)
	})
}

func TestDelayedMessagesHaveThePeriodsThatRustGivesThem(t *testing.T) {
	const hourMs = 3_600_000
	for expected, times := range map[uint64]*v1.Timetable{
		500_026 * hourMs:          {Times: &v1.Timetable_AfterMs{AfterMs: 25 * hourMs}},
		500_000*hourMs + hourMs/2: {Times: &v1.Timetable_AtMs{AtMs: 1}},
		0:                         {Times: &v1.Timetable_EveryMs{EveryMs: hourMs}},
	} {
		if found := delayPeriod(&v1.StateTerms{Timetable: times, SignedMs: 500_000 * hourMs}); found != expected {
			t.Errorf("%v: found the period %d, expected %d", times, found, expected)
		}
	}
}
