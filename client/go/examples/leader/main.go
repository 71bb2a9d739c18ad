package main

import (
	"context"
	"errors"
	"fmt"
	"log"

	"unibus"
)

func main() {
	ctx := context.Background()
	bus := must(unibus.Connect(ctx))
	defer bus.Close(ctx)
	state := must(must(bus.EnsureRoom(ctx, "go.state")).State(ctx))

	lock := must(state.Lock(ctx, "leader", unibus.LockValue([]byte("host-a"))))
	must(state.Put(lock.Context(), "config/limit", []byte("10"), unibus.IfHeld(lock.Fence())))
	fmt.Printf("the leader is %s\n", must(must(state.Holder(ctx, "leader")).Value()))
	if err := lock.Release(ctx); err != nil {
		log.Fatal(err)
	}

	_, err := state.Put(ctx, "config/limit", []byte("20"), unibus.IfHeld(lock.Fence()))
	fmt.Println("a former leader is refused:", errors.Is(err, unibus.ErrLockLost))
	for _, entry := range must(state.List(ctx, "config/")).Entries {
		fmt.Printf("%s = %s\n", entry.Name, must(entry.Value()))
	}

	must(state.Schedule(ctx, "nightly", unibus.Cron("30 2 * * *", "UTC"), []byte("clean up")))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
