// Command conformance is the Go driver of the conformance suite. docs/internals/conformance.md has its protocol.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"unibus"
	"unibus/otelunibus"
	"unibus/unibustest"
)

type object = map[string]any

type request struct {
	stateRequest

	ID, Target                                          int64
	Op, Profile, Room, Filter, User, Prefix, Name, Path string
	Consumer, Position, To, Rate, Owner, Traceparent    string
	Role                                                unibus.Role
	Encrypted, Stored, Signed, Quiet                    bool
	Lazy, Tracing, Details, Stream                      bool
	Credentials                                         *string
	Sequences                                           []uint64
	Body                                                []byte
	Headers                                             map[string]string
	Count, Size, Parallel                               int
	Sequence                                            uint64
	Start                                               json.RawMessage

	ShareHistory  bool           `json:"share_history"`
	UntilEnd      bool           `json:"until_end"`
	UntilEmpty    bool           `json:"until_empty"`
	InOrder       bool           `json:"in_order"`
	KeepFirst     bool           `json:"keep_first"`
	InParts       bool           `json:"in_parts"`
	FailFast      bool           `json:"fail_fast"`
	StopAfter     *int           `json:"stop_after"`
	TTLs          []milliseconds `json:"ttls_ms"`
	MessageID     *string        `json:"message_id"`
	ContentMax    *int64         `json:"content_max"`
	InFlight      int            `json:"in_flight"`
	DeliveriesMax int            `json:"deliveries_max"`
	Timeout       milliseconds   `json:"timeout_ms"`
	Delay         milliseconds   `json:"delay_ms"`
	AckWait       milliseconds   `json:"ack_wait_ms"`
	Retry         milliseconds   `json:"retry_ms"`
}

type milliseconds int64

func (m milliseconds) duration() time.Duration { return time.Duration(m) * time.Millisecond }

type driver struct {
	mu      sync.Mutex
	out     *json.Encoder
	bus     *unibus.Bus
	rooms   map[string]*unibus.Room
	states  map[*unibus.Room]*unibus.State
	cancels map[int64]context.CancelFunc
	events  []unibus.EventKind
	// questions holds the jobs for "reply", by their bodies.
	questions map[string]*unibus.Message
}

func main() {
	d := &driver{out: json.NewEncoder(os.Stdout), rooms: map[string]*unibus.Room{}}
	d.states = map[*unibus.Room]*unibus.State{}
	d.questions = map[string]*unibus.Message{}
	d.cancels = map[int64]context.CancelFunc{}
	for in := json.NewDecoder(os.Stdin); ; {
		var q request
		if in.Decode(&q) != nil {
			return
		}
		ctx, cancel := context.WithCancel(context.Background())
		d.locked(func() { d.cancels[q.ID] = cancel })
		go func() {
			defer cancel()
			result, err := d.run(ctx, q)
			d.locked(func() { delete(d.cancels, q.ID) })
			if err != nil {
				d.write(q, "error", describe(err))
			} else {
				d.write(q, "ok", result)
			}
		}()
	}
}

func (d *driver) locked(action func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	action()
}

func (d *driver) write(q request, kind string, value object) {
	d.locked(func() { d.out.Encode(object{"id": q.ID, kind: value}) })
}

func describe(err error) object {
	e, ok := errors.AsType[*unibus.Error](err)
	if !ok {
		e = &unibus.Error{Code: unibus.ErrInvalid, Message: err.Error()}
		e.Retry = unibus.RetryNever
		e.Happened = unibus.HappenedNone
	}
	described := object{"code": e.Code, "message": e.Message, "retry": e.Retry, "happened": e.Happened}
	described["remedy"] = e.Remedy
	if e.Code == unibus.ErrConditionFailed {
		described["revision"] = e.Revision
	}
	return described
}

