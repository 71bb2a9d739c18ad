package e2e

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"

	"unibus/internal/access"
	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/pinfile"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// recipient is a key for which keyrings are wrapped: that of a device, or that of a user who has no devices yet.
type recipient struct {
	name *v1.DeviceName
	key  []byte
	// expiresMs is 0 for a key that does not expire.
	expiresMs uint64
}

// audience holds the verified readers of a room.
type audience struct {
	roster     *roster
	terms      *v1.KeyringTerms
	recipients []recipient
	// invitees are the keys of open invitations.
	invitees []recipient
	// stored is the id of the keyring that this device stored last, as nodes say.
	stored []byte
	// endChanges is the count of knownEnds before the readers were verified.
	endChanges uint64
}

// readers returns the keys for a keyring. Invitees read the room's state, and its messages if it shares them.
func (a *audience) readers(isForState bool) []recipient {
	if isForState || a.roster.policy.ShareHistory || a.roster.sharesWaitingJobs() {
		return slices.Concat(a.recipients, a.invitees)
	}
	return slices.Clone(a.recipients)
}

// admitInvitees takes the invitations that are open, and whose signing device is still among the recipients.
func (a *audience) admitInvitees(proofs []*v1.RoomInvitationProof, ended signed.EndedKeys) {
	byKey := map[string]recipient{}
	for _, proof := range proofs[:min(len(proofs), inviteesMax)] {
		invitation, device, err := a.roster.openInvitation(proof, nowMs())
		if err != nil || !signed.IsUsable(invitation.InvitationKey) || a.roster.hasAuthorLapsed(invitation) {
			continue
		}
		isSigner := func(to recipient) bool {
			return to.name.User == device.User && bytes.Equal(to.name.DeviceId, device.DeviceId)
		}
		isWithdrawn := ended[signed.IDOf(signed.Sum(invitation.InvitationKey))].EndsAccess()
		if slices.ContainsFunc(a.recipients, isSigner) && !isWithdrawn {
			name := &v1.DeviceName{User: invitation.User, DeviceId: signed.ShortID(invitation.InvitationKey)}
			key := signed.Montgomery(invitation.InvitationKey)
			byKey[string(key)] = recipient{name: name, key: key, expiresMs: invitation.ExpiresMs}
		}
	}
	for _, key := range slices.Sorted(maps.Keys(byKey)) {
		a.invitees = append(a.invitees, byKey[key])
	}
}

// loadedPin is a pin as it was before nodes were asked.
type loadedPin struct {
	userRecords
	// known is the compared key, or else the one that was met last, or else that of the trust file, or the zero hash.
	known hash
}

func (k *Keys) loadUser(user string) (pin loadedPin, err error) {
	err = k.pins.read(func(r *pinfile.Records) { pin = k.getLoadedPin(r, user) })
	return pin, err
}

func (k *Keys) getLoadedPin(r *pinfile.Records, user string) loadedPin {
	found := getUser(r, user)
	return loadedPin{found, cmp.Or(found.compared.Fingerprint, found.met.Fingerprint, k.trust.Users[user].Fingerprint)}
}

func deviceLie(user, what string) error {
	const problem = "devices of %s: %s, so " + fault.PhraseNodeLies + " or has lost data; nothing was sent"
	return fault.New(fault.Corrupt, problem, user, what)
}

// knownKey returns the fingerprint that the pins or the trust file have for a user, or the zero hash.
func (k *Keys) knownKey(user string) (hash, error) {
	pin, err := k.loadUser(user)
	return pin.known, err
}

func (k *Keys) readAudience(ctx context.Context, room string) (*audience, error) {
	return k.readAudienceOf(ctx, room, "")
}

