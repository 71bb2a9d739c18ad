package unibus

// This file sends the results and the renewals of a worker's jobs. Successes wait for the next fetch, which carries them
// in its own commit. Everything else is sent at once. The methods are called with the lock of the pool, unless they take it.

import (
	"cmp"
	"context"
	"slices"
	"time"

	"unibus/internal/fault"
	v1 "unibus/v1"
)

// A success waits for a fetch for at most this time, which is that of a few commits. A crash repeats such jobs.
const ackDelay = 50 * time.Millisecond

// results holds what a worker has yet to tell the nodes.
type results struct {
	// succeeded holds the jobs that wait for a fetch until ackAt.
	succeeded []*job
	ackAt     time.Time
	// isWaiting is true while no fetch will carry successes soon, because the worker waits for jobs or has stopped.
	isWaiting bool
	// isAckStarting is true while a goroutine is about to take the successes.
	isAckStarting bool
	// calls counts the running calls that the worker awaits, and returning their jobs that may be delivered again.
	calls     int
	returning int
}

// leased are jobs of one fetch, in order of their sequences.
type leased struct {
	lease
	jobs []*receipt
}

// byLease groups jobs by their fetches.
func byLease(jobs []*job) (groups []leased) {
	for _, j := range jobs {
		at := slices.IndexFunc(groups, func(group leased) bool { return group.lease == j.held })
		if at < 0 {
			at = len(groups)
			groups = append(groups, leased{lease: j.held})
		}
		groups[at].jobs = append(groups[at].jobs, j.receipt)
	}
	for _, group := range groups {
		slices.SortFunc(group.jobs, func(a, b *receipt) int { return cmp.Compare(a.sequence, b.sequence) })
	}
	return groups
}

// startCall runs a call in the background. Its returning jobs count as running until it ends.
func (p *pool) startCall(returning int, call func()) {
	p.calls++
	p.returning += returning
	go func() {
		call()
		p.mu.Lock()
		defer p.mu.Unlock()
		p.calls--
		p.returning -= returning
		p.signal()
	}()
}

func (p *pool) succeed(j *job, now time.Time) {
	if len(p.succeeded) == 0 {
		p.ackAt = now.Add(ackDelay)
		p.wakeBy(p.ackAt)
	}
	p.succeeded = append(p.succeeded, j)

	// Jobs that finish before the goroutine runs share its call.
	if p.isWaiting && !p.isAckStarting {
		p.isAckStarting = true
		p.startCall(0, func() {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.isAckStarting = false
			p.acknowledge()
		})
	}
}

// beginWaiting sends the successes, and has later ones sent at once, until further jobs arrive.
func (p *pool) beginWaiting() {
	p.isWaiting = true
	p.acknowledge()
}

// acknowledge sends the successes without a fetch.
func (p *pool) acknowledge() {
	p.acknowledgeGroups(byLease(p.succeeded))
	p.succeeded = nil
}

func (p *pool) acknowledgeGroups(groups []leased) {
	for _, group := range groups {
		p.startCall(0, func() {
			defer p.bus.unfinished.Add(-int64(len(group.jobs)))
			ctx := context.WithoutCancel(p.lasting)
			lost, err := group.report(ctx, v1.Settlement_OUTCOME_ACK, 0, "", group.jobs...)
			group.warnUnrecorded(ctx, err)
			if err != nil || len(lost) > 0 {
				p.doubtOrder()
			}
		})
	}
}

// carry moves the successes of a fetch's room into its request, and acknowledges the others.
func (p *pool) carry(room string, request *v1.FetchRequest) (carried []leased) {
	var others []leased
	count := 0
	for _, group := range byLease(p.succeeded) {
		isOtherHistory := len(carried) > 0 && group.fetched.GetHistory() != request.GetHistory()
		if string(group.fetched.Batch.RoomId) != room || isOtherHistory || count+len(group.jobs) > fetchCountMax {
			others = append(others, group)
			continue
		}
		count += len(group.jobs)
		carried = append(carried, group)
		request.History = group.fetched.History
		request.Settlements = append(request.Settlements, group.settlements(v1.Settlement_OUTCOME_ACK, 0, group.jobs)...)
	}
	p.succeeded = nil
	p.acknowledgeGroups(others)
	return carried
}

