// This is the only file that reads the text of an error.

package fault

import (
	"regexp"
	"strings"
)

// Cause is the name of a cause that the code of an error does not tell.
type Cause string

const (
	// TooManyConnections means that the user has as many connections to the node as it allows.
	TooManyConnections Cause = "TOO_MANY_CONNECTIONS"
	// Closed means that the cluster was restored, and that its operator has not opened it yet.
	Closed Cause = "CLOSED"
)

// Name sets the cause that a node has named for a new error.
func Name(e *Error, cause Cause) *Error {
	e.named = cause
	return e
}

// Has reports whether a node has named a cause for an error.
func Has(e *Error, cause Cause) bool { return e.named == cause }

// The phrases of the causes that this SDK writes or reads, under the names of proto/src/reason.rs.
const (
	PhraseSourceConsumed = "; the source is consumed, so repeating the call with it would store a truncated file"
	PhraseMessageLost    = ", so that sequence may name another message now"
	PhraseNodeLies       = "a node lies"
	PhraseWasEncrypted   = "this device knew the subject as encrypted"
	PhraseNotCertified   = "lacks a certificate"
	PhrasePartsLost      = "the room no longer has all its parts"
)

// quoted matches a user's input in a node's message.
var quoted = regexp.MustCompile(`"([^"\\]|\\.)*"`)

// HasLostParts reports whether the nodes have refused a part or the message of a file, because some of its parts were
// deleted. That reply is replicated, and has no name for its cause.
func HasLostParts(err *Error) bool {
	return err.Code == OutOfRange && strings.Contains(quoted.ReplaceAllString(err.Message, ""), PhrasePartsLost)
}

// IsUnknownAuthority reports whether a handshake has failed because of the issuer of a node's certificate. gRPC keeps
// only the text of that failure.
func IsUnknownAuthority(why string) bool {
	return strings.Contains(why, "certificate signed by unknown authority")
}

// denials matches the assurances that nothing has happened, which hold only for the last attempt or step of a call.
var denials = regexp.MustCompile(`(;|, so) nothing was (changed|published|sent|signed or sent|signed|stored|written)` +
	`( to this group's log, so it is safe to retry)?`)

func withoutDenials(message string) string { return denials.ReplaceAllString(message, "") }
