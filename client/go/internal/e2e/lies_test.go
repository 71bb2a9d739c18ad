package e2e

// This file judges the lies in proto/trust/tests/lies.json, whose format is in proto/trust/tests/lies/file.rs.

import (
	"context"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"unibus/internal/access"
	"unibus/internal/credentials"
	"unibus/internal/fault"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

type lieRow struct {
	Name, Question, Roster, Shown, Seen, Notice, Verdict string

	InTrustFile bool `json:"in_trust_file"`
	Ended       []string
}

type lieFile struct {
	Cluster, Room string
	Root          hash
	OwnKey        hash `json:"own_key"`
	Rows          []lieRow
	Facts         map[string][]byte
}

func TestLiesAreJudgedAsInRust(t *testing.T) {
	var file lieFile
	err := json.Unmarshal(must(os.ReadFile("../../../../proto/trust/tests/lies.json")), &file)
	if err != nil || len(file.Rows) == 0 {
		t.Fatalf("found no rows: %v", err)
	}
	for _, row := range file.Rows {
		t.Run(row.Name, func(t *testing.T) {
			if found := newLyingNode(file, row).judge(t.Context()); found != row.Verdict {
				t.Errorf("found %s, expected %s", found, row.Verdict)
			}
		})
	}
}

// lyingNode answers a device's calls with the facts of one row.
type lyingNode struct {
	grpc.ClientConnInterface
	file      lieFile
	row       lieRow
	cluster   signed.Cluster
	room      string
	authority *ecdsa.PrivateKey
	// entries names the roster that the node shows now.
	entries string
}

func newLyingNode(file lieFile, row lieRow) *lyingNode {
	return &lyingNode{
		file:      file,
		row:       row,
		cluster:   must(hex.DecodeString(file.Cluster)),
		room:      string(must(hex.DecodeString(file.Room))),
		authority: must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)),
	}
}

func decodeFact[M proto.Message](n *lyingNode, name string, into M) M {
	return must(into, proto.Unmarshal(n.file.Facts[name], into))
}

func (n *lyingNode) Invoke(_ context.Context, method string, _, answer any, _ ...grpc.CallOption) error {
	switch answer := answer.(type) {
	case *v1.ReadRosterResponse:
		answer.IsComplete = true
		for name := range strings.FieldsSeq(n.entries) {
			answer.Entries = append(answer.Entries, decodeFact(n, name, &v1.RosterEntry{}))
		}
	case *v1.GetRoomCreationResponse:
		answer.Creation = decodeFact(n, n.row.Roster, &v1.RosterEntry{})
	case *v1.ReadAccessResponse:
		var head access.Head
		for name := range strings.FieldsSeq(n.accessLog()) {
			answer.Records = append(answer.Records, decodeFact(n, name, &v1.AccessRecord{}))
			head = head.Next(answer.Records[head.Height].Entry)
		}
		answer.Height = head.Height
		answer.Hash = head.Hash[:]
	case *v1.ListRestoresResponse:
		for name := range strings.FieldsSeq(n.row.Notice) {
			answer.Notices = append(answer.Notices, signNotice(n.authority, n.cluster, decodeFact(n, name, &v1.RestoreNotice{})))
		}
	default:
		panic("unexpected call " + method)
	}
	return nil
}

// accessLog names the records of the row's access log. A row without one gets a log that has only just begun.
func (n *lyingNode) accessLog() string {
	for _, row := range slices.Concat([]lieRow{n.row}, n.file.Rows) {
		if (row.Question == "roster" || row.Question == "creator") && row.Shown != "" {
			if row.Name == n.row.Name {
				return row.Shown
			}
			return strings.Fields(row.Shown)[0]
		}
	}
	return ""
}

// newDevice returns a device that has seen nothing, with its pins in memory.
func (n *lyingNode) newDevice(trust *Trust) *Keys {
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	given := &credentials.Credentials{
		Identity:    &signed.Identity{Device: &v1.DeviceBundle{User: "judge"}, Signer: key, UserSigner: key},
		Authorities: []*x509.Certificate{{PublicKey: &n.authority.PublicKey}},
		Root:        &n.file.Root,
		EndedKeys:   signed.EndedKeys{},
	}
	for _, id := range n.row.Ended {
		must(0, json.Unmarshal(fmt.Appendf(nil, `{%q: [3, 0]}`, id), &given.EndedKeys))
	}
	return must(New(n, n.cluster, given, trust))
}

// readRoster lets a new program of the device read the roster with these entries.
func (n *lyingNode) readRoster(ctx context.Context, device *Keys, entries string) (*roster, error) {
	n.entries = entries
	device.state(n.room).roster.Store(nil)
	return device.refresh(ctx, n.room, nil)
}