// sendCarrying makes a fetch that carries successes. Like an acknowledgement, it outlasts a stop. It takes the lock.
func (p *pool) sendCarrying(request *v1.FetchRequest, carried []leased) (*v1.FetchResponse, error) {
	ctx := context.WithoutCancel(p.lasting)
	answer, err := p.service.Fetch(ctx, request)
	if err != nil && (p.working.Err() == nil || !fault.IsTransient(err)) {
		// The nodes may refuse a fetch and still take its results. A stopped worker does not wait out an outage twice.
		p.mu.Lock()
		defer p.mu.Unlock()
		p.acknowledgeGroups(carried)
		return nil, err
	}
	carried[0].warnUnrecorded(ctx, err)
	for _, group := range carried {
		if err != nil || len(group.noteRecorded(v1.Settlement_OUTCOME_ACK, group.jobs, answer.Lost)) > 0 {
			p.doubtOrder()
		}
		p.bus.unfinished.Add(-int64(len(group.jobs)))
	}
	return answer, err
}

func (p *pool) fail(j *job, result outcome) {
	settlement := v1.Settlement_OUTCOME_NAK
	if result.isDead {
		settlement = v1.Settlement_OUTCOME_TERM
	}
	p.startCall(1, func() {
		defer p.bus.unfinished.Add(-1)
		j.held.settle(context.WithoutCancel(p.lasting), settlement, result.delayMs, result.reason, j.receipt)
	})
}

// giveBack releases jobs that have not begun.
func (p *pool) giveBack(jobs []*job) {
	for _, group := range byLease(jobs) {
		p.startCall(len(group.jobs), func() {
			group.settle(context.WithoutCancel(p.lasting), v1.Settlement_OUTCOME_RELEASE, 0, "", group.jobs...)
		})
	}
}

// deferBlocked releases a job whose scope an earlier handler still has.
func (p *pool) deferBlocked(j *job, isFirst bool) {
	p.startCall(1, func() {
		if isFirst {
			warnBlocked(j.message)
		}
		j.held.settle(context.WithoutCancel(p.lasting), v1.Settlement_OUTCOME_RELEASE, blockedDelayMs, "", j.receipt)
	})
}

// nextRenewal returns the time of a running job's next renewal. A prefetched job that turns out to be slow is renewed
// early, because its delivery counts only from then on.
func (p *pool) nextRenewal(j *job) time.Time {
	if !j.isPrefetched {
		return j.renewAt
	}
	if early := j.begunAt.Add(p.prefetch.queueWait()); early.Before(j.renewAt) {
		return early
	}
	return j.renewAt
}

// renewDue renews the leases of the running jobs whose time has come.
func (p *pool) renewDue(now time.Time) {
	type call struct {
		held    lease
		outcome v1.Settlement_Outcome
	}
	due := map[call][]*job{}
	for _, j := range p.running {
		if j.isRenewing || now.Before(p.nextRenewal(j)) {
			continue
		}
		c := call{j.held, v1.Settlement_OUTCOME_IN_PROGRESS}
		if j.isPrefetched {
			c.outcome = v1.Settlement_OUTCOME_BEGUN
		}
		j.isRenewing = true
		due[c] = append(due[c], j)
	}
	for c, jobs := range due {
		go p.renew(byLease(jobs)[0], c.outcome, jobs)
	}
}

// renew renews the leases of running jobs of one fetch, and abandons those that are lost. It takes the lock.
func (p *pool) renew(group leased, outcome v1.Settlement_Outcome, jobs []*job) {
	lost, err := group.report(p.lasting, outcome, 0, "", group.jobs...)

	p.mu.Lock()
	now := time.Now()
	isNeeded := false
	for _, j := range jobs {
		j.isRenewing = false
		j.isPrefetched = false
		j.renewAt = now.Add(group.renewalInterval())
		switch {
		case j.slot < 0:
			// The job has ended meanwhile, and its result may have overtaken the renewal.
		case slices.Contains(lost, j.receipt):
			loss := group.lossOf(j.receipt)
			j.ctx.end(loss)
			p.abandon(j, loss)
		default:
			isNeeded = true
			p.watch(j)
		}
	}
	p.dispatch(now)
	p.mu.Unlock()

	if isNeeded {
		group.warnUnrecorded(p.lasting, err)
	}
}
