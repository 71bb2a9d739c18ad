// Coldstart is the Go part of chaos/bench/trust/run. It takes its credentials from the environment.
//
//	coldstart publish SUBJECT   signs in, publishes one message and ends
//	coldstart grow HEIGHT       as an admin, appends changes of access until the log has that height
package main

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"log"
	"math"
	"os"
	"strconv"
	"time"

	"unibus"
	"unibus/internal/access"
	"unibus/internal/credentials"
	"unibus/internal/signed"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

// An unoptimised node verifies this many entries well within the time for which a call waits.
const batchSize = 50

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: coldstart publish SUBJECT | coldstart grow HEIGHT")
	}
	ctx := context.Background()
	bus := must(unibus.Connect(ctx))
	defer bus.Close(ctx)

	if os.Args[1] == "grow" {
		grow(ctx, bus.Conn().(*transport.Conn), must(strconv.ParseUint(os.Args[2], 10, 64)))
	} else {
		must(must(bus.Room(ctx, os.Args[2])).Publish(ctx, []byte("started")))
	}
}

func grow(ctx context.Context, conn *transport.Conn, height uint64) {
	admin := must(credentials.Load(ctx, "")).Identity
	service := v1.NewAccessServiceClient(conn)
	page := must(service.ReadAccess(ctx, &v1.ReadAccessRequest{FromHeight: math.MaxInt64}))
	head := access.Head{Height: page.Height, Hash: signed.HashOf(page.Hash)}

	var waiting []*v1.AccessChange
	for head.Height < height {
		request := &v1.AppendAccessRequest{RequestId: signed.Random(16), FromHeight: head.Height + 1}
		for range min(batchSize, height-head.Height) {
			if len(waiting) == 0 {
				waiting = changesOf(fmt.Sprintf("user%d", head.Height))
			}
			record := access.Seal(conn.Cluster(), head, admin, uint64(time.Now().UnixMilli()), waiting[0])
			waiting = waiting[1:]
			head = head.Next(record.Entry)
			request.Records = append(request.Records, record)
		}
		must(service.AppendAccess(ctx, request))
	}
}

// changesOf returns the life of a user, who joins, gets a grant, loses a device and leaves.
func changesOf(name string) []*v1.AccessChange {
	key := signed.Public(ed25519.NewKeyFromSeed(signed.Random(ed25519.SeedSize)))
	grant := &v1.Grant{Filter: name + ".>", Rights: []v1.Right{v1.Right_RIGHT_CREATE}}
	return []*v1.AccessChange{
		{Change: &v1.AccessChange_User{User: &v1.AccessUser{Name: name, UserKey: key}}},
		{Change: &v1.AccessChange_Grant{Grant: &v1.AccessGrant{Principal: name, Grant: grant}}},
		{Change: &v1.AccessChange_Device{Device: &v1.AccessDevice{User: name, DeviceIds: [][]byte{signed.Random(16)}}}},
		{Change: &v1.AccessChange_User{User: &v1.AccessUser{Name: name, UserKey: key, IsRevoked: true}}},
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
