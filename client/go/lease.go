package unibus

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"unibus/internal/e2e"
	"unibus/internal/fault"
	"unibus/internal/transport"
	v1 "unibus/v1"
)

const (
	defaultAckWait = 30 * time.Second
	// This many characters of a failure's reason are sent. The nodes store fewer.
	reasonCharsMax = 1000
)

// lease is the right to the jobs of one fetch.
type lease struct {
	*worker
	room    *v1.RoomRef
	fetched *v1.FetchResponse
}

// receipt is what a worker needs to report on a job.
type receipt struct {
	sequence uint64
	// seed encrypts the reason of a failure. It is zero unless the job was decrypted.
	seed e2e.Seed
}

func receiptsOf(deliveries []e2e.Delivered) []*receipt {
	all := make([]receipt, len(deliveries))
	receipts := make([]*receipt, len(deliveries))
	for i, delivery := range deliveries {
		all[i].sequence = delivery.Sequence
		receipts[i] = &all[i]
	}
	return receipts
}

// renewalInterval is short enough that one renewal may fail.
func (l lease) renewalInterval() time.Duration {
	return cmp.Or(transport.Duration(l.fetched.AckWaitMs), defaultAckWait) / 3
}

// settle is report, but only logs a failure, because the nodes deliver a job without a result again.
func (l lease) settle(
	ctx context.Context, result v1.Settlement_Outcome, delayMs uint64, reason string, jobs ...*receipt,
) (lost []*receipt) {
	lost, err := l.report(ctx, result, delayMs, reason, jobs...)
	l.warnUnrecorded(ctx, err)
	return lost
}

func (l lease) warnUnrecorded(ctx context.Context, err error) {
	if err != nil && ctx.Err() == nil && l.bus.jobWarnings.allows() {
		fault.Warn("JOB_LOST", "the state of a job was not recorded, so it may be delivered again", "error", err)
	}
}

// report sends a result or a renewal, and returns the jobs for which it came too late. It warns if work was in vain.
func (l lease) report(
	ctx context.Context, result v1.Settlement_Outcome, delayMs uint64, reason string, jobs ...*receipt,
) (lost []*receipt, err error) {
	reason = fmt.Sprintf("%.*s", reasonCharsMax, strings.ToValidUTF8(reason, "?"))
	request := &v1.AckRequest{Room: l.room, Name: l.name, History: l.fetched.History, LongDelays: true}
	request.Settlements = l.settlements(result, delayMs, jobs)
	for _, job := range jobs {
		if reason != "" {
			sealed := job.seed.SealReason(job.sequence, reason)
			request.Reasons = append(request.Reasons, &v1.FailureReason{Sequence: job.sequence, Reason: sealed})
		}
	}
	answer, err := l.service.Ack(ctx, request)
	if err != nil {
		return nil, err
	}
	return l.noteRecorded(result, jobs, answer.Lost), nil
}

// noteRecorded counts the results that the nodes have answered, and returns the jobs that are among the late ones.
func (l lease) noteRecorded(
	result v1.Settlement_Outcome, jobs []*receipt, late []*v1.SequenceRange,
) (lost []*receipt) {
	for _, job := range jobs {
		if slices.ContainsFunc(late, func(over *v1.SequenceRange) bool { return covers(over, job.sequence) }) {
			lost = append(lost, job)
		}
	}

	switch recorded := uint64(len(jobs) - len(lost)); result {
	case v1.Settlement_OUTCOME_ACK:
		l.bus.counters.jobsDone.Add(recorded)
	case v1.Settlement_OUTCOME_NAK, v1.Settlement_OUTCOME_TERM:
		l.bus.counters.jobsFailed.Add(recorded)
	default:
		return lost
	}
	for _, job := range lost {
		l.warnLost(l.lossOf(job))
	}
	return lost
}

// settlements returns the same result for several jobs, with one settlement for consecutive ones.
func (l lease) settlements(result v1.Settlement_Outcome, delayMs uint64, jobs []*receipt) (all []*v1.Settlement) {
	var last *v1.Settlement
	for _, job := range jobs {
		if last != nil && job.sequence == last.FirstSequence+uint64(max(last.Count, 1)) {
			last.Count = max(last.Count, 1) + 1
			continue
		}
		last = l.settlement(job.sequence, result, delayMs)
		all = append(all, last)
	}
	return all
}

func (l lease) settlement(sequence uint64, result v1.Settlement_Outcome, delayMs uint64) *v1.Settlement {
	return &v1.Settlement{FirstSequence: sequence, Outcome: result, DelayMs: delayMs, LeaseId: l.fetched.LeaseId}
}

// lossOf returns the error of a job that no longer belongs to this worker.
func (l lease) lossOf(job *receipt) error {
	subject := l.fetched.Batch.Subject
	const problem = "sequence %d of %s was taken from this worker, so this run of it does not count: the worker " +
		"did not renew it within the consumer's ack wait, a command has moved or deleted it, or the cluster was restored"
	err := fault.Because(fault.New(fault.OutOfOrder, problem, job.sequence, subject), context.Canceled)
	remedy := fmt.Sprintf("for its state, run: unibusctl explain %s %d --consumer %s", subject, job.sequence, l.name)
	return fault.Advise(fault.ForbidRetry(err), remedy)
}

func (l lease) warnLost(loss error) {
	fault.Warn("JOB_LOST", "a job is lost", "consumer", l.name, "error", loss)
}