func (d *driver) run(ctx context.Context, q request) (object, error) {
	var bus *unibus.Bus
	var room *unibus.Room
	d.locked(func() {
		bus = d.bus
		room = d.rooms[q.Room]
		if cancel := d.cancels[q.Target]; q.Op == "cancel" && cancel != nil {
			cancel()
		}
	})
	switch {
	case q.Op == "cancel":
		return object{}, nil
	case q.Op == "connect":
		return d.connect(ctx, q)
	case q.Op == "test_job":
		return describeJob(unibustest.Job(q.Body)), nil
	case q.Op == "sandbox":
		box := unibustest.New(endlessTest{})
		return object{"prefix": box.Prefix, "user": box.User("app"), "credentials": box.Credentials("app")}, nil
	case bus == nil:
		return nil, errors.New("not connected")
	}

	ctx = propagation.TraceContext{}.Extract(ctx, propagation.MapCarrier{"traceparent": q.Traceparent})
	var err error
	switch q.Op {
	case "wait_connected":
		return object{}, bus.WaitConnected(ctx)
	case "health":
		ctx, cancel := context.WithTimeout(ctx, q.Timeout.duration())
		defer cancel()
		return object{"healthy": bus.Health(ctx) == nil}, nil
	case "stats":
		stats := object{}
		encoded, _ := json.Marshal(bus.Stats())
		return stats, json.Unmarshal(encoded, &stats)
	case "events":
		kinds := []unibus.EventKind{}
		d.locked(func() { kinds = append(kinds, d.events...) })
		return object{"kinds": kinds}, nil
	case "close":
		ctx, cancel := context.WithTimeout(ctx, q.Timeout.duration())
		defer cancel()
		return object{}, bus.Close(ctx)
	case "list_rooms":
		rooms, err := bus.Rooms(ctx, q.Filter)
		subjects := []string{}
		for _, room := range rooms {
			subjects = append(subjects, room.Subject)
		}
		return object{"subjects": subjects}, err
	case "subscribe":
		return d.subscribe(ctx, bus, q)
	case "work", "ensure_consumer", "backlog", "dead_letters", "retry_dead", "drop_dead", "fetch":
		return d.inConsumer(ctx, bus, q)
	case "reply":
		return d.reply(ctx, q)
	case "ensure_room":
		room, err = bus.EnsureRoom(ctx, q.Room, roomOptions(q)...)
	default:
		if room == nil || q.Op == "room" {
			room, err = bus.Room(ctx, q.Room)
		}
	}
	if err != nil {
		return nil, err
	}
	d.locked(func() { d.rooms[q.Room] = room })
	return d.inRoom(ctx, room, q)
}

// endlessTest stands for a test that lasts as long as the driver.
type endlessTest struct{}

func (endlessTest) Helper()             {}
func (endlessTest) Cleanup(func())      {}
func (endlessTest) Fatal(values ...any) { log.Fatal(values...) }

func (d *driver) connect(ctx context.Context, q request) (object, error) {
	record := func(event unibus.ConnectionEvent) { d.locked(func() { d.events = append(d.events, event.Kind) }) }
	options := []unibus.ConnectOption{unibus.Profile(q.Profile), unibus.OnConnection(record)}
	if q.Credentials != nil {
		options = append(options, unibus.Credentials(*q.Credentials))
	}
	if q.Lazy {
		options = append(options, unibus.Lazy())
	}
	if q.Tracing {
		options = append(options, otelunibus.Tracing())
	}
	if q.Timeout > 0 {
		options = append(options, unibus.RetryFor(q.Timeout.duration()))
	}
	bus, err := unibus.Connect(ctx, options...)
	if err != nil {
		return nil, err
	}
	d.locked(func() {
		d.bus = bus
		clear(d.rooms)
	})
	return object{"user": bus.User()}, nil
}

func roomOptions(q request) (options []unibus.RoomOption) {
	if !q.Encrypted {
		options = append(options, unibus.Plaintext())
	}
	if !q.Stored {
		options = append(options, unibus.Ephemeral())
	}
	if q.Signed {
		options = append(options, unibus.Signed())
	}
	if q.ShareHistory {
		options = append(options, unibus.ShareHistory())
	}
	return options
}

