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
	"unibus/internal/pinfile"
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
	return !pinfile.IsAbsent(err)
}

// copyForRestoredCluster returns the store of this cluster, which begins as a copy of the original's.
func (p *pins) copyForRestoredCluster(original *pinfile.Store) *pinfile.Store {
	dir := p.stems[0] + ".pins"
	if mayExist(original.Dir()) {
		// Another program may have made the copy first.
		if err := original.CopyTo(dir); err != nil && !mayExist(dir) {
			fault.Warn("NOT_SAVED", "the pins of a restored cluster stay in memory", "error", err)
			return pinfile.NewReadOnly(original.Dir(), p.seed, err)
		}
	}
	return pinfile.New(dir, p.seed)
}
