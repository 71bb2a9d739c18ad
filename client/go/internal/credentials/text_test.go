package credentials

import (
	"strings"
	"testing"
)

func TestTextIsDecodedByItsByteOrderMark(t *testing.T) {
	for _, saved := range []string{"ü", "\ufeffü", "\xff\xfe\xfc\x00", "\xfe\xff\x00\xfc"} {
		if text, err := decodeText(saved); text != "ü" || err != nil {
			t.Errorf("%q: found %q and %v, expected ü", saved, text, err)
		}
	}
	if _, err := decodeText("b\xfcro"); err == nil || !strings.Contains(err.Error(), "not UTF-8") {
		t.Errorf("Latin-1: found %v, expected an error that names the encoding", err)
	}
}
