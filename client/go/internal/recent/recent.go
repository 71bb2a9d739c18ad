// Package recent keeps values while they are in use.
package recent

import (
	"runtime"
	"sync"
	"time"
	"weak"
)

// A map keeps a value for this time after its last lookup.
const idleMax = time.Minute

// Map forgets a value once it was not looked up for a minute and nothing else refers to it, so a key never has two
// values in use. The zero value is empty, and is safe for concurrent use.
type Map[T any] struct {
	mu      sync.Mutex
	entries map[string]*entry[T]
}

type entry[T any] struct {
	value weak.Pointer[T]
	// kept is nil once idle has fired.
	kept *T
	idle *time.Timer
}

// Get returns the value of a key, or nil.
func (m *Map[T]) Get(key string) *T {
	m.mu.Lock()
	defer m.mu.Unlock()
	e := m.entries[key]
	if e == nil {
		return nil
	}
	if e.kept = e.value.Value(); e.kept != nil {
		e.idle.Reset(idleMax)
	}
	return e.kept
}

// Put sets the value of a key.
func (m *Map[T]) Put(key string, value *T) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.entries == nil {
		m.entries = map[string]*entry[T]{}
	}
	if replaced := m.entries[key]; replaced != nil {
		replaced.letGo()
	}

	m.entries[key] = &entry[T]{weak.Make(value), value, time.AfterFunc(idleMax, func() { m.LetGo(key) })}
	runtime.AddCleanup(value, m.deleteCollected, key)
}

// LetGo keeps the value of a key only for as long as something else refers to it.
func (m *Map[T]) LetGo(key string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if e := m.entries[key]; e != nil {
		e.letGo()
	}
}

// LetGoAll is [Map.LetGo] for every key.
func (m *Map[T]) LetGoAll() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, e := range m.entries {
		e.letGo()
	}
}

func (e *entry[T]) letGo() {
	e.kept = nil
	e.idle.Stop()
}

func (m *Map[T]) deleteCollected(key string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	// The key may have a new value by now.
	if e := m.entries[key]; e != nil && e.value.Value() == nil {
		delete(m.entries, key)
	}
}
