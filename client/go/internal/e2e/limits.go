package e2e

import (
	"strings"
	"unicode"
	"unicode/utf8"

	"unibus/internal/fault"
	v1 "unibus/v1"
)

// The limits of docs/reference/limits.md. Nodes cannot look into an envelope, so its readers enforce them too.
const (
	HeadersMax          = 64
	HeadersBytesMax     = 16 << 10
	headerNameBytesMax  = 128
	headerValueBytesMax = 4 << 10
	IDBytesMax          = 1024
	// The id that a reader gets may end in the number of a batch's line.
	shownIDBytesMax = IDBytesMax + len(" line 4294967295")
)

// CheckHeaders fails if the headers of a message exceed a limit. The error begins with the name of the step.
func CheckHeaders(step string, headers []*v1.Header) error {
	size := 0
	for _, header := range headers {
		size += len(header.Name) + len(header.Value)
		isName := header.Name != "" && len(header.Name) <= headerNameBytesMax && utf8.ValidString(header.Name)
		if !isName || strings.ContainsFunc(header.Name, unicode.IsControl) {
			const problem = "%s: header name %.80q: expected 1 to 128 bytes without control characters"
			return fault.New(fault.Invalid, problem, step, header.Name)
		}
		if len(header.Value) > headerValueBytesMax || !utf8.ValidString(header.Value) {
			const problem = "%s: header %s has %d bytes, expected up to 4 KiB of UTF-8"
			return fault.New(fault.Invalid, problem, step, header.Name, len(header.Value))
		}
	}
	if len(headers) > HeadersMax || size > HeadersBytesMax {
		const problem = "%s: found %d headers with %d bytes, expected up to 64 with 16 KiB"
		return fault.New(fault.Invalid, problem, step, len(headers), size)
	}
	return nil
}
