package recent

import (
	"runtime"
	"testing"
	"time"
)

func (m *Map[T]) count() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.entries)
}

func TestOnlyAnIdleValueWithoutAUserIsForgotten(t *testing.T) {
	var m Map[string]
	held := new("held")
	m.Put("held", held)
	m.Put("idle", new("idle"))
	m.Put("recent", new("recent"))

	m.entries["held"].idle.Reset(0)
	m.entries["idle"].idle.Reset(0)
	for begun := time.Now(); m.count() > 2 && time.Since(begun) < time.Minute/2; time.Sleep(time.Millisecond) {
		runtime.GC()
	}

	if m.count() != 2 || m.Get("held") != held || m.Get("idle") != nil || m.Get("recent") == nil {
		t.Errorf("found %v, expected the held and the recent value", m.entries)
	}
}