// readAudienceOf reads only the devices of the member only, unless that is empty. No keyring may be made from the terms
// of such a part of the audience.
func (k *Keys) readAudienceOf(ctx context.Context, room, only string) (*audience, error) {
	for range AttemptsMax {
		r, err := k.refresh(ctx, room, nil)
		if err != nil {
			return nil, err
		}
		var users []string
		if only == "" {
			users = r.readers()
		} else if r.isReader(only) {
			users = []string{only}
		}
		// The pins are loaded first, so that a newer list from another process is not taken for a sign of a lie.
		known := map[string]loadedPin{}
		err = k.pins.read(func(records *pinfile.Records) {
			for _, user := range users {
				known[user] = k.getLoadedPin(records, user)
			}
		})
		if err != nil {
			return nil, err
		}

		answer, err := k.fetchAudience(ctx, r, only)
		if err != nil {
			return nil, err
		}
		if answer != nil {
			return k.verifyAudience(ctx, r, users, answer, known)
		}
	}
	return nil, keepsChanging(room)
}

// fetchAudience reads all pages, and returns nil if one of them belongs to another state than the roster.
func (k *Keys) fetchAudience(ctx context.Context, r *roster, only string) (*v1.GetAudienceResponse, error) {
	request := &v1.GetAudienceRequest{
		Room:       names.ByID(r.room),
		FromHeight: uint64(len(r.events)),
		FromEpoch:  r.nextBump(),
		OnlyUser:   only,
	}
	var first *v1.GetAudienceResponse
	for {
		page, err := v1.NewKeyringServiceClient(k.conn).GetAudience(ctx, request)
		if err != nil {
			return nil, err
		}
		if signed.HashOf(page.RosterHash) != r.head().hash || page.Epoch != r.epoch() {
			return nil, nil
		}

		if first == nil {
			first = page
		} else if len(page.Members) == 0 || len(first.Members) > membersMax {
			return nil, nil
		} else {
			first.Members = append(first.Members, page.Members...)
		}
		if request.PageToken = page.NextPageToken; request.PageToken == "" {
			return first, nil
		}
	}
}

func (k *Keys) verifyAudience(
	ctx context.Context, r *roster, users []string, answer *v1.GetAudienceResponse, known map[string]loadedPin,
) (*audience, error) {
	shown := map[string]*v1.AudienceMember{}
	for _, member := range answer.Members {
		shown[member.GetUser().GetHandle()] = member
	}
	own := k.identity.Device

	found := &audience{roster: r, stored: answer.KeyringId, endChanges: k.ends.changes.Load()}
	lists := &v1.Journal{}
	defer func() { logUnsaved(k.journal.Record(lists)) }()
	var hashed []byte
	for _, user := range users {
		member := shown[user]
		if member.GetDevices() == nil {
			return nil, deviceLie(user, "the node has left out the devices of this member")
		}
		devices, err := k.admit(ctx, r, member, known[user])
		if err != nil {
			return nil, err
		}
		if devices == nil {
			continue
		}
		// A first list needs no journal, because its device publishes it again by signing in.
		if devices.version > 1 {
			lists.Devices = append(lists.Devices, &v1.JournalDevices{User: user, List: member.Devices, LearntMs: nowMs()})
		}

		hashed = append(hashed, slices.Concat([]byte(user+"\x00"), devices.fingerprint[:], devices.listHash[:])...)
		hashed = binary.BigEndian.AppendUint32(hashed, uint32(len(devices.recipients)))
		for _, to := range devices.recipients {
			hashed = append(hashed, to.key...)
			found.recipients = append(found.recipients, to)
		}
	}

	found.admitInvitees(answer.Invitations, k.ended())
	for _, to := range found.invitees {
		hashed = append(hashed, to.key...)
	}

	audienceHash := signed.Sum(hashed)
	found.terms = &v1.KeyringTerms{
		RoomId:       []byte(r.room),
		User:         own.User,
		DeviceId:     own.DeviceId,
		Epoch:        answer.Epoch,
		RosterHash:   answer.RosterHash,
		RecoveredMs:  answer.RecoveredMs,
		AudienceHash: audienceHash[:],
	}
	return found, nil
}

func containsBytes(list [][]byte, wanted []byte) bool {
	return slices.ContainsFunc(list, func(item []byte) bool { return bytes.Equal(item, wanted) })
}

