package transport

import (
	"strings"
	"testing"
)

func TestACauseIsKnownByItsName(t *testing.T) {
	const released = "user bob has 64 connections to this node, which is the limit per user; use another node"
	for _, c := range []struct {
		cause, message string
		isLimit        bool
	}{
		{"TOO_MANY_CONNECTIONS", "reworded", true},
		{"SOMETHING_NEW", released, false},
	} {
		e := Failure("DRAINING", c.cause, c.message, "none")
		if strings.Contains(e.Remedy, "limits.user_connections") != c.isLimit {
			t.Errorf("%+v: found the remedy %q", c, e.Remedy)
		}
	}
}
