package unibus

import (
	"fmt"
	"sync"

	"unibus/internal/fault"
)

// republishRemedy is for several messages, of which some may be stored.
const republishRemedy = "publish again only the messages that have an ID, or that their room lacks"

// unseen counts the enqueued messages of a bus that have failed, and whose answers the program has not asked for.
type unseen struct {
	mu    sync.Mutex
	count int
	first error
}

func (u *unseen) fail(p *Pending, err error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if p.isSeen {
		return
	}
	if u.count == 0 {
		u.first = err
	}
	u.count++
	p.isCounted = true
}

func (u *unseen) see(p *Pending) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if p.isCounted && !p.isSeen {
		u.count--
	}
	p.isSeen = true
}

// err returns the first failure with the number of all, or nil if there is none.
func (u *unseen) err() error {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.count == 0 {
		return nil
	}
	e := fault.Uncertain(u.first)
	e.Message = fmt.Sprintf("close: %d of the enqueued messages failed, for example with: %s", u.count, e.Message)
	if e.Code == fault.OutcomeUnknown {
		return fault.Advise(e, republishRemedy)
	}
	return e
}