// devices holds a user's live devices, verified by the user's signature.
type devices struct {
	user        string
	fingerprint hash
	// version is 0 if the user has no device list.
	version    uint64
	listHash   hash
	ended      map[string]bool
	recipients []recipient
}

func (k *Keys) verifyDevices(user string, shown *v1.GetDeviceListResponse) (*devices, error) {
	found := &devices{user: user, fingerprint: signed.Sum(shown.UserKey), ended: map[string]bool{}}
	if shown.DeviceList == nil {
		key := signed.Montgomery(shown.UserKey)
		if key == nil {
			return nil, errors.New("their key is not valid")
		}
		name := &v1.DeviceName{User: user, DeviceId: signed.ShortID(shown.UserKey)}
		found.recipients = []recipient{{name: name, key: key}}
		return found, nil
	}

	list := &v1.DeviceList{}
	if err := k.cluster.Verify(shown.DeviceList, list, shown.UserKey); err != nil {
		return nil, err
	}
	if list.User != user {
		return nil, errors.New("the list belongs to another user")
	}
	found.version = list.Version
	found.listHash = signed.Sum(shown.DeviceList.Payload)
	for _, ended := range list.Ended {
		found.ended[hex.EncodeToString(ended.DeviceId)] = true
	}

	bundles := map[hash]*v1.DeviceBundle{}
	for _, document := range shown.Bundles {
		bundle, err := k.cluster.Bundle(document, user, shown.UserKey)
		if err != nil {
			return nil, err
		}
		bundles[signed.Sum(document.Payload)] = bundle
	}
	live := map[string]recipient{}
	for _, listed := range list.BundleHashes {
		bundle := bundles[signed.HashOf(listed)]
		if bundle == nil {
			return nil, errors.New("the node has left out a device that the user's list names")
		}
		if signed.IsLive(bundle, nowMs()) {
			name := &v1.DeviceName{User: user, DeviceId: bundle.DeviceId}
			live[string(bundle.DeviceId)] = recipient{name: name, key: bundle.Curve25519Key, expiresMs: bundle.ExpiresMs}
		}
	}
	for _, id := range slices.Sorted(maps.Keys(live)) {
		found.recipients = append(found.recipients, live[id])
	}
	return found, nil
}

// admit returns the devices of a member, or nil if the member is given no keys.
func (k *Keys) admit(ctx context.Context, r *roster, member *v1.AudienceMember, pin loadedPin) (*devices, error) {
	user := member.User.Handle
	found, err := k.verifyDevices(user, member.Devices)
	if err != nil {
		return nil, deviceLie(user, err.Error())
	}
	if member.User.Status == v1.UserStatus_USER_STATUS_REVOKED {
		return nil, nil
	}
	if isUnended, err := k.dropEnded(ctx, r, found); !isUnended {
		return nil, err
	}

	isRostersKey := found.fingerprint == r.current(user).fingerprint
	log, err := k.accessAt(ctx, nil)
	isNewKey := !isRostersKey || pin.known != hash{} && pin.known != found.fingerprint
	if err == nil && isNewKey && !k.isCertified(log, user, found.fingerprint) {
		// The key may have been replaced a moment ago.
		log, err = k.currentAccess(ctx)
	}
	if err != nil {
		return nil, err
	}

	isCertified := k.isCertified(log, user, found.fingerprint)
	switch {
	case isRostersKey:
		var replaced *replacedKey
		if isCertified && k.supersedes(log, user, found.fingerprint, pin) {
			replaced = replacementOf(log, user, found.fingerprint)
		}
		return found, k.meet(ctx, found, pin, replaced, r.history)
	case !isCertified && log.IsTakenOver():
		return nil, lacking(log, "the key that the nodes report for "+user+" is not certified, so nothing was sent", "")
	case !isCertified:
		return nil, deviceLie(user, "a node reports a different key for this user than the room's admins signed")
	case user == k.identity.Device.User:
		err := fault.New(fault.Forbidden, "%s: your user key was replaced, but the room has the earlier one", r.subject)
		return nil, fault.Advise(err, "ask an admin of the room to remove you and add you again")
	}
	// A new key is given nothing until an admin of the room has signed it. The other members are not held up.
	return nil, nil
}

