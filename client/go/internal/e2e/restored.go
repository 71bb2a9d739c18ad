package e2e

import (
	"slices"
	"strings"

	v1 "unibus/v1"
)

const (
	// restoredPrefix begins the names of the headers that record the origin of a message from a backup.
	restoredPrefix = "unibus-restored-"
	// restoredByHeader names the admin who vouches for the sender of such a message.
	restoredByHeader   = restoredPrefix + "by"
	restoredUserHeader = restoredPrefix + "user"
)

// IsRestoredHeader reports whether a header records the origin of a message from a backup.
func IsRestoredHeader(header *v1.Header) bool {
	name, ok := strings.CutPrefix(header.Name, restoredPrefix)
	return ok && slices.Contains([]string{"by", "from", "time", "user"}, name)
}

// restoreSender shows a verified copy from a backup under its original sender, and names its publisher in a header. In
// an encrypted or signed room the publisher must be an admin, or a lying node could help any member to use another name.
func (room *readRoom) restoreSender(e Entry, opened *Opened) {
	if room.protection != Plaintext {
		known := room.state.roster.Load()
		if known == nil || known.standingAfter(e.Message.User, known.heightAt(e.place())).role != adminRole {
			return
		}
	}
	for _, header := range opened.Headers {
		if header.Name == restoredUserHeader {
			opened.Sender = header.Value
		}
	}
	if opened.Sender == "" {
		return
	}
	isMark := func(header *v1.Header) bool { return header.Name == restoredByHeader }
	opened.Headers = slices.DeleteFunc(slices.Clone(opened.Headers), isMark)
	opened.Headers = append(opened.Headers, &v1.Header{Name: restoredByHeader, Value: e.Message.User})
}
