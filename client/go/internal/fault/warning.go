package fault

import "log/slog"

// Warn logs a warning whose attribute "warning" is its stable code. The codes are those of client/host/src/warning.rs.
func Warn(code, message string, attributes ...any) {
	slog.Warn("unibus: "+message, append([]any{"warning", code}, attributes...)...)
}