// replacementOf describes the change that has given a user a key. The log lacks the changes from before it began.
func replacementOf(log *access.Log, user string, key hash) *replacedKey {
	if change := log.Replacement(user); change.Fingerprint == key {
		return &replacedKey{key, change.By, change.ByFingerprint, change.AtMs}
	}
	return &replacedKey{Fingerprint: key, By: "an admin"}
}

// contradicts describes how the devices contradict a pinned key and list, or returns the empty string.
func (d *devices) contradicts(fingerprint hash, list step) string {
	switch {
	case d.fingerprint != fingerprint:
		return "their key differs from the one that was seen before"
	case d.version < list.Version:
		return fmt.Sprintf("found version %d of their list, but version %d was seen before", d.version, list.Version)
	case d.version == list.Version && d.listHash != list.Hash:
		return fmt.Sprintf("there are two lists with version %d", d.version)
	}
	return ""
}

// meet compares a user's devices with the trust file and the pin, pins them, and leaves out the devices whose end a
// restore has lost. The change has led to the user's key, or is nil.
func (k *Keys) meet(ctx context.Context, d *devices, pin loadedPin, change *replacedKey, history uint64) error {
	isReplaced := change != nil
	if trusted, ok := k.trust.Users[d.user]; ok && (trusted.Fingerprint == d.fingerprint || !isReplaced) {
		list := step{Hash: trusted.ListHash, Version: trusted.ListVersion}
		if what := d.contradicts(trusted.Fingerprint, list); what != "" {
			return contradiction("devices of %s: %s, according to the trust file", d.user, what)
		}
	}

	compared := pin.compared.Fingerprint
	isNewKey := pin.met.Fingerprint != d.fingerprint
	switch {
	case compared == hash{}, compared == d.fingerprint, !isNewKey:
	case !isReplaced:
		err := fault.Of(deviceLie(d.user, "their key differs from the one that was compared on this device"))
		return fault.Advise(err, verifyRemedy(d.user))
	default:
		fault.Warn("USER_KEY_CHANGED", "encrypting for a key that has replaced the compared one",
			"remedy", verifyRemedy(d.user))
	}

	learnt := pin.userRecords
	if pin.met.Fingerprint == (hash{}) || isNewKey && isReplaced {
		learnt.met = userPin{Fingerprint: d.fingerprint, sinceMs: nowMs()}
	}
	if err := k.compareDevices(ctx, d, &learnt.met); err != nil {
		return err
	}

	d.recipients = slices.DeleteFunc(d.recipients, func(to recipient) bool {
		return d.ended[hex.EncodeToString(to.name.DeviceId)]
	})
	learnt.met.Lists = learnt.met.Lists.learn(d.listHash, d.version, history)
	learnt.met.Ended = d.ended
	if isReplaced && change.AtMs >= learnt.replaced.AtMs {
		learnt.replaced = *change
	}
	return k.pins.saveUser(d.user, pin.userRecords, learnt)
}

// compareDevices refuses devices that contradict a pin, and adds the pin's ended devices to theirs. It drops the lists
// of the pin that a signed notice releases.
func (k *Keys) compareDevices(ctx context.Context, d *devices, pin *userPin) error {
	if d.contradicts(pin.Fingerprint, pin.Lists.pin()) != "" {
		notices, err := k.notices(ctx)
		if err != nil {
			return err
		}
		pin.Lists = pin.Lists.release(notices)
	}
	if what := d.contradicts(pin.Fingerprint, pin.Lists.pin()); what != "" {
		return fault.Advise(fault.Of(deviceLie(d.user, what)), restoreRemedy)
	}
	maps.Copy(d.ended, pin.Ended)
	return nil
}

func verifyRemedy(user string) string {
	const remedy = "ask %s for their device id, and run `unibusctl device verify ID %[1]s` with this program's " +
		"credentials and key store"
	return fmt.Sprintf(remedy, user)
}
