package main

// The loads of `unibusctl bench`, for NATS. Streams have three replicas in files, and publishers use their leader.

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"golang.org/x/sync/errgroup"
)

const (
	subject    = "bench"
	steadyRate = 5000
	// patience bounds each wait for the servers.
	patience = time.Minute
	// attemptTimeout ends a request that gets no answer, as while the servers elect their leader.
	attemptTimeout = 5 * time.Second
)

// body is random, so that compression gains nothing within it.
var body = func() []byte {
	body := make([]byte, bodyBytes)
	rand.Read(body)
	return body
}()

// natsLoad is one turn of NATS.
type natsLoad struct {
	ctx     context.Context
	servers natsServers
	turn
	// addCosts is set once the load has begun.
	addCosts func(figures) error

	connections []*nats.Conn
	// admin has created the stream, which the server at leader leads.
	admin  jetstream.JetStream
	leader int
}

func (l *natsLoad) close() {
	if l.admin != nil {
		l.admin.DeleteStream(l.ctx, subject)
	}
	for _, connection := range l.connections {
		connection.Close()
	}
}

// begin marks the start of the warm-up. This process is the client, so its costs count too.
func (l *natsLoad) begin() {
	l.addCosts = l.meter(append([]int{os.Getpid()}, l.servers.pids...))
}

// await repeats a step until it succeeds.
func (l *natsLoad) await(pause time.Duration, step func() error) error {
	for deadline := time.Now().Add(patience); ; time.Sleep(pause) {
		if err := step(); err == nil || time.Now().After(deadline) || l.ctx.Err() != nil {
			return err
		}
	}
}

// connect connects to the server that comes offset places after the stream's leader.
func (l *natsLoad) connect(offset int) (jetstream.JetStream, error) {
	var connection *nats.Conn
	err := l.await(200*time.Millisecond, func() (err error) {
		connection, err = nats.Connect(l.servers.urls[(l.leader+offset)%nodeCount])
		return err
	})
	if err != nil {
		return nil, err
	}
	l.connections = append(l.connections, connection)
	return jetstream.New(connection)
}

