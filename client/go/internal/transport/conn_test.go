package transport

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"unibus/internal/fault"
)

func TestADeadlineDoesNotHideARefusal(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()

	err := new(Conn).retry(ctx, time.Hour, func() error { return fault.New(fault.DiskFull, "n1 has no space") })

	if !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "n1 has no space [DISK_FULL]") {
		t.Errorf("found %v", err)
	}
}
