package e2e

// A cluster that was restored under a new authority may be a rehearsal beside the original, so it has pins of its own.

import (
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"unibus/internal/fault"
)

// pinFolders returns the subfolder for the pins of the cluster with these authorities, and then those of the clusters
// from which it was restored. The last one is "".
func pinFolders(authorities []*x509.Certificate) []string {
	var newest []uint64
	for _, authority := range authorities {
		if marked := markedRestores(authority); slices.Compare(marked, newest) > 0 {
			newest = marked
		}
	}
	var folders []string
	for _, history := range newest {
		folders = append(folders, fmt.Sprintf("restored-%d", history))
	}
	return append(folders, "")
}

// markedRestores returns the histories that `unibus-node restore` has written into an authority, newest first.
func markedRestores(authority *x509.Certificate) (histories []uint64) {
	for _, uri := range authority.URIs {
		for number := range strings.SplitSeq(strings.TrimSuffix(uri.Opaque, ";"), ".") {
			if history, err := strconv.ParseUint(number, 10, 64); err == nil && uri.Scheme == "unibus-restores" {
				histories = append(histories, history)
			}
		}
	}
	slices.Reverse(histories)
	return histories
}

// inEach returns the path of a name in each of a directory's folders.
func inEach(dir string, folders []string, name string) (paths []string) {
	for _, folder := range folders {
		paths = append(paths, filepath.Join(dir, folder, name))
	}
	return paths
}

// mayExist is also true for a path that the program may not inspect, so that unreadable pins never pass for none.
func mayExist(path string) bool {
	_, err := os.Stat(path)
	return !isAbsent(err)
}

// useDirs keeps the pins in the first directory, which begins as a copy of the next one that exists.
func (p *pins) useDirs(dirs []string) {
	p.dir = dirs[0]
	at := slices.IndexFunc(dirs, mayExist)
	if at <= 0 {
		return
	}
	// Another program may have made the copy first.
	if err := copyPins(dirs[at], p.dir); err != nil && !mayExist(p.dir) {
		fault.Warn("NOT_SAVED", "the pins of a restored cluster stay in memory", "error", err)
		p.dir = dirs[at]
		p.isReadOnly = true
	}
}

func copyPins(from, to string) error {
	entries, err := os.ReadDir(from)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(to), 0o700); err != nil {
		return err
	}
	draft, err := os.MkdirTemp(filepath.Dir(to), draftPrefix)
	if err != nil {
		return err
	}
	defer os.RemoveAll(draft)

	// A record is replaced and never changed, so both directories can share its file.
	for _, entry := range entries {
		if name := entry.Name(); name != lockName && !strings.HasPrefix(name, draftPrefix) {
			if err := os.Link(filepath.Join(from, name), filepath.Join(draft, name)); err != nil {
				return err
			}
		}
	}
	return os.Rename(draft, to)
}
