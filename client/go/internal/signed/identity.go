package signed

import (
	"crypto/ed25519"
	"crypto/sha256"
	"fmt"

	v1 "unibus/v1"
)

// Identity is a user's key and one of the user's devices.
type Identity struct {
	// Device describes the device. Its keys are public.
	Device *v1.DeviceBundle
	// UserKey is the public half of the user's key.
	UserKey []byte
	// UserSigner is nil for a device that was added for another machine. Such a device has a Certified bundle.
	UserSigner ed25519.PrivateKey
	Certified  *v1.Signed

	Signer      ed25519.PrivateKey
	CurveSecret []byte
	// InheritedGuestSecret is nil unless a bundle has the guest secret of another device.
	InheritedGuestSecret []byte
}

// GuestSecret returns the secret for ids and headers in rooms of which the user is a guest.
func (i *Identity) GuestSecret() []byte {
	if i.InheritedGuestSecret != nil {
		return i.InheritedGuestSecret
	}
	own := sha256.Sum256(append([]byte("unibus/guest/v1"), i.Signer.Seed()...))
	return own[:]
}

// Format keeps the secret keys out of logs.
func (i Identity) Format(state fmt.State, _ rune) {
	fmt.Fprintf(state, "%s (device %x)", i.Device.GetUser(), i.Device.GetDeviceId())
}

// Proof returns the proof that the device belongs to its user.
func (i *Identity) Proof(cluster Cluster) *v1.ActorProof {
	if i.UserSigner == nil {
		return &v1.ActorProof{UserKey: i.UserKey, Bundle: i.Certified}
	}
	return &v1.ActorProof{UserKey: i.UserKey, Bundle: cluster.Sign(i.Device, i.Signer, i.UserSigner)}
}
