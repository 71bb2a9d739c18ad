package e2e

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"

	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// recipient is a key for which keyrings are wrapped: that of a device, or that of a user who has no devices yet.
type recipient struct {
	name *v1.DeviceName
	key  []byte
	// bundle is nil for a user key.
	bundle       *v1.DeviceBundle
	needsLetters bool
}

// audience holds the verified readers of a room.
type audience struct {
	roster     *roster
	terms      *v1.KeyringTerms
	recipients []recipient
	// stored is the id of the keyring that this device stored last, as nodes say.
	stored []byte
}

// userPin is what a device remembers of a user. Ended holds device ids in hexadecimal.
type userPin struct {
	Fingerprint hash
	Lists       trail
	Ended       map[string]bool
}

// loadedPin is a pin as it was before nodes were asked.
type loadedPin struct {
	userPin
	stored []byte
}

func userRecord(user string) string { return "user-" + user }

func deviceLie(user, what string) error {
	return fault.New(fault.Corrupt, "devices of %s: %s, so a node lies or has lost data; nothing was sent", user, what)
}

// knownKey returns the fingerprint that the pins or the trust file have for a user, or the zero hash.
func (k *Keys) knownKey(user string) (hash, error) {
	pin := userPin{Fingerprint: k.trust.Users[user].Fingerprint}
	_, err := k.pins.load(userRecord(user), &pin)
	return pin.Fingerprint, err
}

// Fingerprint returns the key with which to add a user to a room. A known key takes precedence over the nodes' word.
func (k *Keys) Fingerprint(ctx context.Context, user string) ([]byte, error) {
	known, err := k.knownKey(user)
	if err != nil || known != (hash{}) {
		return known[:], err
	}
	shown, err := v1.NewDeviceServiceClient(k.conn).GetDeviceList(ctx, &v1.GetDeviceListRequest{User: user})
	known = signed.Sum(shown.GetUserKey())
	return known[:], err
}

func (k *Keys) readAudience(ctx context.Context, room string) (*audience, error) {
	for range AttemptsMax {
		r, err := k.refresh(ctx, room, nil)
		if err != nil {
			return nil, err
		}
		// The pins are loaded first, so that a newer list from another process is not taken for a sign of a lie.
		known := map[string]loadedPin{}
		for _, user := range r.readers() {
			var pin loadedPin
			if pin.stored, err = k.pins.load(userRecord(user), &pin.userPin); err != nil {
				return nil, err
			}
			known[user] = pin
		}

		answer, err := k.fetchAudience(ctx, r)
		if err != nil {
			return nil, err
		}
		if answer != nil {
			return k.verifyAudience(ctx, r, answer, known)
		}
	}
	return nil, keepsChanging(room)
}

// fetchAudience reads all pages, and returns nil if one of them belongs to another state than the roster.
func (k *Keys) fetchAudience(ctx context.Context, r *roster) (*v1.GetAudienceResponse, error) {
	request := &v1.GetAudienceRequest{
		Room:       names.ByID(r.room),
		FromHeight: uint64(len(r.events)),
		FromEpoch:  r.nextBump(),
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
	ctx context.Context, r *roster, answer *v1.GetAudienceResponse, known map[string]loadedPin,
) (*audience, error) {
	shown := map[string]*v1.AudienceMember{}
	for _, member := range answer.Members {
		shown[member.GetUser().GetHandle()] = member
	}
	own := k.identity.Device
	isGuest := r.current(own.User).role == noRole

	found := &audience{roster: r, stored: answer.KeyringId}
	var hashed []byte
	for _, user := range r.readers() {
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

		hashed = append(hashed, slices.Concat([]byte(user+"\x00"), devices.fingerprint[:], devices.listHash[:])...)
		hashed = binary.BigEndian.AppendUint32(hashed, uint32(len(devices.recipients)))
		for _, to := range devices.recipients {
			hashed = append(hashed, to.key...)
			// Letters travel only between members.
			to.needsLetters = !isGuest && to.bundle != nil && containsBytes(member.LetterDevices, to.name.DeviceId)
			found.recipients = append(found.recipients, to)
		}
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
			live[string(bundle.DeviceId)] = recipient{name: name, key: bundle.Curve25519Key, bundle: bundle}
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
	isReplaced, err := k.isKeyReplaced(ctx, member.User, found.fingerprint)

	switch {
	case err != nil:
		return nil, err
	case found.fingerprint == r.current(user).fingerprint:
		return found, k.meet(ctx, found, pin, isReplaced, r.history)
	case !isReplaced:
		return nil, deviceLie(user, "a node reports a different key for this user than the room's admins signed")
	case user == k.identity.Device.User:
		err := fault.New(fault.Forbidden, "%s: your user key was replaced, but the room has the earlier one", r.subject)
		return nil, fault.Advise(err, "ask an admin of the room to remove you and add you again")
	}
	// A new key is given nothing until an admin of the room has signed it. The other members are not held up.
	return nil, nil
}

// keyChange returns the valid change that has led to a user's current key, or nil.
func (k *Keys) keyChange(user *v1.User) *v1.KeyChange {
	proof := user.GetKeyChange()
	change := &v1.KeyChange{}
	if signed.Peek(proof.GetChange(), change) != nil {
		return nil
	}
	_, err := k.cluster.ByDevice(proof.Change, change, proof.Actor, change.ActorUser, change.ActorDevice)
	if err != nil || change.User != user.Handle || !bytes.Equal(change.UserKey, user.UserKey) {
		return nil
	}
	return change
}

// isKeyReplaced reports whether a signed change has given a user the key with this fingerprint.
func (k *Keys) isKeyReplaced(ctx context.Context, user *v1.User, fingerprint hash) (bool, error) {
	change := k.keyChange(user)
	if change == nil || signed.Sum(change.UserKey) != fingerprint || !signed.IsUsable(change.UserKey) {
		return false, nil
	}
	known, err := k.knownKey(change.ActorUser)
	if err != nil || known == (hash{}) || known == signed.Sum(user.KeyChange.Actor.UserKey) {
		return err == nil, err
	}
	// The admin's own key may have been replaced since.
	admin, err := v1.NewUserServiceClient(k.conn).GetUser(ctx, &v1.GetUserRequest{Handle: change.ActorUser})
	return k.keyChange(admin.GetUser()) != nil, err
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
// restore has lost.
func (k *Keys) meet(ctx context.Context, d *devices, pin loadedPin, isReplaced bool, history uint64) error {
	if trusted, ok := k.trust.Users[d.user]; ok && (trusted.Fingerprint == d.fingerprint || !isReplaced) {
		list := step{Hash: trusted.ListHash, Version: trusted.ListVersion}
		if what := d.contradicts(trusted.Fingerprint, list); what != "" {
			return contradiction("devices of %s: %s, according to the trust file", d.user, what)
		}
	}

	if pin.stored == nil || pin.Fingerprint != d.fingerprint && isReplaced {
		pin.userPin = userPin{Fingerprint: d.fingerprint}
	}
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
	d.recipients = slices.DeleteFunc(d.recipients, func(to recipient) bool {
		return d.ended[hex.EncodeToString(to.name.DeviceId)]
	})
	// A record that another process has changed meanwhile may be newer, so it is left as it is.
	learnt := userPin{d.fingerprint, pin.Lists.learn(d.listHash, d.version, history), d.ended}
	_, err := k.pins.swap(userRecord(d.user), pin.stored, learnt)
	return err
}
