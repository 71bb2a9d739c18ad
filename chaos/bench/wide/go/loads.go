package main

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"io"
	"log"
	"net/http"
	"time"
)

const (
	inFlightMax      = 1000
	inFlightBytesMax = 8 << 20
	orderingKeys     = 100
	writtenKeys      = 1000
	readKeys         = 100
	subscribers      = 5
	sharingWorkers   = 4
	delay            = 100 * time.Millisecond
	// Messages that are on their way at the end of a turn get this many times its length to arrive.
	drainShare = 10
)

// Each load prepares its rooms and connections, and returns the part that is timed.
var loads = map[string]func(body []byte) timed{
	"publish":  publishLoad,
	"rooms":    roomsLoad,
	"pipe":     pipeLoad,
	"live":     liveLoad,
	"fanout":   fanoutLoad,
	"delay":    delayLoad,
	"replay":   replayLoad,
	"work":     workLoad,
	"relay":    relayLoad,
	"share":    shareLoad,
	"request":  requestLoad,
	"put":      putLoad,
	"get":      getLoad,
	"watch":    watchLoad,
	"lock":     lockLoad,
	"upload":   uploadLoad,
	"download": downloadLoad,
	"gate":     gateLoad,
}

// newBody returns random letters, because `sub --lines` prints only text.
func newBody() []byte {
	body := make([]byte, turn.Size)
	rand.Read(body)
	for at := range body {
		body[at] = '@' + body[at]%63
	}
	return body
}

// withRoom returns the producer's connection, after creating the turn's room.
func withRoom() system {
	a := connect(producer)
	a.create(turn.Room)
	return a
}

func withKeys(user string) system {
	connection := connect(user)
	connection.openKeys(turn.Room)
	return connection
}

func publishLoad(body []byte) timed {
	a := withRoom()
	return loop(func(_ int, serial int64) {
		id := ""
		if turn.HasIDs {
			id = fmt.Sprint(turn.Name, "-", serial)
		}
		a.publish(turn.Room, body, id)
	})
}

func roomsLoad(body []byte) timed {
	a := connect(producer)
	rooms := make([]string, turn.Tasks)
	repeat(turn.Tasks, 0, func(task int, _ int64) {
		rooms[task] = fmt.Sprint(turn.Room, ".", task)
		a.create(rooms[task])
	})
	return loop(func(task int, _ int64) { a.publish(rooms[task], body, "") })
}

// pipe publishes with many messages in flight, and returns their number once all are acknowledged.
func pipe(a system, body []byte, duration time.Duration) int64 {
	waits := make(chan func(), min(inFlightMax, inFlightBytesMax/len(body)))
	count := repeat(1, duration, func(_ int, serial int64) {
		if len(waits) == cap(waits) {
			(<-waits)()
		}
		key := ""
		if turn.HasKeys {
			key = fmt.Sprint(serial % orderingKeys)
		}
		waits <- a.enqueue(turn.Room, body, key)
	})
	for len(waits) > 0 {
		(<-waits)()
	}
	return count
}

func pipeLoad(body []byte) timed {
	a := withRoom()
	if turn.Count == 0 {
		a.publish(turn.Room, body, "")
	}
	return func() int64 { return pipe(a, body, limit(1)) }
}

func liveLoad(body []byte) timed {
	a := withRoom()
	arrived := make(chan struct{}, 1)
	connect(consumer).read(turn.Room, func() { arrived <- struct{}{} })
	return loop(func(int, int64) {
		wait := a.enqueue(turn.Room, body, "")
		<-arrived
		wait()
	})
}

func fanoutLoad(body []byte) timed {
	a := withRoom()
	deliveries := newCounter()
	for range subscribers {
		connect(consumer).read(turn.Room, deliveries.add)
	}
	// Subscribers fall behind the publisher, so it stops after half of the turn.
	return func() int64 { return deliveries.await(subscribers*pipe(a, body, limit(0.5)), limit(drainShare)) }
}

func delayLoad(body []byte) timed {
	a := withRoom()
	a.openKeys(turn.Room)
	deliveries := newCounter()
	connect(consumer).read(turn.Room, deliveries.add)
	schedule := func(_ int, serial int64) { a.schedule(turn.Room, fmt.Sprint("s", serial), body) }
	return func() int64 { return deliveries.await(repeat(turn.Tasks, limit(1), schedule), delay+limit(drainShare)) }
}

// consume returns a load that starts a reader or a worker, and ends with the backlog or the time limit.
func consume(start func(done func())) timed {
	return func() int64 {
		messages := newCounter()
		start(messages.add)
		return messages.await(turn.Count, limit(1))
	}
}

func replayLoad([]byte) timed {
	b := connect(consumer)
	return consume(func(done func()) { b.read(turn.Room, done) })
}

func workLoad([]byte) timed {
	b := connect(consumer)
	return consume(func(done func()) { b.work(turn.Room, func([]byte) { done() }) })
}

func relayLoad(body []byte) timed {
	b := connect(consumer)
	b.create(turn.Name)
	b.publish(turn.Name, body, "")
	return consume(func(done func()) {
		b.work(turn.Room, func(job []byte) {
			b.publish(turn.Name, job, fmt.Sprint("result-", serials.Add(1)))
			done()
		})
	})
}

func shareLoad([]byte) timed {
	var workers []system
	for range sharingWorkers {
		workers = append(workers, connect(consumer))
	}
	return consume(func(done func()) {
		for _, worker := range workers {
			worker.work(turn.Room, func([]byte) {
				time.Sleep(time.Second)
				done()
			})
		}
	})
}

func requestLoad(body []byte) timed {
	a := connect(producer)
	a.createService(turn.Room)
	connect(consumer).serve(turn.Room)
	return loop(func(int, int64) { a.request(turn.Room, body) })
}

func putLoad(body []byte) timed {
	a := withKeys(producer)
	return loop(func(_ int, serial int64) { a.put(fmt.Sprint("key", serial%writtenKeys), body) })
}

func getLoad(body []byte) timed {
	a := withKeys(producer)
	repeat(readKeys, 0, func(task int, _ int64) { a.put(fmt.Sprint("key", task), body) })
	return loop(func(_ int, serial int64) { a.get(fmt.Sprint("key", serial%readKeys)) })
}

func watchLoad(body []byte) timed {
	a := withKeys(producer)
	arrived := make(chan struct{}, 1)
	withKeys(consumer).watch(func() { arrived <- struct{}{} })
	return loop(func(int, int64) {
		a.put("key", body)
		<-arrived
	})
}

func lockLoad([]byte) timed {
	a := withKeys(producer)
	return loop(func(int, int64) { a.lock("lock") })
}

func uploadLoad(body []byte) timed {
	a := connect(producer)
	a.createFiles(turn.Room)
	return func() int64 {
		a.putFile(turn.Room, body)
		return 1
	}
}

func downloadLoad(body []byte) timed {
	a := connect(producer)
	a.createFiles(turn.Room)
	get := a.putFile(turn.Room, body)
	return func() int64 {
		get()
		return 1
	}
}

func gateLoad(body []byte) timed {
	withRoom()
	client := http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: turn.Tasks}}
	return loop(func(int, int64) {
		request := must(http.NewRequest("POST", turn.GateURL+"/rooms/"+turn.Room, bytes.NewReader(body)))
		request.Header.Set("Authorization", "Bearer "+turn.GateToken)
		answer := must(client.Do(request))
		defer answer.Body.Close()
		if text := must(io.ReadAll(answer.Body)); answer.StatusCode != http.StatusOK {
			log.Fatalf("post to the gate: %s: %s", answer.Status, text)
		}
	})
}
