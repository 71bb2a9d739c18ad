// This is the only file that reads the text of an error.

package fault

import (
	"regexp"
	"strings"
)

// Cause is the name of a cause that the code of an error does not tell.
type Cause string

// TooManyConnections means that the user has as many connections to the node as it allows.
const TooManyConnections Cause = "TOO_MANY_CONNECTIONS"

// PartsLost means that an upload cannot go on, because some of its parts were deleted.
const PartsLost Cause = "PARTS_LOST"

// The frozen phrases of the causes that this SDK writes or reads, under the names of proto/src/reason.rs.
const (
	PhraseSourceConsumed     = "; the source is consumed, so repeating the call with it would store a truncated file"
	PhraseMessageLost        = ", so that sequence may name another message now"
	PhraseNodeLies           = "a node lies"
	PhraseInvitationPending  = "has not accepted the invitation"
	PhraseWasEncrypted       = "this device knew the subject as encrypted"
	PhraseTooManyConnections = "connections to this node, which is the limit per user"
	PhrasePartsLost          = "the room no longer has all its parts"
)

// quoted matches a user's input in a node's message.
var quoted = regexp.MustCompile(`"([^"\\]|\\.)*"`)

// CauseOf returns the cause of a node's error: the name that the node has sent, or else the cause whose phrase the
// message has, since older nodes send no name.
func CauseOf(name, message string) Cause {
	switch unquoted := quoted.ReplaceAllString(message, ""); {
	case name != "":
	case strings.Contains(unquoted, PhraseTooManyConnections):
		return TooManyConnections
	case strings.Contains(unquoted, PhrasePartsLost):
		return PartsLost
	}
	return Cause(name)
}

// HasLostParts reports whether the nodes have refused a part or the message of a file for the cause [PartsLost].
func HasLostParts(err *Error) bool {
	return err.Code == OutOfRange && CauseOf("", err.Message) == PartsLost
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
