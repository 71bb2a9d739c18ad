package unibus

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"unibus/internal/e2e"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// described reads a number of messages, each as its id, its header "customer" and its body.
func described(t *testing.T, room *Room, count int) string {
	var found []string
	for m, err := range room.Messages(limited(t), Earliest()) {
		body := ok(ok(m, err).Content(t.Context(), 1<<10))
		if found = append(found, fmt.Sprintf("%s/%s/%s", m.ID, m.Header("customer"), body)); len(found) == count {
			break
		}
	}
	return strings.Join(found, " ")
}

func sentOf[T proto.Message](nodes *relay) (requests []T) {
	for _, request := range nodes.sent() {
		if request, isMeant := request.(T); isMeant {
			requests = append(requests, request)
		}
	}
	return requests
}

func TestNodesGetNoTextOfAnEncryptedRoom(t *testing.T) {
	ctx := limited(t)
	var nodes relay
	room := ok(connect(t, nodes.option()).EnsureRoom(ctx, unique("hidden.r")))
	ok(room.Publish(ctx, []byte("canary")))
	same(t, "calls for the naming key", len(sentOf[*v1.GetNamingKeyRequest](&nodes)), 0)

	customer := WithHeader("customer", "canary")
	for _, isRepeat := range []bool{false, true} {
		same(t, "message", ok(room.Publish(ctx, []byte("canary"), ID("canary-1"), customer)).Duplicate, isRepeat)
		same(t, "file", ok(room.PutFile(ctx, "canary", strings.NewReader("canary"), ID("canary-2"), customer)).Duplicate, isRepeat)
		same(t, "delayed", ok(room.Publish(ctx, []byte("canary"), ID("canary-3"), customer, Delay(0))).Duplicate, isRepeat)
	}
	fails(t, errorOf(room.Publish(ctx, []byte("other"), ID("canary-1"), customer)), ErrIDReused, "at sequence")
	described(t, room, 4)
	ok(ok(room.State(ctx)).Schedule(ctx, "once", After(0), []byte("canary"), ScheduleHeader("customer", "canary")))
	const expected = "//canary canary-1/canary/canary canary-2/canary/canary canary-3/canary/canary /canary/canary"
	same(t, "messages", described(t, room, 5), expected)

	consumer := room.Consumer("w", DeliveriesMax(1), OrderBy("customer"))
	done(consumer.Run(ctx, func(context.Context, *Message) error { return errors.New("canary") }, UntilEmpty()))
	var reasons []string
	for dead, err := range consumer.DeadLetters(ctx) {
		reasons = append(reasons, ok(dead, err).Reason)
	}
	same(t, "reasons", strings.Join(reasons, " "), "canary canary canary canary canary")

	for _, request := range nodes.sent() {
		if bytes.Contains(signed.Encode(request), []byte("canary")) {
			t.Errorf("the nodes get %T: %v", request, request)
		}
	}
	for _, request := range sentOf[*v1.PublishRequest](&nodes) {
		for _, m := range request.Messages {
			same(t, "unkeyed hashes", len(m.Id.GetReadableHashes()), 0)
		}
	}
}

func TestReadersGetTheIDExceptInASignedRoom(t *testing.T) {
	ctx := limited(t)
	for _, c := range []struct {
		options  []RoomOption
		expected string
	}{
		{nil, "a//now b/acme/later"},
		{[]RoomOption{Plaintext()}, "a//now b/acme/later"},
		{[]RoomOption{Plaintext(), Signed()}, "//now /acme/later"},
	} {
		room := ok(connect(t).EnsureRoom(ctx, unique("ids.r"), c.options...))
		ok(room.Publish(ctx, []byte("now"), ID("a")))
		name := ok(room.Publish(ctx, []byte("later"), ID("b"), WithHeader("customer", "acme"), Delay(2*time.Second))).Schedule

		// Signing the message again keeps its headers and its id. On a slow machine it has fired already.
		if _, err := ok(room.State(ctx)).Resume(ctx, name); !errors.Is(err, ErrNotFound) && !errors.Is(err, ErrConditionFailed) {
			done(err)
		}
		same(t, "messages", described(t, room, 2), c.expected)
	}
}

