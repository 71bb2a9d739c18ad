// Package names checks and matches subjects, filters and the names of users.
package names

import (
	"regexp"
	"strings"

	v1 "unibus/v1"
)

var (
	handle  = regexp.MustCompile(`^[a-z0-9][a-z0-9._-]{0,63}$`)
	subject = regexp.MustCompile(`^[\w-]+(\.[\w-]+){0,15}$`)
	filter  = regexp.MustCompile(`^(([\w-]+|\*)\.){0,15}([\w-]+|\*|>)$`)
)

const subjectBytesMax = 255

// IsHandle reports whether text can name a user.
func IsHandle(text string) bool { return handle.MatchString(text) }

// IsSubject reports whether text can name a room.
func IsSubject(text string) bool { return len(text) <= subjectBytesMax && subject.MatchString(text) }

// IsFilter reports whether text is a subject, with or without wildcards.
func IsFilter(text string) bool { return len(text) <= subjectBytesMax && filter.MatchString(text) }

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
