// Publishes to a plaintext room of unibus and reads it back, with only gRPC and the .proto files. No message is lost, duplicated
// or reordered when nodes fail; message.proto has the rules for this.
//
//	./generate && go run . CA NODE,NODE,... ROOM USER SECONDS
//
// It creates a user, writes USER.pub for `unibusctl user add USER --key USER.pub`, waits until the user may read the room,
// publishes for SECONDS with up to 256 unanswered requests, and ends when it has read all messages.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	unibus "unibus-log/unibus/v1"
)

const (
	// Maximum of unanswered requests, and the interval at which new ones are sent. A shorter one would only load the machine.
	window    = 256
	fillEvery = 200 * time.Millisecond
	// Interval of a subscription's heartbeats while no messages arrive.
	heartbeat = time.Second
	// Time after which a silent node is given up. Nodes answer within 2 s, with or without a majority.
	answerPatience = 3 * time.Second
)

// progress measures the longest pause while work was waiting.
type progress struct {
	last    time.Time
	longest time.Duration
}

// made records that work was done which had been waiting since due.
func (p *progress) made(due time.Time) {
	if due.After(p.last) {
		p.last = due
	}
	p.longest = max(p.longest, time.Since(p.last))
	p.last = time.Now()
}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 6 {
		log.Fatal("usage: unibus-log CA NODE,NODE,... ROOM USER SECONDS")
	}
	authority, addresses, subject, user := os.Args[1], strings.Split(os.Args[2], ","), os.Args[3], os.Args[4]
	seconds, err := strconv.ParseFloat(os.Args[5], 64)
	check(err)
	identity := newIdentity(user)
	check(os.WriteFile(user+".pub", identity.card(), 0o644))
	nodes, err := connect(identity, authority, addresses)
	check(err)
	room, openedMs := findRoom(nodes, subject)

	publisher := newPublisher(nodes, room, openedMs, time.Now().Add(time.Duration(seconds*float64(time.Second))))
	subscriber := &subscriber{nodes: nodes, subject: subject, publisher: publisher, progress: progress{last: time.Now()}}
	var published atomic.Uint64
	go func() {
		publisher.run()
		published.Store(publisher.next - 1)
	}()
	subscriber.run(func(read uint64) bool { return read > 0 && read == published.Load() })

	fmt.Printf("read %d messages once and in order; longest pause: publisher %.1f s, subscriber %.1f s\n",
		subscriber.read, publisher.progress.longest.Seconds(), subscriber.progress.longest.Seconds())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// findRoom waits until the user is known and may read the room. It also returns the time of the nodes' clocks.
func findRoom(nodes *nodes, subject string) ([]byte, uint64) {
	for attempt := 0; ; attempt++ {
		node := nodes.at(attempt)
		ctx, cancel := context.WithTimeout(context.Background(), answerPatience)
		signedIn, nowMs, err := nodes.signIn(ctx, node)
		if err == nil {
			request := &unibus.GetRoomRequest{Room: &unibus.RoomRef{Room: &unibus.RoomRef_Subject{Subject: subject}}}
			var found *unibus.GetRoomResponse
			if found, err = unibus.NewRoomServiceClient(node.connection).GetRoom(signedIn, request); err == nil {
				cancel()
				return found.Room.RoomId, nowMs
			}
		}
		cancel()
		time.Sleep(300 * time.Millisecond)
	}
}