func TestGoAndRustHashAlikeAcrossChangesOfMembers(t *testing.T) {
	ctx := limited(t)
	bus := connect(t)
	room := ok(bus.EnsureRoom(ctx, unique("names.r"), ShareHistory()))
	subject := room.Subject()
	customer := WithHeader("Customer", "acme")
	user{}.ctl("pub", subject, "first", "--id", "order-1", "--header", "customer:acme")
	ok(room.Publish(ctx, []byte("second"), ID("order-2"), customer))
	later := ok(room.Publish(ctx, []byte("later"), ID("order-3"), Delay(time.Hour)))

	bob := newUser("bob")
	carol := newUser("carol")
	done(room.AddMember(ctx, carol.name, RoleMember))
	done(room.RemoveMember(ctx, carol.name))
	done(room.AddMember(ctx, bob.name, RoleMember))
	same(t, "repeat in Go", ok(room.Publish(ctx, []byte("first"), ID("order-1"), WithHeader("customer", "acme"))).Duplicate, true)
	user{}.ctl("pub", subject, "second", "--id", "order-2", "--header", "Customer:acme")
	repeat := user{}.ctl("pub", subject, "later", "--id", "order-3", "--in", "1h", "--json")
	same(t, "Rust's name of the delayed message", strings.Contains(repeat, later.Schedule), true)

	// Each user has ids of their own.
	bobs := ok(bob.connect(t).Room(ctx, subject))
	ok(bobs.Publish(ctx, []byte("third"), ID("order-1"), customer))
	same(t, "messages", texts(t, bobs), "first second third")
	same(t, "Rust's envelope", described(t, bobs, 1), "order-1/acme/first")

	var keys []string
	for _, delivery := range ok(bus.fetchRange(ctx, room.id, 1, 100)) {
		for _, header := range delivery.GetMessage().GetHeaders() {
			keys = append(keys, header.Value)
		}
	}
	if len(keys) != 3 || len(slices.Compact(slices.Clone(keys))) != 1 || keys[0] == "acme" {
		t.Errorf("found the ordering keys %q, expected three equal hashes", keys)
	}
}

func TestAnIDFromThePlaintextTimeOfARoomIsRecognised(t *testing.T) {
	ctx := limited(t)
	room := ok(connect(t).EnsureRoom(ctx, unique("names.r"), Plaintext()))
	first := ok(room.Publish(ctx, []byte("order"), ID("order-1")))
	policy := &v1.RoomPolicy{Encrypt: true, Persist: true}
	done(room.change(ctx, &v1.RosterEvent{Op: v1.RosterOp_ROSTER_OP_POLICY, Policy: policy, Keyrings: new(true)}))

	room = ok(connect(t).Room(ctx, room.Subject()))
	same(t, "a new id", ok(room.Publish(ctx, []byte("order"), ID("order-2"))).Duplicate, false)
	repeat := ok(room.Publish(ctx, []byte("order"), ID("order-1"), KeepFirst()))
	same(t, "the earlier id", fmt.Sprint(repeat.Duplicate, repeat.Sequence), fmt.Sprint(true, first.Sequence))
}

func TestAReasonIsReadableAsLongAsItsMessage(t *testing.T) {
	ctx := limited(t)
	var nodes liar
	room := ok(connect(t, nodes.option()).EnsureRoom(ctx, unique("reasons.r")))
	publishNumbers(ctx, room, 20)
	ok(room.Publish(ctx, []byte("20"), Delay(0)))
	described(t, room, 21)
	consumer := room.Consumer("w")
	giveUp := func(_ context.Context, m *Message) error { return DeadLetter("bad <" + string(m.body) + ">") }
	done(consumer.Run(ctx, giveUp, UntilEmpty()))

	listed := user{}.ctl("consumer", "dead", "list", room.Subject(), "w")
	if !strings.Contains(listed, "bad <7>") || !strings.Contains(listed, "bad <20>") {
		t.Errorf("Rust lists %s, expected the reasons", listed)
	}

	fetches := 0
	tell(&nodes, func(answer *v1.FetchRangeResponse) {
		fetches++
		answer.Deliveries[3].Entry = &v1.Delivery_Part{Part: &v1.StoredMessage{}}
	})
	count := 0
	for dead, err := range consumer.DeadLetters(ctx) {
		expected := fmt.Sprintf("bad <%d>", count)
		if count == 3 {
			expected = e2e.UnreadableReason
		}
		same(t, "reason", ok(dead, err).Reason, expected)
		count++
	}
	same(t, "dead letters and fetches", fmt.Sprint(count, fetches), "21 1")
}

// publishNumbers publishes "0", "1" and so on without waiting in between, each with its body as its id.
func publishNumbers(ctx context.Context, room *Room, count int) (acks []Ack) {
	var pending []*Pending
	for i := range count {
		pending = append(pending, ok(room.Enqueue(ctx, []byte(strconv.Itoa(i)), ID(strconv.Itoa(i)))))
	}
	for _, answer := range pending {
		acks = append(acks, ok(answer.Wait(ctx)))
	}
	return acks
}

func numbersFrom(first, end int) string {
	var numbers []string
	for i := first; i < end; i++ {
		numbers = append(numbers, strconv.Itoa(i))
	}
	return strings.Join(numbers, " ")
}

