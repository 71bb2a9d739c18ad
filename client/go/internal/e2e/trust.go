package e2e

import (
	"encoding/hex"
	"encoding/json"
	"slices"
	"strings"

	"unibus/internal/fault"
	"unibus/internal/names"
	v1 "unibus/v1"
)

const (
	trustFormat = "unibus.trust.v1"
	trustRemedy = fault.PhraseNodeLies + ", or the trust file is out of date, for example after a restore; only " +
		"if an admin confirms the change, and has removed again any members and devices that it brought back, " +
		"run `unibusctl service refresh FILE` for a bundle, or delete \"rooms\" and \"users\" from a trust file"
	ruleRemedy = "ask an admin whether the room is genuine; if it is, have it created again as the rule demands, or " +
		`change the rule under "encrypted" in the trust file`
)

// Trust is a trust file: what another device has seen, for a program that has no disk to remember it.
type Trust struct {
	Format    string
	Cluster   string
	Encrypted []struct {
		Filter   string
		Creators []hash
	}
	Rooms []trustedRoom
	Users map[string]struct {
		Fingerprint hash
		ListVersion uint64 `json:"list_version"`
		ListHash    hash   `json:"list_hash"`
	}
}

type trustedRoom struct {
	Subject  string
	ID       string
	Creation hash
	Anchor   hash
	Signed   bool
	lineage
}

// ParseTrust parses a trust file, or returns an empty one for nil. It refuses unknown fields, because a misspelt rule
// would protect nothing.
func ParseTrust(text *string) (*Trust, error) {
	trust := &Trust{}
	if text == nil {
		return trust, nil
	}
	decoder := json.NewDecoder(strings.NewReader(*text))
	decoder.DisallowUnknownFields()
	isValid := json.Valid([]byte(*text)) && decoder.Decode(trust) == nil && trust.Format == trustFormat
	for _, rule := range trust.Encrypted {
		isValid = isValid && names.IsFilter(rule.Filter)
	}
	for i, room := range trust.Rooms {
		id, err := hex.DecodeString(room.ID)
		isValid = isValid && err == nil && len(id) == 16
		trust.Rooms[i].ID = string(id)
	}
	if !isValid {
		err := fault.New(fault.Invalid, "trust file: found other text, expected JSON of the format %s", trustFormat)
		return nil, fault.Advise(err, "correct it, or restore it from a copy")
	}
	return trust, nil
}

func contradiction(format string, values ...any) error {
	return fault.Advise(fault.New(fault.Corrupt, format, values...), trustRemedy)
}

func (t *Trust) checkCluster(cluster []byte) error {
	if t.Cluster != "" && !strings.EqualFold(t.Cluster, hex.EncodeToString(cluster)) {
		return contradiction("the trust file is for cluster %s, but the nodes belong to cluster %x", t.Cluster, cluster)
	}
	return nil
}

func (t *Trust) pinsSubject(subject string) bool {
	return slices.ContainsFunc(t.Rooms, func(pinned trustedRoom) bool { return pinned.Subject == subject })
}

// namesCreator reports whether a rule allows a key to create the room of a subject.
func (t *Trust) namesCreator(subject string, creator hash) bool {
	for _, rule := range t.Encrypted {
		if names.Matches(rule.Filter, subject) && slices.Contains(rule.Creators, creator) {
			return true
		}
	}
	return false
}

func (t *Trust) checkRoster(r *roster) error {
	for _, pinned := range t.Rooms {
		switch {
		case pinned.ID != r.room:
		case pinned.Creation != r.events[0].hash:
			return contradiction("%s: the room's creation differs from the one in the trust file", pinned.Subject)
		case !r.contains(pinned.Anchor):
			return contradiction("%s: the roster lacks a change that the trust file records", pinned.Subject)
		}
	}
	return nil
}

// checkRoom checks the room that nodes name for a subject. succeeds reports whether it may replace a pinned room.
func (t *Trust) checkRoom(c claim, succeeds func(lineage) (bool, error)) error {
	subject := c.subject
	id := c.id
	r := c.roster
	isEncrypted := c.isEncrypted()
	isPinned := slices.ContainsFunc(t.Rooms, func(pinned trustedRoom) bool { return pinned.ID == id })
	for _, rule := range t.Encrypted {
		switch {
		case !names.Matches(rule.Filter, subject):
		case !isEncrypted:
			const problem = "%s: a node reports a plaintext room, but the trust file requires encryption under %s"
			return fault.Advise(fault.New(fault.Corrupt, problem, subject, rule.Filter), ruleRemedy)
		case len(rule.Creators) > 0 && !isPinned && !slices.Contains(rule.Creators, r.creator):
			const problem = "%s: the room was created with a user key that the trust file does not allow under %s"
			return fault.Advise(fault.New(fault.Corrupt, problem, subject, rule.Filter), ruleRemedy)
		}
	}

	// A removal proves nothing here: the file does not change, so a node could show it at every start.
	for _, pinned := range slices.Backward(t.Rooms) {
		if pinned.Subject != subject {
			continue
		}
		if isEncrypted || pinned.Signed && r != nil {
			if pinned.ID == id {
				return nil
			}
			if isSuccessor, err := succeeds(pinned.lineage); isSuccessor || err != nil {
				return err
			}
		}
		const problem = "%s: the trust file pins the %s room %x, but a node reports room %x, which is not such a " +
			"room that one of its admins has created later"
		return contradiction(problem, subject, kindOf(pinned.Signed), pinned.ID, id)
	}
	return nil
}

// checkNewRoom refuses to create a room that checkRoom would then refuse.
func (t *Trust) checkNewRoom(subject string, policy *v1.RoomPolicy, creator hash) error {
	refuse := func(why string) error {
		const problem = "create room %s: this program would refuse the room, because its trust file %s"
		return fault.Advise(fault.New(fault.Forbidden, problem, subject, why), "ask an admin to create the room, and to add this user")
	}
	for _, rule := range t.Encrypted {
		switch {
		case !names.Matches(rule.Filter, subject):
		case !policy.Encrypt:
			return refuse("requires encryption under " + rule.Filter)
		case len(rule.Creators) > 0 && !slices.Contains(rule.Creators, creator):
			return refuse("allows only other users to create rooms under " + rule.Filter)
		}
	}
	for _, pinned := range slices.Backward(t.Rooms) {
		if pinned.Subject != subject {
			continue
		}
		if (policy.Encrypt || pinned.Signed && policy.Sign) && slices.Contains(pinned.Admins, creator) {
			return nil
		}
		return refuse("pins an earlier room of this subject, which only one of its admins may replace, and only " +
			"with a room that is protected as well")
	}
	return nil
}

func kindOf(isSigned bool) string {
	if isSigned {
		return "signed"
	}
	return "encrypted"
}
