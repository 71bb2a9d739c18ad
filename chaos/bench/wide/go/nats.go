package main

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	replicas       = 3
	requestTimeout = 10 * time.Second
	// While the servers start and elect their leader, a request gets an error or no answer.
	attemptTimeout = 500 * time.Millisecond
	attemptPause   = 20 * time.Millisecond
	startTimeout   = time.Minute
)

// natsSystem has no locks, and no row asks for one.
type natsSystem struct {
	system
	connection *nats.Conn
	js         jetstream.JetStream
	keys       jetstream.KeyValue
	files      jetstream.ObjectStore
}

// eventually repeats a step until it succeeds.
func eventually[T any](step func(context.Context) (T, error)) T {
	for deadline := time.Now().Add(startTimeout); ; time.Sleep(attemptPause) {
		attempt, cancel := context.WithTimeout(ctx, attemptTimeout)
		value, err := step(attempt)
		cancel()
		if err == nil || time.Now().After(deadline) {
			return must(value, err)
		}
	}
}

func connectNATS() system {
	connection := eventually(func(context.Context) (*nats.Conn, error) { return nats.Connect(os.Getenv("NATS_URL")) })
	return &natsSystem{connection: connection, js: must(jetstream.New(connection))}
}

func (n *natsSystem) create(room string) {
	config := jetstream.StreamConfig{Name: room, Subjects: []string{room}, Replicas: replicas}
	if turn.Load == "delay" {
		config.AllowMsgSchedules = true
		config.Subjects = append(config.Subjects, room+".*")
	}
	eventually(func(attempt context.Context) (jetstream.Stream, error) {
		// An earlier row may have created the stream in another language, with other defaults.
		if stream, err := n.js.Stream(attempt, room); err == nil && stream.CachedInfo().Cluster.Leader != "" {
			return stream, nil
		}
		return n.js.CreateStream(attempt, config)
	})
}

func (n *natsSystem) publish(room string, body []byte, id string) {
	var options []jetstream.PublishOpt
	if id != "" {
		options = append(options, jetstream.WithMsgID(id))
	}
	must(n.js.Publish(ctx, room, body, options...))
}

func (n *natsSystem) enqueue(room string, body []byte, key string) func() {
	message := &nats.Msg{Subject: room, Data: body}
	if key != "" {
		message.Header = nats.Header{"key": {key}}
	}
	future := must(n.js.PublishMsgAsync(message))
	return func() {
		select {
		case <-future.Ok():
		case err := <-future.Err():
			check(err)
		}
	}
}

func (n *natsSystem) read(room string, each func()) {
	reader := must(n.js.OrderedConsumer(ctx, room, jetstream.OrderedConsumerConfig{FilterSubjects: []string{room}}))
	must(reader.Consume(func(jetstream.Msg) { each() }))
}

// work has one handler, which also keeps the order of each key.
func (n *natsSystem) work(room string, each func([]byte)) {
	worker := must(n.js.CreateConsumer(ctx, room, jetstream.ConsumerConfig{Durable: turn.Name}))
	must(worker.Consume(func(job jetstream.Msg) {
		each(job.Data())
		check(job.Ack())
	}))
}

func (n *natsSystem) schedule(room, name string, body []byte) {
	due := time.Now().Add(delay).UTC().Format(time.RFC3339Nano)
	header := nats.Header{"Nats-Schedule": {"@at " + due}, "Nats-Schedule-Target": {room}}
	must(n.js.PublishMsg(ctx, &nats.Msg{Subject: room + "." + name, Header: header, Data: body}))
}

func (n *natsSystem) createService(string) {}

func (n *natsSystem) serve(room string) {
	must(n.connection.QueueSubscribe(room, "echo", func(request *nats.Msg) { check(request.Respond(request.Data)) }))
}

// request repeats a request until the replier's subscription has reached this server, which is during the warm-up.
func (n *natsSystem) request(room string, body []byte) {
	_, err := n.connection.Request(room, body, requestTimeout)
	for errors.Is(err, nats.ErrNoResponders) {
		time.Sleep(attemptPause)
		_, err = n.connection.Request(room, body, requestTimeout)
	}
	check(err)
}

func (n *natsSystem) openKeys(room string) {
	n.keys = must(n.js.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: room, Replicas: replicas}))
}

func (n *natsSystem) put(key string, value []byte) { must(n.keys.Put(ctx, key, value)) }

// get may ask a replica that does not have the key yet.
func (n *natsSystem) get(key string) {
	if _, err := n.keys.Get(ctx, key); !errors.Is(err, jetstream.ErrKeyNotFound) {
		check(err)
	}
}

func (n *natsSystem) watch(each func()) {
	watcher := must(n.keys.WatchAll(ctx, jetstream.UpdatesOnly()))
	go func() {
		for range watcher.Updates() {
			each()
		}
	}()
}

func (n *natsSystem) createFiles(room string) {
	n.files = must(n.js.CreateObjectStore(ctx, jetstream.ObjectStoreConfig{Bucket: room, Replicas: replicas}))
}

func (n *natsSystem) putFile(_ string, content []byte) func() {
	must(n.files.Put(ctx, jetstream.ObjectMeta{Name: "file"}, bytes.NewReader(content)))
	return func() { must(io.Copy(io.Discard, must(n.files.Get(ctx, "file")))) }
}
