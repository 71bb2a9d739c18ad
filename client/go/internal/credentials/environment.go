package credentials

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

const (
	bundleVariable   = "UNIBUS_CREDENTIALS"
	identityVariable = "UNIBUS_IDENTITY"
	caVariable       = "UNIBUS_CA"
	nodesVariable    = "UNIBUS_NODES"
	trustVariable    = "UNIBUS_TRUST"
	rootVariable     = "UNIBUS_TRUST_ROOT"
	// The limit stops a source that never ends.
	bytesMax = 16 << 20
	// The timeout leaves a person the time to unlock a password manager.
	commandTimeout = 30 * time.Second
)

var (
	variables = []string{bundleVariable, identityVariable, caVariable, nodesVariable, trustVariable, rootVariable}
	forms     = []string{"", "_FILE", "_COMMAND"}
)

func isSecret(variable string) bool {
	return variable == bundleVariable || variable == identityVariable
}

func hasVariables() bool {
	for _, variable := range variables {
		for _, form := range forms {
			if os.Getenv(variable+form) != "" {
				return true
			}
		}
	}
	return hasIdentity()
}

// hasIdentity counts an empty variable as set: after a failed command substitution, a program must not sign in as the
// user of the default profile.
func hasIdentity() bool {
	for _, variable := range []string{bundleVariable, identityVariable} {
		for _, form := range forms {
			if _, isSet := os.LookupEnv(variable + form); isSet {
				return true
			}
		}
	}
	return systemdCredential("unibus") != ""
}

func systemdCredential(name string) string {
	dir := os.Getenv("CREDENTIALS_DIRECTORY")
	path := filepath.Join(dir, name)
	if _, err := os.Stat(path); dir == "" || err != nil {
		return ""
	}
	return path
}

func fromVariables(ctx context.Context) (*Credentials, error) {
	given := map[string]string{}
	for _, variable := range variables {
		text, err := setting(ctx, variable)
		if err != nil {
			return nil, err
		}
		given[variable] = text
	}

	var content bundle
	var err error
	if path := systemdCredential("unibus"); given[bundleVariable] == "" && path != "" {
		if given[bundleVariable], err = readSecret(path); err != nil {
			return nil, err
		}
	}
	if text := given[bundleVariable]; text != "" {
		if content, err = parseBundle(text); err != nil {
			return nil, fmt.Errorf("%s: %w", bundleVariable, err)
		}
	}

	parts := map[string]*string{
		identityVariable: &content.Identity,
		caVariable:       &content.CA,
		trustVariable:    &content.Trust,
		rootVariable:     &content.Root,
	}
	for variable, part := range parts {
		if given[variable] != "" {
			*part = given[variable]
		}
	}
	if text := given[nodesVariable]; text != "" {
		content.Nodes = splitNodes(text)
	}
	if content.Identity == "" {
		return nil, fmt.Errorf("%s and %s are empty or not set", bundleVariable, identityVariable)
	}
	return assemble(content, os.Getenv(identityVariable+"_FILE"))
}

// setting returns the text of a variable from whichever of its forms is set.
func setting(ctx context.Context, variable string) (string, error) {
	set := slices.DeleteFunc(slices.Clone(forms), func(form string) bool { return os.Getenv(variable+form) == "" })
	if len(set) == 0 {
		return "", nil
	}
	name := variable + set[0]
	if len(set) > 1 {
		return "", fmt.Errorf("found both %s and %s, expected one", name, variable+set[1])
	}

	// Paths, commands and addresses appear in errors and process lists, so a misplaced secret stops here.
	misplaced := fmt.Errorf("%s holds a bundle or an identity, which does not belong there", name)
	text := os.Getenv(name)
	var err error
	switch {
	case set[0] != "" && holdsSecret(text):
		return "", misplaced
	case set[0] == "_COMMAND":
		text, err = run(ctx, text)
	case set[0] == "_FILE" && isSecret(variable):
		text, err = readSecret(text)
	case set[0] == "_FILE":
		text, err = readFile(text)
	default:
		text, err = decodeText(text)
	}

	switch {
	case err != nil:
		return "", fmt.Errorf("%s: %w", name, err)
	case text == "":
		return "", fmt.Errorf("%s gives no text", name)
	case !isSecret(variable) && holdsSecret(text):
		return "", misplaced
	}
	return text, nil
}

func readFile(path string) (string, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()

	var content boundedText
	if _, err := io.Copy(&content, file); err != nil {
		return "", err
	}
	return decodeText(content.text.String())
}

type boundedText struct{ text bytes.Buffer }

func (b *boundedText) Write(data []byte) (int, error) {
	if b.text.Len()+len(data) > bytesMax {
		return 0, errors.New("the content exceeds the 16 MiB limit")
	}
	return b.text.Write(data)
}

func run(ctx context.Context, line string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()

	var printed boundedText
	command := exec.CommandContext(ctx, "/bin/sh", "-c", line)
	command.Stdout = &printed
	command.Stderr = os.Stderr
	command.WaitDelay = time.Second
	// A command that calls unibusctl would otherwise start itself again.
	command.Env = slices.DeleteFunc(os.Environ(), func(entry string) bool {
		variable, _, isCommand := strings.Cut(entry, "_COMMAND=")
		return isCommand && slices.Contains(variables, variable)
	})
	if err := command.Run(); err != nil {
		return "", fmt.Errorf("the command failed: %w", errors.Join(err, ctx.Err()))
	}
	return decodeText(printed.text.String())
}
