package publish

import "sync/atomic"

// Signal announces one event. It allocates a channel only if somebody waits before the event, which most of a
// pipeline's messages are spared. The zero value is ready for use.
type Signal struct{ channel atomic.Value }

var closedChannel = func() chan struct{} {
	channel := make(chan struct{})
	close(channel)
	return channel
}()

// Done returns a channel that is closed by Set.
func (s *Signal) Done() <-chan struct{} {
	if s.channel.Load() == nil {
		s.channel.CompareAndSwap(nil, make(chan struct{}))
	}
	return s.channel.Load().(chan struct{})
}

// Set announces the event. It must be called only once.
func (s *Signal) Set() {
	if awaited := s.channel.Swap(closedChannel); awaited != nil {
		close(awaited.(chan struct{}))
	}
}
