// Billing is the Go worker of the drill. It stores one invoice for each order and each firing of a schedule, and prints
// the name of every job that it is given.
package main

import (
	"context"
	"fmt"
	"log"
	"os/signal"
	"syscall"

	"unibus"
)

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	bus, err := unibus.Connect(ctx)
	if err != nil {
		return err
	}
	defer bus.Close(context.Background())

	invoices, err := bus.Room(ctx, "shop.invoices")
	if err != nil {
		return err
	}
	return bus.Consumer("shop.orders", "billing").Run(ctx, func(ctx context.Context, job *unibus.Message) error {
		body, err := job.Body()
		if err != nil {
			return err
		}
		name := string(body) + job.Header("unibus-due")
		fmt.Println(name)
		_, err = invoices.Publish(ctx, []byte(name), unibus.ID(name))
		return err
	}, unibus.Parallel(4))
}
