package pinfile

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
)

var seed = []byte("the seed of a device")

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Error(err)
	}
}

// filled returns a folder with more users than seventeen pages can hold.
func filled(t *testing.T) (dir string, users int) {
	dir = t.TempDir()
	users = 700
	check(t, New(dir, seed).Change(func(r *Records) {
		for user := range users {
			r.Put(fmt.Sprint("user/", user), fmt.Sprintf("%1000d", user))
		}
	}))
	return dir, users
}

func TestPagesStaySmallAndLoseNoRecord(t *testing.T) {
	dir, users := filled(t)

	check(t, New(dir, seed).Read(func(r *Records) {
		for user := range users {
			var found string
			if !r.Get(fmt.Sprint("user/", user), &found) || strings.TrimSpace(found) != fmt.Sprint(user) {
				t.Fatalf("user %d: found %q", user, found)
			}
		}
	}))
	pages, _ := filepath.Glob(filepath.Join(dir, "users-*"))
	for _, page := range pages {
		if info, _ := os.Stat(page); info.Size() > pageBytesMax {
			t.Errorf("%s has %d bytes", page, info.Size())
		}
	}
}

func TestALostOrDamagedPageNeverPassesForAnEmptyOne(t *testing.T) {
	dir, _ := filled(t)
	path, rootLength := pathOf("user/1")
	page := filepath.Join(dir, path[:rootLength+1])

	truncate := func(path string) error { return os.Truncate(path, 20) }
	for _, damage := range []func(string) error{truncate, os.Remove} {
		check(t, damage(page))
		if err := New(dir, seed).Read(func(r *Records) { r.Get("user/1", new(string)) }); !errors.Is(err, ErrDamaged) {
			t.Errorf("found %v, expected damage", err)
		}
	}
}

func TestProgramsThatShareAFolderLoseNoChange(t *testing.T) {
	dir := t.TempDir()
	var programs sync.WaitGroup
	for range 4 {
		programs.Go(func() {
			store := New(dir, seed)
			for range 5 {
				check(t, store.Change(func(r *Records) {
					var count int
					r.Get("accepted/room", &count)
					r.Put("accepted/room", count+1)
				}))
			}
		})
	}
	programs.Wait()

	var count int
	check(t, New(dir, seed).Read(func(r *Records) { r.Get("accepted/room", &count) }))
	if count != 20 {
		t.Errorf("found %d changes, expected 20", count)
	}
}
