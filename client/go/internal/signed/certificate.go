package signed

// This file verifies the certificates of releases 0.3 and 0.4, by which an admin may seal the first entry of the access
// log.

import (
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	"unibus/internal/names"
	v1 "unibus/v1"
)

// Limits that the nodes enforce too.
const (
	linksMax            = 8
	filtersMax          = 64
	certificateBytesMax = 18 << 10
)

var (
	errOverlong  = errors.New("a path exceeds the limit of 8 links, or of 64 filters in a certificate")
	errNotByRoot = errors.New("only the root certifies its own key")
)

// Certificate verifies a path from a key to the root, both given by their fingerprints, and returns the key's certificate.
func (c Cluster) Certificate(root, key Hash, path *v1.CertificatePath) (*v1.UserCertificate, error) {
	certificate, err := c.links(root, path.GetLinks())
	if err != nil {
		return nil, err
	}
	certified := HashOf(certificate.KeyFingerprint)
	if certificate.IsInvitation {
		if certified, err = c.AcceptedKey(path.Acceptance, certificate.User, certified); err != nil {
			return nil, err
		}
	}

	isMalformed := func(filter string) bool { return !names.IsFilter(filter) }
	switch {
	case path.Acceptance != nil && !certificate.IsInvitation:
		return nil, errors.New("only an invitation has an acceptance")
	case certified != key:
		return nil, errors.New("a certificate is for another key")
	case key == root && (len(path.Links) > 1 || !certificate.IsAdmin):
		return nil, errNotByRoot
	case !names.IsHandle(certificate.User) || slices.ContainsFunc(certificate.Creates, isMalformed):
		return nil, errors.New("a certificate has a malformed name or filter")
	}
	return certificate, nil
}

// links verifies that links lead to the root, and returns the certificate of the first.
func (c Cluster) links(root Hash, links []*v1.CertificateLink) (*v1.UserCertificate, error) {
	switch {
	case len(links) == 0:
		return nil, errors.New("a path is empty")
	case len(links) > linksMax:
		return nil, errOverlong
	}

	first, issuer, err := c.link(root, links[0])
	if err != nil {
		return nil, err
	}
	for _, link := range links[1:] {
		ofIssuer, next, err := c.link(root, link)
		if err != nil {
			return nil, err
		}
		if HashOf(ofIssuer.KeyFingerprint) != issuer || !ofIssuer.IsAdmin {
			return nil, errors.New("an issuer is no certified admin")
		}
		issuer = next
	}
	if issuer != root {
		return nil, errors.New("a path does not end at the root")
	}
	return first, nil
}

// link verifies one certificate, and returns it with the fingerprint of its issuer's user key.
func (c Cluster) link(root Hash, link *v1.CertificateLink) (*v1.UserCertificate, Hash, error) {
	certificate := &v1.UserCertificate{}
	device := &v1.DeviceBundle{}
	switch {
	case Peek(link.GetCertificate(), certificate) != nil || Peek(link.Issuer.GetBundle(), device) != nil:
		return nil, Hash{}, errors.New("a link lacks its certificate or its issuer")
	case proto.Size(link.Certificate) > certificateBytesMax || len(certificate.Creates) > filtersMax:
		return nil, Hash{}, errOverlong
	case HashOf(certificate.Root) != root:
		return nil, Hash{}, errors.New("a certificate belongs to another root")
	}

	_, err := c.ByDevice(link.Certificate, certificate, link.Issuer, device.User, device.DeviceId)
	issuer := Sum(link.Issuer.UserKey)
	isOfRoot := HashOf(certificate.KeyFingerprint) == root
	switch {
	case err != nil:
	case isOfRoot && issuer != root:
		err = errNotByRoot
	case certificate.IsSpareAdmin && !isOfRoot:
		err = errors.New("only the root can be the spare admin")
	case certificate.IsInvitation && (certificate.IsAdmin || len(certificate.Creates) > 0):
		err = errors.New("an invitation gives no rights")
	}
	return certificate, issuer, err
}

// AcceptedKey returns the fingerprint of the user key that the holder of an invitation's key has chosen.
func (c Cluster) AcceptedKey(document *v1.Signed, user string, invitation Hash) (Hash, error) {
	signatures := document.GetSignatures()
	at := slices.IndexFunc(signatures, func(s *v1.Signature) bool { return Sum(s.PublicKey) == invitation })
	acceptance := &v1.Acceptance{}
	if at < 0 || c.Verify(document, acceptance, signatures[at].PublicKey) != nil {
		return Hash{}, errors.New("the invitation's key has signed no acceptance")
	}
	if acceptance.User != user || c.Verify(document, &v1.Acceptance{}, acceptance.UserKey) != nil {
		return Hash{}, errors.New("the acceptance is not that of the invited user")
	}
	return Sum(acceptance.UserKey), nil
}
