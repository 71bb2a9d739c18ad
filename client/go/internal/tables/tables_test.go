// Package tables checks that the feature levels and the causes of this SDK agree with the tables of the Rust code.
package tables

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

const repository = "../../../.."

// rows returns what the second group of a pattern matches in a file, by the first group without case and underscores.
func rows(t *testing.T, path, pattern string) map[string]string {
	// Within the repository, a missing table is a failure, so that moving it does not turn these tests off.
	if _, err := os.Stat(filepath.Join(repository, "client/go/generate")); errors.Is(err, fs.ErrNotExist) {
		t.Skip("the module is outside the unibus repository, which has the tables")
	}
	text, err := os.ReadFile(filepath.Join(repository, path))
	if err != nil {
		t.Fatal(err)
	}
	found := map[string]string{}
	for _, row := range regexp.MustCompile(pattern).FindAllStringSubmatch(string(text), -1) {
		found[strings.ToLower(strings.ReplaceAll(row[1], "_", ""))] = row[2]
	}
	if len(found) == 0 {
		t.Fatalf("%s has no row that matches %s", path, pattern)
	}
	return found
}

func agree(t *testing.T, found, expected map[string]string) {
	t.Helper()
	for name, value := range found {
		if value != expected[name] {
			t.Errorf("%s: found %q in Go, and %q in Rust", name, value, expected[name])
		}
	}
}

func TestTheFeatureLevelsAgreeWithRust(t *testing.T) {
	agree(t, rows(t, "client/go/internal/feature/feature.go", `(\w+) += (.+)`),
		rows(t, "proto/src/feature.rs", `const (\w+)_LEVEL: u32 = (\d+);`))
}

func TestTheCausesAgreeWithRust(t *testing.T) {
	const own, rust = "client/go/internal/fault/cause.go", "proto/src/reason.rs"
	agree(t, rows(t, own, `(\w+) +Cause = "(\w+)"`), rows(t, rust, `(\w+) = ([A-Z_]+),`))
	agree(t, rows(t, own, `Phrase(\w+) += "(.+)"`), rows(t, rust, `(\w+) = [A-Z_]+,\s+"(.+)";`))
}
