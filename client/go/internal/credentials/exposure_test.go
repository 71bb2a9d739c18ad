package credentials

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

func TestSecretsAreJudgedAsInRust(t *testing.T) {
	cases, err := os.ReadFile("../../../host/src/files/exposure.txt")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(cases)) {
		if strings.HasPrefix(line, "#") {
			continue
		}
		var file secretFile
		var access, expected, remedy string
		_, err := fmt.Sscanf(line, "%o %d %d %s %s %s", &file.mode, &file.owner, &file.user, &access, &expected, &remedy)
		if err != nil {
			t.Fatal(line, err)
		}
		file.isWritable = access == "writable"
		file.isOnReadOnlyMount = access == "mounted"

		verdict := "accepted"
		if file.isRefused() {
			verdict = "refused"
		} else if file.isExposed() {
			verdict = "warning"
		}
		if verdict != expected || file.isExposed() && !strings.Contains(file.remedy(), remedy) {
			t.Errorf("%sfound %s: %s", line, verdict, file)
		}
	}
}