func (d *driver) inRoom(ctx context.Context, room *unibus.Room, q request) (object, error) {
	switch q.Op {
	case "room", "ensure_room":
		return object{"subject": room.Subject(), "encrypted": room.Encrypted()}, nil
	case "remove_room":
		return object{}, room.Remove(ctx)
	case "members":
		members, err := room.Members(ctx)
		listed := []object{}
		for _, member := range members {
			listed = append(listed, object{"user": member.User, "role": member.Role})
		}
		return object{"members": listed}, err
	case "add_member":
		return object{}, room.AddMember(ctx, q.User, q.Role)
	case "remove_member":
		return object{}, room.RemoveMember(ctx, q.User)
	case "publish":
		var content unibus.Comparison
		ack, err := room.Publish(ctx, q.Body, append(publishOptions(q), unibus.Verdict(&content))...)
		answer := object{"sequence": ack.Sequence, "duplicate": ack.Duplicate}
		if ack.Schedule != "" {
			answer["schedule"] = ack.Schedule
			answer["due_ms"] = ack.Due.UnixMilli()
		}
		return withVerdict(answer, content), err
	case "publish_many":
		begun := time.Now()
		err := publishMany(ctx, room, q)
		return object{"seconds": time.Since(begun).Seconds()}, err
	case "serve":
		ready := unibus.OnReady(func() { d.write(q, "item", object{"ready": true}) })
		answer := func(ctx context.Context, m *unibus.Message) ([]byte, error) {
			if q.Details {
				d.write(q, "item", object{"request": details(ctx, m)})
				m.AddReplyHeader("served-by", "driver")
			}
			if q.InParts {
				return nil, streamWords(m)
			}
			return capitalise(m)
		}
		return object{}, room.Serve(ctx, answer, unibus.Parallel(q.Parallel), ready)
	case "request":
		return d.ask(ctx, room, q)
	case "put_file":
		content, err := os.Open(q.Path)
		if err != nil {
			return nil, err
		}
		defer content.Close()
		var verdict unibus.Comparison
		file, err := room.PutFile(ctx, q.Name, content, append(publishOptions(q), unibus.Verdict(&verdict))...)
		return withVerdict(object{"sequence": file.Sequence, "size": file.Size, "duplicate": file.Duplicate}, verdict), err
	case "get_file":
		file, err := download(ctx, room, q)
		return describeFile(&file), err
	}
	return d.inState(ctx, room, q)
}

func withVerdict(result object, content unibus.Comparison) object {
	if content != "" {
		result["content"] = content
	}
	return result
}

func publishOptions(q request) (options []unibus.PublishOption) {
	for _, name := range slices.Sorted(maps.Keys(q.Headers)) {
		options = append(options, unibus.WithHeader(name, q.Headers[name]))
	}
	if q.MessageID != nil {
		options = append(options, unibus.ID(*q.MessageID))
	}
	if q.KeepFirst {
		options = append(options, unibus.KeepFirst())
	}
	if q.TTL != nil {
		options = append(options, unibus.TTL(q.TTL.duration()))
	}
	if q.In != nil {
		options = append(options, unibus.Delay(q.In.duration()))
	}
	if q.At != nil {
		options = append(options, unibus.DelayUntil(time.UnixMilli(*q.At)))
	}
	return options
}

func download(ctx context.Context, room *unibus.Room, q request) (unibus.File, error) {
	if !q.Stream {
		return room.GetFile(ctx, q.Sequence, q.Path)
	}
	target, err := os.Create(q.Path)
	if err != nil {
		return unibus.File{}, err
	}
	defer target.Close()
	return room.CopyFile(ctx, q.Sequence, target)
}

func publishMany(ctx context.Context, room *unibus.Room, q request) error {
	var inFlight []*unibus.Pending
	dots := bytes.Repeat([]byte("."), q.Size)
	var body []byte
	for i := range q.Count {
		body = fmt.Appendf(body[:0], "%s-%d", q.Prefix, i)
		body = append(body, dots[min(len(body), q.Size):]...)
		var options []unibus.PublishOption
		if len(q.TTLs) > 0 {
			options = append(options, unibus.TTL(q.TTLs[i%len(q.TTLs)].duration()))
		}
		pending, err := room.Enqueue(ctx, body, options...)
		if err != nil {
			return err
		}
		inFlight = append(inFlight, pending)
		for ; len(inFlight) > 0 && (len(inFlight) >= q.InFlight || i == q.Count-1); inFlight = inFlight[1:] {
			if _, err := inFlight[0].Wait(ctx); err != nil {
				return err
			}
		}
	}
	return nil
}

// text makes an empty body a string instead of null.
func text(body []byte) []byte { return append([]byte{}, body...) }

