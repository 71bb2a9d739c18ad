package main

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"time"

	"unibus"
)

func consumerOf(bus *unibus.Bus, q request) (*unibus.Consumer, error) {
	settings := []unibus.ConsumerOption{
		unibus.AckWait(q.AckWait.duration()),
		unibus.RetryPause(q.Retry.duration()),
		unibus.DeliveriesMax(q.DeliveriesMax),
		unibus.OrderBy(q.Key),
		unibus.Owner(q.Owner),
	}
	if string(q.Start) == `"latest"` {
		settings = append(settings, unibus.StartLatest())
	}
	if q.Rate != "" {
		var count, seconds int
		if _, err := fmt.Sscanf(q.Rate, "%d/%ds", &count, &seconds); err != nil && q.Rate != "none" {
			return nil, err
		}
		settings = append(settings, unibus.Rate(count, time.Duration(seconds)*time.Second))
	}
	return bus.Consumer(q.Filter, q.Consumer, settings...), nil
}

func (d *driver) inConsumer(ctx context.Context, bus *unibus.Bus, q request) (object, error) {
	consumer, err := consumerOf(bus, q)
	if err != nil {
		return nil, err
	}
	counted := func(count int, err error) (object, error) { return object{"count": count}, err }
	switch q.Op {
	case "work":
		return object{}, d.work(ctx, consumer, q)
	case "ensure_consumer":
		return object{}, consumer.Ensure(ctx)
	case "backlog":
		b, err := consumer.Backlog(ctx)
		return object{
			"undelivered": b.Undelivered, "running": b.Running, "waiting": b.Waiting, "dead": b.Dead, "set_aside": b.SetAside,
		}, err
	case "dead_letters":
		return deadLetters(ctx, consumer)
	case "retry_dead":
		if q.Sequences == nil {
			return counted(consumer.RetryAllDead(ctx))
		}
		return counted(consumer.RetryDead(ctx, q.Sequences...))
	case "drop_dead":
		if q.Sequences == nil {
			return counted(consumer.DropAllDead(ctx))
		}
		return counted(consumer.DropDead(ctx, q.Sequences...))
	}
	return fetch(ctx, consumer, q)
}

func describeJob(m *unibus.Message) object {
	body, _ := m.Body()
	return object{"subject": m.Subject, "sequence": m.Sequence, "deliveries": m.Deliveries, "body": text(body)}
}

func deadLetters(ctx context.Context, consumer *unibus.Consumer) (object, error) {
	letters := []object{}
	for dead, err := range consumer.DeadLetters(ctx) {
		if err != nil {
			return nil, err
		}
		letter := describeJob(dead.Message)
		letter["reason"] = dead.Reason
		letters = append(letters, letter)
	}
	return object{"letters": letters}, nil
}

func fetch(ctx context.Context, consumer *unibus.Consumer, q request) (object, error) {
	batch, err := consumer.Fetch(ctx, q.Count, q.Wait.duration())
	if err != nil {
		return nil, err
	}
	defer batch.Close(ctx)

	jobs := []object{}
	for turn, job := range batch.Jobs {
		if q.StopAfter != nil && turn == *q.StopAfter {
			break
		}
		jobs = append(jobs, describeJob(job))
		switch body, _ := job.Body(); {
		case bytes.HasPrefix(body, []byte("raise")):
			err = batch.Retry(ctx, 0, "busy", job)
		case bytes.HasPrefix(body, []byte("dead")):
			err = batch.DeadLetter(ctx, "the job asked for it", job)
		case bytes.HasPrefix(body, []byte("release")):
			err = batch.Release(ctx, job)
		default:
			err = batch.Ack(ctx, job)
		}
		if err != nil {
			return nil, err
		}
	}
	return object{"jobs": jobs}, nil
}

func (d *driver) work(ctx context.Context, consumer *unibus.Consumer, q request) error {
	handle := func(ctx context.Context, m *unibus.Message) error {
		var body []byte
		if m.File == nil || q.ContentMax == nil || *q.ContentMax > 0 {
			var err error
			if body, err = m.Body(); err != nil {
				return err
			}
		}
		job := describeJob(m)
		if q.Details {
			maps.Copy(job, details(ctx, m))
		}
		if bytes.HasPrefix(body, []byte("ask")) {
			d.locked(func() { d.questions[string(body)] = m })
		}
		d.write(q, "item", object{"job": job})
		time.Sleep(q.Delay.duration())
		var delay milliseconds
		if _, err := fmt.Sscanf(string(body), "retry %d", &delay); err == nil && m.Deliveries == 1 {
			return unibus.RetryIn(delay.duration(), "busy")
		}
		switch {
		case bytes.HasPrefix(body, []byte("raise")):
			return fmt.Errorf("cannot handle %s", body)
		case bytes.HasPrefix(body, []byte("dead")):
			return unibus.DeadLetter("the job asked for it")
		case bytes.HasPrefix(body, []byte("hang")):
			<-ctx.Done()
			return ctx.Err()
		}
		return nil
	}

	options := []unibus.WorkOption{unibus.Parallel(q.Parallel), unibus.HandlerTimeout(q.Timeout.duration())}
	if q.UntilEmpty {
		options = append(options, unibus.UntilEmpty())
	}
	if q.InOrder {
		options = append(options, unibus.InOrder())
	}
	if q.ContentMax != nil {
		options = append(options, unibus.ContentMax(*q.ContentMax))
	}
	return consumer.Run(ctx, handle, options...)
}
