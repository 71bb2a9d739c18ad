package access

import (
	"crypto/ed25519"
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

// BenchmarkFirstLoad times what a cold start does with a brief page of 10,000 entries.
func BenchmarkFirstLoad(b *testing.B) {
	cluster := signed.Cluster(signed.Random(16))
	key := ed25519.NewKeyFromSeed(signed.Random(32))
	public := signed.Public(key)
	anchor := signed.Sum(public)
	root := &signed.Identity{UserKey: public, UserSigner: key, Signer: key, Device: &v1.DeviceBundle{
		User:               "root",
		UserKeyFingerprint: anchor[:],
		DeviceId:           signed.ShortID(public, public),
		Ed25519Key:         public,
		Curve25519Key:      public,
		Kind:               v1.DeviceKind_DEVICE_KIND_PERSON,
	}}

	page := &v1.ReadAccessResponse{}
	var head Head
	add := func(changes ...*v1.AccessChange) {
		record := Seal(cluster, head, root, 1<<40, changes...)
		if head = head.Next(record.Entry); head.Height > 1 && head.Height <= 10_000 {
			record.Seal = nil
		}
		page.Records = append(page.Records, record)
	}
	add(&v1.AccessChange{Change: &v1.AccessChange_User{User: &v1.AccessUser{Name: "root", UserKey: public, IsAdmin: true}}},
		&v1.AccessChange{Change: &v1.AccessChange_Root{Root: &v1.AccessRoot{User: "root"}}})
	for i := range 2500 {
		name := fmt.Sprint("user", i)
		userKey := signed.Random(32)
		grant := &v1.Grant{Filter: name + ".>", Rights: []v1.Right{v1.Right_RIGHT_CREATE}}
		add(&v1.AccessChange{Change: &v1.AccessChange_User{User: &v1.AccessUser{Name: name, UserKey: userKey}}})
		add(&v1.AccessChange{Change: &v1.AccessChange_Grant{Grant: &v1.AccessGrant{Principal: name, Grant: grant}}})
		add(&v1.AccessChange{Change: &v1.AccessChange_Device{Device: &v1.AccessDevice{User: name, DeviceIds: [][]byte{userKey[:16]}}}})
		add(&v1.AccessChange{Change: &v1.AccessChange_User{User: &v1.AccessUser{Name: name, UserKey: userKey, IsRevoked: true}}})
	}
	encoded := signed.Encode(page)

	b.SetBytes(int64(len(encoded)))
	for b.Loop() {
		read := &v1.ReadAccessResponse{}
		must(0, proto.Unmarshal(encoded, read))
		must(New(cluster, anchor, nil, Departure{}).Extend(read.Records)).UpdateEnds(nil)
	}
}
