// Package credentials finds the identity, the certificate authority, the nodes, the root and the trust file of a
// program, in the order that docs/guides/services.md describes.
package credentials

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"unibus/internal/access"
	"unibus/internal/fault"
	"unibus/internal/signed"
)

const (
	bundleRemedy = "set UNIBUS_CREDENTIALS to the whole line that `unibusctl service new` wrote"
	anyRemedy    = bundleRemedy + ", or create a profile with `unibusctl profile add`"
)

var profileName = regexp.MustCompile(`^[\w-][\w.-]{0,63}$`)

// Credentials holds everything that a program needs to sign in.
type Credentials struct {
	Identity    *signed.Identity
	Authorities []*x509.Certificate
	Nodes       []string
	// Trust is the text of the trust file, or nil if there is none.
	Trust *string
	// Root is the fingerprint of the key to which the access log must lead, or nil if the cluster's is to be adopted.
	Root *signed.Hash
	// Access is the head of the access log when the credentials were written, or the zero value.
	Access access.KnownHead
	// EndedKeys had ended when release 0.4.0 wrote the bundle.
	EndedKeys signed.EndedKeys
	// KeyStore is the directory for pins. It is empty if they stay in memory.
	KeyStore string
}

// Load returns the credentials of a profile. Without a name it tries UNIBUS_PROFILE, the other variables, and then
// the default profile.
func Load(ctx context.Context, profile string) (*Credentials, error) {
	profile = cmp.Or(profile, os.Getenv("UNIBUS_PROFILE"))
	if profile == "" && hasVariables() {
		found, err := fromVariables(ctx)
		return found, explain(err, "credentials in the environment", bundleRemedy)
	}

	dir := userDir("XDG_CONFIG_HOME", ".config")
	if profile == "" && dir != "" {
		var err error
		if profile, err = defaultProfile(dir); err != nil {
			return nil, explain(err, "default profile", "choose one with `unibusctl profile use`")
		}
	}
	if profile == "" || dir == "" {
		return nil, explain(errors.New("found none in the environment, and no profile"), "credentials", anyRemedy)
	}
	found, err := fromProfile(ctx, dir, profile)
	return found, explain(err, "profile", "list the profiles with `unibusctl profile list`, or "+anyRemedy)
}

// FromBundle parses a bundle that the program has fetched itself.
func FromBundle(text string) (*Credentials, error) {
	var content bundle
	text, err := decodeText(text)
	if err == nil {
		content, err = parseBundle(text)
	}
	var found *Credentials
	if err == nil {
		found, err = assemble(content, "")
	}
	return found, explain(err, "credential bundle", "supply the whole line that `unibusctl service new` wrote")
}

func explain(err error, source, remedy string) error {
	if err == nil {
		return nil
	}
	return fault.Because(fault.Advise(fault.New(fault.Invalid, "%s: %v", source, err), remedy), err)
}

func userDir(variable, inHome string) string {
	if dir := os.Getenv(variable); dir != "" {
		return filepath.Join(dir, "unibus")
	}
	if home := os.Getenv("HOME"); home != "" {
		return filepath.Join(home, inHome, "unibus")
	}
	return ""
}

// defaultProfile returns the profile from `unibusctl profile use`, the one named dev, or the only one.
func defaultProfile(dir string) (string, error) {
	current, err := readFile(filepath.Join(dir, "current"))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}
	if name := strings.TrimSpace(current); name != "" {
		return name, nil
	}

	entries, _ := os.ReadDir(filepath.Join(dir, "profiles"))
	var found []string
	for _, entry := range entries {
		if name, ok := strings.CutSuffix(entry.Name(), ".json"); ok && profileName.MatchString(name) {
			found = append(found, name)
		}
	}
	switch {
	case slices.Contains(found, "dev"):
		return "dev", nil
	case len(found) > 1:
		return "", fmt.Errorf("found %d profiles, expected one", len(found))
	}
	return strings.Join(found, ""), nil
}

func fromProfile(ctx context.Context, dir, name string) (*Credentials, error) {
	if !profileName.MatchString(name) {
		return nil, errors.New("the name is not 1 to 64 of A-Z a-z 0-9 . _ -")
	}
	path := filepath.Join(dir, "profiles", name)
	text, err := readFile(path + ".json")
	if err != nil {
		return nil, err
	}
	var profile struct {
		Format, Identity, CA string
		Nodes                []string
	}
	if err := parse(text, "unibus.profile.v1", &profile); err != nil {
		return nil, fmt.Errorf("%s.json: %w", path, err)
	}

	content := bundle{Nodes: profile.Nodes}
	if content.Identity, err = readSecret(profile.Identity); err != nil {
		return nil, err
	}
	if content.CA, err = readFile(profile.CA); err != nil {
		return nil, err
	}

	// With an identity in the variables, the trust file and the root there belong to that identity.
	if !hasIdentity() {
		if content.Trust, err = setting(ctx, trustVariable); err != nil {
			return nil, err
		}
		if content.Root, err = setting(ctx, rootVariable); err != nil {
			return nil, err
		}
	}

	// unibusctl records the addresses that it learns. A damaged record is as good as none.
	var learnt struct{ Written, Nodes []string }
	text, _ = readFile(path + ".nodes")
	if json.Unmarshal([]byte(text), &learnt) == nil && slices.Equal(learnt.Written, profile.Nodes) {
		content.Nodes = append(content.Nodes, learnt.Nodes...)
	}

	found, err := assemble(content, profile.Identity)
	if data := userDir("XDG_DATA_HOME", ".local/share"); err == nil && data != "" {
		found.KeyStore = keyStore(filepath.Join(data, "keys"))
	}
	return found, err
}

