package access

import (
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	v1 "unibus/v1"
)

// decoder decodes entries. The generated code would take half the time of a cold start with a long log, so the decoder
// reads the usual entries itself: one change of a user, a grant or a device, with its fields in order and no kept rooms.
type decoder struct {
	entry   v1.AccessEntry
	changes [1]*v1.AccessChange
	change  v1.AccessChange

	user     v1.AccessUser
	ofUser   v1.AccessChange_User
	grant    v1.AccessGrant
	rights   v1.Grant
	ofGrant  v1.AccessChange_Grant
	device   v1.AccessDevice
	ofDevice v1.AccessChange_Device
}

// decode returns an entry that is valid until the next call. Its strings and bytes stay valid, and may refer to encoded.
func (d *decoder) decode(encoded []byte) (*v1.AccessEntry, error) {
	if d.decodeUsual(encoded) {
		return &d.entry, nil
	}
	entry := &v1.AccessEntry{}
	return entry, proto.Unmarshal(encoded, entry)
}

func (d *decoder) decodeUsual(entry fields) bool {
	d.entry.CreatedMs = entry.number(1)
	d.entry.Signer = entry.text(2, d.entry.Signer)
	change := entry.bytes(3)
	d.entry.SignerDevice = entry.bytes(4)
	d.changes[0] = &d.change
	d.entry.Changes = d.changes[:]

	var kind fields
	if kind = change.bytes(1); kind != nil {
		d.user.Name = kind.text(1, "")
		d.user.UserKey = kind.bytes(2)
		d.user.IsAdmin = kind.number(3) != 0
		d.user.IsRevoked = kind.number(4) != 0
		d.ofUser.User = &d.user
		d.change.Change = &d.ofUser
	} else if kind = change.bytes(2); kind != nil {
		d.grant.Principal = kind.text(1, "")
		if !d.decodeGrant(kind.bytes(2)) {
			return false
		}
		d.grant.IsRemoval = kind.number(3) != 0
		d.ofGrant.Grant = &d.grant
		d.change.Change = &d.ofGrant
	} else if kind = change.bytes(3); kind != nil {
		d.device.User = kind.text(1, "")
		d.device.DeviceIds = d.device.DeviceIds[:0]
		for id := kind.bytes(2); id != nil; id = kind.bytes(2) {
			d.device.DeviceIds = append(d.device.DeviceIds, id)
		}
		d.ofDevice.Device = &d.device
		d.change.Change = &d.ofDevice
	}
	return kind != nil && len(kind) == 0 && len(change) == 0 && len(entry) == 0
}

func (d *decoder) decodeGrant(grant fields) bool {
	if grant == nil {
		return false
	}
	d.grant.Grant = &d.rights
	d.rights.Filter = grant.text(1, "")
	d.rights.Rights = d.rights.Rights[:0]
	for _, right := range grant.bytes(2) {
		// A number of several bytes is no right of this release.
		if right >= 0x80 {
			return false
		}
		d.rights.Rights = append(d.rights.Rights, v1.Right(right))
	}
	return len(grant) == 0
}

// fields is the unread part of a message. Each method takes the next field if it is well formed and has the given number,
// which is below 16. Otherwise it returns the zero value, and the field stays unread.
type fields []byte

func (f fields) has(number protowire.Number, kind protowire.Type) bool {
	return len(f) > 0 && uint64(f[0]) == protowire.EncodeTag(number, kind)
}

func (f *fields) number(number protowire.Number) uint64 {
	if f.has(number, protowire.VarintType) {
		if value, size := protowire.ConsumeVarint((*f)[1:]); size > 0 {
			*f = (*f)[1+size:]
			return value
		}
	}
	return 0
}

func (f *fields) bytes(number protowire.Number) fields {
	if f.has(number, protowire.BytesType) {
		if value, size := protowire.ConsumeBytes((*f)[1:]); size > 0 {
			*f = (*f)[1+size:]
			return value
		}
	}
	return nil
}

// text returns likely if that is the text, which spares an allocation.
func (f *fields) text(number protowire.Number, likely string) string {
	rest := *f
	value := rest.bytes(number)
	if !utf8.Valid(value) {
		return ""
	}
	*f = rest
	if string(value) == likely {
		return likely
	}
	return string(value)
}
