package unibus

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"

	"unibus/internal/devcluster"
	v1 "unibus/v1"
)

// streamLog records the address of each stream that a program opens, by method.
type streamLog struct {
	mu        sync.Mutex
	addresses map[string][]string
	// advice is the node that the program's subscriptions are advised to use.
	advice *atomic.Uint64
}

// advisedStream adds the advice to move, which the nodes of a busy machine withhold because they seem far apart.
type advisedStream struct {
	grpc.ClientStream
	advice    *atomic.Uint64
	responses int
}

func (s *advisedStream) RecvMsg(answer any) error {
	response, isSubscription := answer.(*v1.SubscribeResponse)
	if s.responses++; !isSubscription || s.responses%8 != 0 {
		return s.ClientStream.RecvMsg(answer)
	}
	response.Item = &v1.SubscribeResponse_Heartbeat{Heartbeat: &v1.Heartbeat{RequestNode: s.advice.Load()}}
	return nil
}

func (l *streamLog) option() ConnectOption {
	l.addresses = map[string][]string{}
	record := func(
		ctx context.Context, description *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		l.mu.Lock()
		l.addresses[method] = append(l.addresses[method], conn.Target())
		l.mu.Unlock()
		stream, err := open(ctx, description, conn, method, options...)
		return &advisedStream{ClientStream: stream, advice: l.advice}, err
	}
	return func(o *connectOptions) { o.dial = append(o.dial, grpc.WithChainStreamInterceptor(record)) }
}

// nodes returns the addresses of the newest subscription and publish stream.
func (l *streamLog) nodes() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	var newest []string
	for _, method := range []string{v1.MessageService_Subscribe_FullMethodName, v1.MessageService_PublishStream_FullMethodName} {
		all := l.addresses[method]
		newest = append(newest, all[max(0, len(all)-1):]...)
	}
	return newest
}

func TestRequestsMeetAtTheLeaderAndOutlastIt(t *testing.T) {
	home := t.TempDir()
	t.Setenv("HOME", home)
	t.Setenv("UNIBUS_KEY_STORE", "memory")
	dev := ok(devcluster.Start(filepath.Join(bin, "unibus-node"), home, "--nodes", "3"))
	t.Cleanup(dev.Close)
	ctx := limited(t)
	var advice atomic.Uint64
	callerLog := streamLog{advice: &advice}
	serviceLog := streamLog{advice: &advice}
	caller := connect(t, callerLog.option())
	room := ok(caller.EnsureRoom(ctx, unique("rpc.r"), Ephemeral()))
	for room.info.Leader < 2 {
		room = ok(caller.EnsureRoom(ctx, unique("rpc.r"), Ephemeral()))
	}
	var runs sync.Map
	once := func(_ context.Context, m *Message) ([]byte, error) {
		if _, hasRun := runs.LoadOrStore(string(m.body), true); hasRun {
			t.Errorf("request %s has run twice", m.body)
		}
		return m.Body()
	}
	go ok(connect(t, serviceLog.option()).Room(ctx, room.Subject())).Serve(ctx, once)

	asked := 0
	askUntilAtLeader := func() (leader uint64) {
		for {
			for range 20 {
				asked++
				question := strconv.Itoa(asked)
				same(t, "answer", string(ok(room.Request(ctx, []byte(question))).body), question)
			}
			topology := ok(v1.NewClusterServiceClient(caller.conn).GetTopology(ctx, &v1.GetTopologyRequest{}))
			leader = topology.Leaders[room.info.Shard].Leader
			advice.Store(leader)
			for _, node := range topology.Nodes {
				expected := slices.Repeat([]string{"passthrough:///" + node.ClientAddress}, 4)
				if node.NodeId == leader && slices.Equal(slices.Concat(callerLog.nodes(), serviceLog.nodes()), expected) {
					return leader
				}
			}
		}
	}

	first := askUntilAtLeader()
	done(dev.Control(fmt.Sprintf("kill n%d", first)))
	same(t, "the dead node is still in use", askUntilAtLeader() == first, false)
}

func TestOnlyTheAcknowledgementsOfConsecutiveRequestsAreDeferred(t *testing.T) {
	s := newScene(t, Ephemeral())
	var nodes relay
	room := ok(s.bob.connect(t, nodes.option()).Room(s.ctx, s.room.Subject()))
	go room.Serve(s.ctx, echo)
	reply := ok(room.Request(s.ctx, nil))
	before := len(nodes.sent())

	for range 100 {
		invite(room, reply)
		ok(room.Request(s.ctx, nil))
	}
	ok(room.Publish(s.ctx, nil))

	deferred := map[string]int{}
	for _, sent := range nodes.sent()[before:] {
		if request, isPublish := sent.(*v1.PublishRequest); isPublish && request.DeferAcceptance {
			headers := request.Messages[0].Headers
			deferred[headers[len(headers)-1].Name]++
		}
	}
	// A slow machine may repeat a question, or hold one up until its invitation has ended.
	if len(deferred) != 2 || deferred[requestHeader] < 90 || deferred[replyHeader] < 90 {
		t.Errorf("found the deferred steps %v, expected the questions and the replies", deferred)
	}
}

func TestOverlappingStreamsDeliverEachMessageOnceHoweverFarOneLags(t *testing.T) {
	var seen repeats
	seen.beginOverlap()
	for number := range uint64(3 * recentMax) {
		same(t, "a new message is a repeat", seen.isRepeat(ephemeralName{number: number}), false)
		seen.add(ephemeralName{number: number})
	}
	seen.endOverlap(true)

	for number := range uint64(3 * recentMax) {
		same(t, "a copy is a repeat", seen.isRepeat(ephemeralName{number: number}), true)
	}
	same(t, "a later message is a repeat", seen.isRepeat(ephemeralName{number: 3 * recentMax}), false)
	same(t, "remembered messages", len(seen.unmatched), 0)
}