func (d *driver) subscribe(ctx context.Context, bus *unibus.Bus, q request) (object, error) {
	options := []unibus.ReadOption{unibus.OnSubscribed(func() { d.write(q, "item", object{"ready": true}) })}
	var sequence uint64
	if string(q.Start) == `"earliest"` {
		options = append(options, unibus.Earliest())
	} else if json.Unmarshal(q.Start, &sequence) == nil {
		options = append(options, unibus.FromSequence(sequence))
	}
	options = append(options, unibus.AfterPosition(q.Position))
	if q.UntilEnd {
		options = append(options, unibus.UntilEnd())
	}

	count := 0
	for m, err := range bus.Messages(ctx, q.Filter, options...) {
		if cut, ok := errors.AsType[*unibus.CutError](err); ok {
			d.write(q, "item", object{"cut": object{"subject": cut.Subject, "sequence": cut.Sequence}})
			continue
		} else if err != nil {
			return nil, err
		}
		count++
		if !q.Quiet {
			d.write(q, "item", object{"message": describeMessage(m)})
		}
		time.Sleep(q.Delay.duration())
	}
	return object{"count": count}, nil
}

func headersOf(m *unibus.Message) object {
	headers := object{}
	for _, header := range m.Headers {
		headers[header.Name] = m.Header(header.Name)
	}
	return headers
}

func describeFile(file *unibus.File) object { return object{"name": file.Name, "size": file.Size} }

func details(ctx context.Context, m *unibus.Message) object {
	described := object{"headers": headersOf(m), "file": nil, "trace_id": nil}
	if m.File != nil {
		described["file"] = describeFile(m.File)
	}
	if span := trace.SpanContextFromContext(ctx); span.IsValid() {
		described["trace_id"] = span.TraceID().String()
	}
	return described
}

func describeMessage(m *unibus.Message) object {
	described := object{"subject": m.Subject, "sequence": m.Sequence, "user": m.User, "headers": headersOf(m)}
	described["position"] = m.Position()
	if m.ID != "" {
		described["id"] = m.ID
	}
	if m.File != nil {
		described["file"] = describeFile(m.File)
	}
	if body, err := m.Body(); err != nil {
		described["unreadable"] = describe(err)["code"]
	} else {
		described["body"] = text(body)
	}
	return described
}

func (d *driver) reply(ctx context.Context, q request) (object, error) {
	var m *unibus.Message
	d.locked(func() { m = d.questions[q.To] })
	if m == nil {
		return nil, errors.New("no such job")
	}
	ack, err := m.Reply(ctx, q.Body, unibus.ID(fmt.Sprintf("answer-%d-%d", m.Sequence, m.Time.UnixMilli())))
	return object{"sequence": ack.Sequence, "duplicate": ack.Duplicate}, err
}

func capitalise(m *unibus.Message) ([]byte, error) {
	body, err := m.Body()
	if bytes.HasPrefix(body, []byte("raise")) {
		return nil, fmt.Errorf("cannot answer %s", body)
	}
	for i, letter := range body {
		if 'a' <= letter && letter <= 'z' {
			body[i] -= 'a' - 'A'
		}
	}
	return body, err
}

func streamWords(m *unibus.Message) error {
	body, err := m.Body()
	if err != nil {
		return err
	}
	for word := range bytes.SplitSeq(body, []byte(" ")) {
		if string(word) == "raise" {
			return fmt.Errorf("cannot answer %s", body)
		}
		if err := m.WritePart(bytes.ToUpper(word)); err != nil {
			return err
		}
		time.Sleep(200 * time.Millisecond)
	}
	return nil
}

func (d *driver) ask(ctx context.Context, room *unibus.Room, q request) (object, error) {
	if q.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, q.Timeout.duration())
		defer cancel()
	}
	options := publishOptions(q)
	if q.FailFast {
		options = append(options, unibus.FailFast())
	}
	var show func([]byte)
	if q.InParts {
		show = func(part []byte) { d.write(q, "item", object{"part": object{"body": text(part)}}) }
	}
	reply, err := room.RequestInParts(ctx, q.Body, show, options...)
	if failed, hasFailed := errors.AsType[*unibus.ServiceError](err); hasFailed {
		return object{"service_error": true, "reason": failed.Reason}, nil
	} else if err != nil {
		return nil, err
	}
	body, err := reply.Body()
	return object{"body": text(body), "headers": headersOf(reply)}, err
}
