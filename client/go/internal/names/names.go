// Package names checks and matches subjects, filters and the names of users.
package names

import (
	"strings"

	v1 "unibus/v1"
)

const (
	handleBytesMax  = 64
	subjectBytesMax = 255
	tokensMax       = 16
)

// IsHandle reports whether text can name a user.
func IsHandle(text string) bool {
	for i, c := range []byte(text) {
		isAlphanumeric := 'a' <= c && c <= 'z' || '0' <= c && c <= '9'
		if !isAlphanumeric && (i == 0 || c != '.' && c != '_' && c != '-') {
			return false
		}
	}
	return text != "" && len(text) <= handleBytesMax
}

// IsSubject reports whether text can name a room.
func IsSubject(text string) bool { return IsFilter(text) && !strings.ContainsAny(text, "*>") }

// IsFilter reports whether text is a subject, with or without wildcards.
func IsFilter(text string) bool {
	if len(text) > subjectBytesMax {
		return false
	}
	for range tokensMax {
		token, rest, hasMore := strings.Cut(text, ".")
		if !hasMore {
			return token == ">" || isToken(token)
		} else if !isToken(token) {
			return false
		}
		text = rest
	}
	return false
}

func isToken(text string) bool {
	for _, c := range []byte(text) {
		if !('a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9' || c == '_' || c == '-') {
			return text == "*"
		}
	}
	return text != ""
}

// Matches reports whether a filter selects a subject.
func Matches(filter, subject string) bool {
	wanted := strings.Split(filter, ".")
	tokens := strings.Split(subject, ".")
	for i, want := range wanted {
		if i == len(tokens) || want != ">" && want != "*" && want != tokens[i] {
			return false
		}
		if want == ">" {
			return true
		}
	}
	return len(wanted) == len(tokens)
}

// ByID refers to a room by its id, which never stands for a later room with the same subject.
func ByID(id string) *v1.RoomRef { return &v1.RoomRef{Room: &v1.RoomRef_RoomId{RoomId: []byte(id)}} }

// BySubject refers to the room that has a subject now.
func BySubject(subject string) *v1.RoomRef {
	return &v1.RoomRef{Room: &v1.RoomRef_Subject{Subject: subject}}
}
