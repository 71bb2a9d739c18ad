package e2e

import (
	"testing"

	v1 "unibus/v1"
)

func TestOnlyAnAdminsAcceptedCopyRestoresASender(t *testing.T) {
	w := newWorld(t, stored())
	reader := w.alice.NewReader()
	headers := []*v1.Header{{Name: restoredUserHeader, Value: "carol"}}
	claim := func(keys *Keys, sequence uint64, isAccepted bool) Opened {
		writer := w.writer(keys)
		e := singles(writer, sequence, must(writer.Seal([]Envelope{{Headers: headers, Body: []byte("order")}}, w.namer(keys))))[0]
		e.Message.Original = &v1.Original{Sequence: 1, RestoresSender: isAccepted}
		return must(reader.Open(w.Context(), e))
	}

	restored := claim(w.alice, 11, true)
	if mark := restored.Headers[len(restored.Headers)-1]; restored.Sender != "carol" || mark.Value != "alice" {
		t.Errorf("found the sender %q and the header %v", restored.Sender, mark)
	}
	for name, opened := range map[string]Opened{"a member": claim(w.bob, 12, true), "a header": claim(w.alice, 13, false)} {
		if opened.Sender != "" || string(opened.Body) != "order" {
			t.Errorf("%s: found the sender %q and the body %q", name, opened.Sender, opened.Body)
		}
	}
}