func keyStore(usual string) string {
	if dir := cmp.Or(os.Getenv("UNIBUS_KEY_STORE"), usual); dir != "memory" {
		return dir
	}
	return ""
}

// assemble checks the parts of credentials. A missing trust text, head or root is read from its file beside identityPath.
func assemble(content bundle, identityPath string) (*Credentials, error) {
	found := &Credentials{KeyStore: keyStore(""), Access: content.Access, EndedKeys: content.EndedKeys}
	var err error
	if strings.Contains(content.Identity, sealedFormat) {
		if content.Identity, err = unsealWithFile(content.Identity); err != nil {
			return nil, err
		}
	}
	if found.Identity, err = parseIdentity(content.Identity); err != nil {
		return nil, fmt.Errorf("identity: %w", err)
	}
	if content.GuestSecret != "" {
		secret, err := hex.DecodeString(content.GuestSecret)
		if err != nil || len(secret) != sha256.Size {
			return nil, errors.New("guest_secret: found other text, expected 64 hexadecimal digits")
		}
		found.Identity.InheritedGuestSecret = secret
	}

	// An environment file has no line breaks in values, so people write them as \n.
	rest := []byte(strings.ReplaceAll(strings.Trim(strings.TrimSpace(content.CA), `"'`), `\n`, "\n"))
	for block, rest := pem.Decode(rest); block != nil; block, rest = pem.Decode(rest) {
		if authority, err := x509.ParseCertificate(block.Bytes); err == nil {
			found.Authorities = append(found.Authorities, authority)
		}
	}
	if len(found.Authorities) == 0 {
		return nil, errors.New("certificate authority: found none, expected client-ca.crt in PEM format")
	}

	for _, node := range content.Nodes {
		if host, port, err := net.SplitHostPort(node); err != nil || host == "" || port == "" {
			return nil, fmt.Errorf("nodes: found %.80q, expected host:port", node)
		}
	}
	if found.Nodes = content.Nodes; len(found.Nodes) == 0 {
		return nil, errors.New("nodes: found no address, expected host:port")
	}

	if found.Trust, err = orBeside(content.Trust, identityPath, ".trust"); err != nil {
		return nil, err
	}
	if identityPath != "" && found.Access.Height == 0 {
		if found.Access, err = readHead(identityPath + ".access"); err != nil {
			return nil, err
		}
	}
	root, err := orBeside(content.Root, identityPath, ".root")
	if err != nil {
		return nil, err
	}
	if root != nil {
		if found.Root, err = parseRoot(*root); err != nil {
			return nil, fmt.Errorf("root (%s, or the .root file beside the identity): %w", rootVariable, err)
		}
	}
	return found, nil
}

// readHead returns the head of the access log in a file, or the zero value if the file does not exist.
func readHead(path string) (head access.KnownHead, err error) {
	text, err := readFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return head, nil
	}
	if err == nil && json.Unmarshal([]byte(text), &head) != nil {
		err = fmt.Errorf("%s: found other text, expected a head of the access log; copy the file again, or delete it", path)
	}
	return head, err
}

// orBeside returns a given text, or else that of the file with this extension beside an identity, or else nil.
func orBeside(given, identityPath, extension string) (*string, error) {
	if given != "" {
		return &given, nil
	}
	if identityPath == "" {
		return nil, nil
	}
	// Only a missing file counts as none, because a program must not run without its protection by accident.
	text, err := readFile(strings.TrimSuffix(identityPath, ".identity") + extension)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return &text, err
}

func unsealWithFile(sealed string) (string, error) {
	path := cmp.Or(os.Getenv("UNIBUS_PASSPHRASE_FILE"), systemdCredential("unibus-passphrase"))
	if path == "" {
		return "", errors.New("the identity is encrypted; name a file with its passphrase in UNIBUS_PASSPHRASE_FILE")
	}
	warnIfExposed(path)
	text, err := readFile(path)
	if err != nil {
		return "", err
	}
	line, _, _ := strings.Cut(text, "\n")
	return unseal(sealed, strings.TrimSuffix(line, "\r"))
}

func splitNodes(text string) []string {
	return strings.FieldsFunc(text, func(r rune) bool { return r == ',' || unicode.IsSpace(r) })
}
