package e2e

import (
	"crypto/x509"
	"net/url"
	"testing"

	"unibus/internal/pinfile"
)

func TestARestoredClusterHasItsOwnCopyOfThePins(t *testing.T) {
	dir := t.TempDir()
	identity := newWorld(t, stored()).alice.identity
	for _, run := range []struct{ mark, reads, writes string }{
		{"other:5;", "", "live"},
		{"unibus-restores:5;", "live", "rehearsed"},
		{"unibus-restores:5.7.9;", "rehearsed", "restored twice more"},
		{"other:5;", "live", "live later"},
		{"unibus-restores:5;", "rehearsed", "rehearsed"},
	} {
		authorities := []*x509.Certificate{{URIs: []*url.URL{must(url.Parse(run.mark))}}, {}}
		var found string
		err := newPins(dir, pinFolders(authorities), cluster, identity).change(func(r *pinfile.Records) {
			r.Get("room/a", &found)
			r.Put("room/a", run.writes)
		})
		if err != nil || found != run.reads {
			t.Errorf("%s: found %q and %v, expected %q", run.mark, found, err, run.reads)
		}
	}
}