func TestReadersAndWorkersTakeRecords(t *testing.T) {
	ctx := limited(t)
	records := map[string]int{}
	nodes := relay{lie: func(method string, answer proto.Message) {
		if batched, hasBatch := answer.(interface{ GetBatch() *v1.DeliveryBatch }); hasBatch {
			for _, delivery := range batched.GetBatch().GetDeliveries() {
				records[method] += int(delivery.GetRun().GetCount())
			}
		}
	}}
	room := ok(connect(t, nodes.option()).EnsureRoom(ctx, unique("runs.r")))
	acks := publishNumbers(ctx, room, 200)

	var positions []string
	for m, err := range room.Messages(ctx, Earliest(), UntilEnd()) {
		same(t, "sequence", ok(m, err).Sequence, acks[len(positions)].Sequence)
		same(t, "id", m.ID, strconv.Itoa(len(positions)))
		positions = append(positions, m.Position())
	}
	var rest []string
	for m, err := range room.Messages(ctx, AfterPosition(positions[100]), UntilEnd()) {
		rest = append(rest, string(ok(ok(m, err).Body())))
	}
	same(t, "after a position in a run", strings.Join(rest, " "), numbersFrom(101, 200))

	consumer := room.Consumer("w")
	batch := ok(consumer.Fetch(ctx, 100, time.Second))
	done(batch.Retry(ctx, time.Millisecond, "again", batch.Jobs[50]))
	done(batch.Release(ctx, slices.Delete(batch.Jobs, 50, 51)...))
	deliveries := make([]int, 200)
	done(consumer.Run(ctx, func(_ context.Context, m *Message) error {
		deliveries[numberOf(m)] += m.Deliveries
		return nil
	}, UntilEmpty()))
	expected := slices.Repeat([]int{1}, 200)
	expected[50] = 2
	same(t, "deliveries", fmt.Sprint(deliveries), fmt.Sprint(expected))

	nodes.mu.Lock()
	defer nodes.mu.Unlock()
	if records[v1.MessageService_Subscribe_FullMethodName] == 0 || records[v1.ConsumerService_Fetch_FullMethodName] == 0 {
		t.Errorf("found %v messages in records, expected some for each method", records)
	}
}

func TestARepeatedRequestMayBeginInsideARun(t *testing.T) {
	ctx := limited(t)
	hasCut := false
	nodes := relay{lie: func(_ string, answer proto.Message) {
		if published, isMeant := answer.(*v1.PublishResponse); isMeant && !hasCut && len(published.Outcomes) == 1 {
			if hasCut = published.Outcomes[0].Count > 3; hasCut {
				published.Outcomes[0].Count = 3
			}
		}
	}}
	room := ok(connect(t, nodes.option()).EnsureRoom(ctx, unique("runs.r")))
	acks := publishNumbers(ctx, room, 200)

	isInside := func(request *v1.PublishRequest) bool {
		return len(request.Messages) > 0 && request.Messages[0].GetRunPosition() == 3
	}
	same(t, "a request begins inside a run", slices.ContainsFunc(sentOf[*v1.PublishRequest](&nodes), isInside), true)
	same(t, "last sequence", acks[199].Sequence, acks[0].Sequence+199)
	same(t, "messages", texts(t, room), numbersFrom(0, 200))
}

func TestARunMayHaveDuplicates(t *testing.T) {
	ctx := limited(t)
	room := ok(connect(t).EnsureRoom(ctx, unique("runs.r")))
	first := publishNumbers(ctx, room, 30)
	for i, ack := range publishNumbers(ctx, room, 100) {
		same(t, "duplicate", ack.Duplicate && ack.Sequence == first[i].Sequence, i < 30)
	}
	same(t, "messages", texts(t, room), numbersFrom(0, 100))
}

func TestAPublisherOutlastsItsSession(t *testing.T) {
	ctx := limited(t)
	room := ok(connect(t).EnsureRoom(ctx, unique("runs.r")))
	publishNumbers(ctx, room, 11_000)
	same(t, "all are read in order", texts(t, room) == numbersFrom(0, 11_000), true)
}

func BenchmarkPipelinedPublishing(b *testing.B) {
	ctx := b.Context()
	bus := ok(Connect(ctx))
	defer bus.Close(ctx)
	for _, size := range []int{128, 1 << 10} {
		b.Run(strconv.Itoa(size), func(b *testing.B) {
			room := ok(bus.EnsureRoom(ctx, unique("speed.r")))
			body := make([]byte, size)
			var window [1024]*Pending
			for i := 0; b.Loop(); i++ {
				if oldest := window[i%len(window)]; oldest != nil {
					ok(oldest.Wait(ctx))
				}
				window[i%len(window)] = ok(room.Enqueue(ctx, body))
			}
		})
	}
}