// createStream creates the stream, and returns a connection to its leader.
func (l *natsLoad) createStream() (js jetstream.JetStream, err error) {
	if l.admin, err = l.connect(0); err != nil {
		return nil, err
	}
	err = l.await(200*time.Millisecond, func() error {
		config := jetstream.StreamConfig{Name: subject, Replicas: nodeCount}
		ctx, cancel := context.WithTimeout(l.ctx, attemptTimeout)
		defer cancel()
		stream, err := l.admin.CreateStream(ctx, config)
		if err != nil {
			return err
		}
		_, err = fmt.Sscanf(stream.CachedInfo().Cluster.Leader, "n%d", &l.leader)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("create a stream: %w", err)
	}
	l.leader--
	return l.connect(0)
}

// follow calls receive for each message that is stored from now on, through the server at offset.
func (l *natsLoad) follow(offset int, receive jetstream.MessageHandler) error {
	js, err := l.connect(offset)
	if err != nil {
		return err
	}
	config := jetstream.OrderedConsumerConfig{DeliverPolicy: jetstream.DeliverNewPolicy}
	consumer, err := js.OrderedConsumer(l.ctx, subject, config)
	if err == nil {
		_, err = consumer.Consume(receive)
	}
	return err
}

// flood keeps inFlight messages of each publisher in flight while more returns true, and counts the acknowledgements.
func (l *natsLoad) flood(js jetstream.JetStream, publishers, inFlight int, more func() bool, acked *atomic.Int64) error {
	group, ctx := errgroup.WithContext(l.ctx)
	for range publishers {
		group.Go(func() error {
			var waiting []jetstream.PubAckFuture
			for {
				for len(waiting) < inFlight && more() {
					future, err := js.PublishAsync(subject, body)
					if err != nil {
						return err
					}
					waiting = append(waiting, future)
				}
				if len(waiting) == 0 {
					return nil
				}
				select {
				case <-waiting[0].Ok():
				case err := <-waiting[0].Err():
					return err
				case <-ctx.Done():
					return ctx.Err()
				}
				waiting = waiting[1:]
				acked.Add(1)
			}
		})
	}
	return group.Wait()
}

// rate runs a load for the warm-up and the turn, and returns the growth of a count per second of the turn.
func (l *natsLoad) rate(load func(isRunning func() bool) error, count func() int64) (figures, error) {
	l.begin()
	var isOver atomic.Bool
	measured := make(chan float64, 1)
	go func() {
		time.Sleep(l.warmup)
		begun, before := time.Now(), count()
		time.Sleep(l.duration)
		measured <- float64(count()-before) / time.Since(begun).Seconds()
		isOver.Store(true)
	}()
	err := load(func() bool { return !isOver.Load() })
	return figures{rate: <-measured}, err
}

// repeat lets each caller make one call after another, for the warm-up and the turn.
func (l *natsLoad) repeat(callers int, call func(caller int) error) (figures, error) {
	l.begin()
	begun := time.Now()
	took := make([][]float64, callers)
	var group errgroup.Group
	for caller := range callers {
		group.Go(func() error {
			for time.Since(begun) < l.warmup+l.duration {
				sent := time.Now()
				if err := call(caller); err != nil {
					return err
				}
				if sent.Sub(begun) > l.warmup {
					took[caller] = append(took[caller], time.Since(sent).Seconds()*1000)
				}
			}
			return nil
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}
	return l.summarise(slices.Concat(took...))
}

// summarise returns the figures of a turn from the latencies of its operations, in milliseconds.
func (l *natsLoad) summarise(took []float64) (figures, error) {
	if len(took) == 0 {
		return nil, errors.New("no call has begun during the turn")
	}
	slices.Sort(took)
	return figures{rate: float64(len(took)) / l.duration.Seconds(), p50: median(took), p99: took[len(took)*99/100]}, nil
}

func (l *natsLoad) publish() (figures, error) {
	js, err := l.createStream()
	if err != nil {
		return nil, err
	}
	var acked atomic.Int64
	return l.rate(func(isRunning func() bool) error { return l.flood(js, 8, 128, isRunning, &acked) }, acked.Load)
}

func (l *natsLoad) oneAtATime() (figures, error) {
	js, err := l.createStream()
	if err != nil {
		return nil, err
	}
	return l.repeat(1, func(int) error {
		_, err := js.Publish(l.ctx, subject, body)
		return err
	})
}

// endToEnd measures the time from when a message was due until a subscriber on another server has it.
func (l *natsLoad) endToEnd() (figures, error) {
	js, err := l.createStream()
	if err != nil {
		return nil, err
	}
	total := int(steadyRate * (l.warmup + l.duration).Seconds())
	origin := time.Now()
	latencies := make(chan float64, total)
	err = l.follow(1, func(message jetstream.Msg) {
		due := time.Duration(binary.LittleEndian.Uint64(message.Data()))
		latencies <- (time.Since(origin) - due).Seconds() * 1000
	})
	if err != nil {
		return nil, err
	}

	l.begin()
	first := time.Since(origin)
	for n := range total {
		due := first + time.Duration(n)*time.Second/steadyRate
		sleepPrecisely(due - time.Since(origin))
		stamped := slices.Clone(body)
		binary.LittleEndian.PutUint64(stamped, uint64(due))
		if _, err := js.PublishAsync(subject, stamped); err != nil {
			return nil, err
		}
	}
	var took []float64
	for len(took) < total {
		select {
		case latency := <-latencies:
			took = append(took, latency)
		case <-time.After(patience):
			return nil, fmt.Errorf("%d of %d messages have arrived", len(took), total)
		}
	}
	return l.summarise(took[int(steadyRate*l.warmup.Seconds()):])
}

// sleepPrecisely sleeps in the kernel, as `unibusctl bench` does. Go's timers may be a millisecond late, which would
// count as latency.
func sleepPrecisely(duration time.Duration) {
	if duration > 0 {
		length := syscall.NsecToTimespec(duration.Nanoseconds())
		for syscall.Nanosleep(&length, &length) == syscall.EINTR {
		}
	}
}

// requests returns a load of core NATS. Callers and repliers have connections of their own, and are spread over the
// servers: callers from n1 on, and repliers from the server at replierOffset on.
func requests(callers, repliers, replierOffset int) func(*natsLoad) (figures, error) {
	return func(l *natsLoad) (figures, error) {
		for n := range repliers {
			if err := l.echo(replierOffset + n); err != nil {
				return nil, err
			}
		}
		var connections []*nats.Conn
		for n := range callers {
			caller, err := l.connect(n)
			if err != nil {
				return nil, err
			}
			// A subscription takes a moment to reach the other servers.
			if err := l.await(20*time.Millisecond, func() error { return ask(caller.Conn()) }); err != nil {
				return nil, err
			}
			connections = append(connections, caller.Conn())
		}
		return l.repeat(callers, func(caller int) error { return ask(connections[caller]) })
	}
}

// echo starts a replier on the server at offset.
func (l *natsLoad) echo(offset int) error {
	replier, err := l.connect(offset)
	if err != nil {
		return err
	}
	_, err = replier.Conn().QueueSubscribe(subject, "echo", func(request *nats.Msg) { request.Respond(request.Data) })
	return errors.Join(err, replier.Conn().Flush())
}

func ask(caller *nats.Conn) error {
	reply, err := caller.Request(subject, body, attemptTimeout)
	if err == nil && !bytes.Equal(reply.Data, body) {
		return errors.New("a reply differs from its request")
	}
	return err
}