func (n *lyingNode) judge(ctx context.Context) string {
	device := n.newDevice(&Trust{})
	switch n.row.Question {
	case "roster":
		return n.judgeRoster(ctx, device)
	case "creator":
		return n.judgeCreator(ctx, device)
	case "acceptance":
		invitation := decodeFact(n, n.row.Seen, &v1.RoomInvitation{})
		acceptance := decodeFact(n, n.row.Shown, &v1.Signed{})
		key, err := n.cluster.AcceptedKey(acceptance, invitation.User, signed.Sum(invitation.InvitationKey))
		if err != nil {
			return "refused"
		}
		return fmt.Sprintf("key %x", key[:4])
	}

	r := must(n.readRoster(ctx, device, n.row.Roster))
	switch n.row.Question {
	case "devices":
		return n.judgeDevices(ctx, device, r)
	case "invitation":
		return n.judgeInvitation(r)
	case "message":
		return n.judgeMessage(ctx, device, r)
	}
	return "an unknown question"
}

func (n *lyingNode) judgeRoster(ctx context.Context, device *Keys) string {
	if n.row.Seen != "" {
		seen := must(n.readRoster(ctx, device, n.row.Seen))
		if n.row.InTrustFile {
			pinned := trustedRoom{Subject: seen.subject, ID: n.room, Creation: seen.events[0].hash, Anchor: seen.anchor}
			device = n.newDevice(&Trust{Rooms: []trustedRoom{pinned}})
		}
	}

	r, err := n.readRoster(ctx, device, n.row.Roster)
	if err == nil {
		return fmt.Sprint("readers ", r.readers())
	}
	invalid := regexp.MustCompile(`(event \d+) is not valid`).FindStringSubmatch(err.Error())
	switch text := err.Error(); {
	case fault.Of(err).Code != fault.Corrupt:
	case invalid != nil:
		return "invalid " + invalid[1]
	case strings.Contains(text, "creation differs"):
		return "other creation"
	case strings.Contains(text, "lacks a change"):
		return "behind"
	case strings.Contains(text, "withdrawn invitation"):
		return "withdrawn invitation"
	}
	return err.Error()
}

func (n *lyingNode) judgeCreator(ctx context.Context, device *Keys) string {
	device.identity.Device.User = "bob"
	device.identity.Device.UserKeyFingerprint = n.file.OwnKey[:]
	device.identity.Device.Kind = v1.DeviceKind_DEVICE_KIND_PERSON
	v, err := device.judgeCreator(ctx, must(device.fetchCreation(ctx, "team.secrets", n.room)))
	switch {
	case err != nil && fault.Of(err).Code == fault.Corrupt:
		return "lie"
	case err != nil:
		return err.Error()
	case v.checkAdoption() == nil:
		return "adopted"
	case device.checkUse(v) != nil:
		return "refused"
	case n.row.Seen != "" && !v.maySucceed(must(n.readRoster(ctx, n.newDevice(&Trust{}), n.row.Seen)).lineage()):
		return "refused"
	}
	return "people only"
}

func (n *lyingNode) judgeDevices(ctx context.Context, device *Keys, r *roster) string {
	admit := func(name string) (*devices, error) {
		shown := decodeFact(n, name, &v1.GetDeviceListResponse{})
		member := &v1.AudienceMember{User: &v1.User{Handle: "bob"}, Devices: shown}
		return device.admit(ctx, r, member, must(device.loadUser("bob")))
	}
	if n.row.Seen != "" {
		seen := must(admit(n.row.Seen))
		if n.row.InTrustFile {
			trust := &Trust{}
			pinned := map[string]any{"fingerprint": seen.fingerprint, "list_version": seen.version, "list_hash": seen.listHash}
			must(0, json.Unmarshal(must(json.Marshal(map[string]any{"bob": pinned})), &trust.Users))
			device = n.newDevice(trust)
		}
	}

	found, err := admit(n.row.Shown)
	switch {
	case err != nil && fault.Of(err).Code == fault.Corrupt:
		return "lie"
	case err != nil:
		return err.Error()
	}
	var ids []string
	for _, to := range found.recipients {
		ids = append(ids, hex.EncodeToString(to.name.DeviceId[:4]))
	}
	slices.Sort(ids)
	return fmt.Sprint("keys for ", ids)
}

func (n *lyingNode) judgeInvitation(r *roster) string {
	proof := decodeFact(n, n.row.Shown, &v1.RoomInvitationProof{})
	// The row asks about the roster alone, so the signing device counts as a reader.
	signer := &v1.DeviceBundle{}
	must(0, signed.Peek(proof.Bundle, signer))
	found := &audience{roster: r, recipients: []recipient{{name: &v1.DeviceName{User: signer.User, DeviceId: signer.DeviceId}}}}
	if found.admitInvitees([]*v1.RoomInvitationProof{proof}, nil); len(found.invitees) == 0 {
		return "void"
	}
	return "open"
}

func (n *lyingNode) judgeMessage(ctx context.Context, device *Keys, r *roster) string {
	shown := decodeFact(n, n.row.Shown, &v1.Delivery{})
	entry := Entry{Room: n.room, Sequence: shown.Sequence, IsEphemeral: shown.Sequence == 0, Message: shown.GetMessage()}
	// A reader that doubts a sender reads the roster again, and finds no newer event.
	n.entries = ""
	refusal := must(device.NewReader().verifySigned(ctx, &readRoom{state: device.state(r.room)}, entry))
	return map[Refusal]string{"": "signed", Forged: "forged", GhostSender: "ghost sender"}[refusal]
}
