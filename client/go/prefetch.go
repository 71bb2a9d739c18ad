package unibus

import "time"

// These are the values of the Rust SDK.
const (
	// A worker fetches ahead as many jobs as its handlers finish within the horizon. That is twice the time of a fetch, so
	// that a distant worker spends most of its time on jobs, and within these bounds.
	horizonMin = 100 * time.Millisecond
	horizonMax = 500 * time.Millisecond
	// Each job that has succeeded allows this many ahead, so that a few quick jobs do not draw a whole batch.
	prefetchGrowth = 4
	// The jobs ahead have about this size at most, which is half of a full answer.
	prefetchBytesMax = 1 << 20
)

// prefetcher decides how many jobs a worker fetches beyond those for its free handlers.
type prefetcher struct {
	ahead int
	// successes counts the jobs that have succeeded since the last fetch, and handlerTime is the sum of their times.
	successes   int
	handlerTime time.Duration
	// fetchTime is the duration of the last fetch that did not wait for jobs.
	fetchTime time.Duration
	// jobBytes is the mean size in the last batch.
	jobBytes int
}

func (p *prefetcher) horizon() time.Duration { return min(max(2*p.fetchTime, horizonMin), horizonMax) }

// queueWait returns the time after which the jobs of a batch that have not begun go back, because other workers may be idle.
func (p *prefetcher) queueWait() time.Duration { return 2 * p.horizon() }

func (p *prefetcher) noteSuccess(took time.Duration) {
	p.successes++
	p.handlerTime += took
}

// next returns the number of jobs ahead for a fetch that begins now.
func (p *prefetcher) next(handlers int) int {
	if p.successes > 0 {
		mean := max(p.handlerTime/time.Duration(p.successes), 1)
		perHandler := int(min(p.horizon()/mean, fetchCountMax))
		p.ahead = min(min(handlers, fetchCountMax)*perHandler, max(p.ahead, prefetchGrowth*p.successes))
	}
	p.ahead = min(p.ahead, prefetchBytesMax/max(p.jobBytes, 1), fetchCountMax)
	p.successes = 0
	p.handlerTime = 0
	return p.ahead
}

// reset makes the next fetch take no jobs ahead, unless further ones succeed before it.
func (p *prefetcher) reset() {
	p.ahead = 0
	p.successes = 0
	p.handlerTime = 0
}
