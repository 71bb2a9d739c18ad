package credentials

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync"
)

// secretFile has the facts for the rule that docs/SECURITY.md states under "Secret files".
type secretFile struct {
	path              string
	mode              fs.FileMode
	owner, user       int
	isWritable        bool
	isOnReadOnlyMount bool
}

// warned holds the paths of which this process has warned.
var warned sync.Map

// readSecret reads a file unless the rule refuses it.
func readSecret(path string) (string, error) {
	if file := exposure(path); file != nil && file.isRefused() {
		return "", errors.New(file.String())
	}
	warnIfExposed(path)
	return readFile(path)
}

// warnIfExposed prints a warning on standard error, once per file.
func warnIfExposed(path string) {
	if file := exposure(path); file != nil {
		if _, isKnown := warned.LoadOrStore(path, true); !isKnown {
			fmt.Fprintln(os.Stderr, "warning: [SECRET_EXPOSED]", file)
		}
	}
}

// exposure returns nil for a file that is protected, missing, or not a regular file.
func exposure(path string) *secretFile {
	if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
		if file := examine(path, info); file.isExposed() {
			return &file
		}
	}
	return nil
}

func (f secretFile) isRefused() bool {
	return f.mode&0o004 != 0 && f.isWritable
}

func (f secretFile) isExposed() bool {
	isOwn := f.owner == f.user
	if f.isOnReadOnlyMount && (f.owner == 0 || !isOwn) {
		return false
	}
	return f.mode&0o007 != 0 || isOwn && f.mode&0o070 != 0
}

func (f secretFile) remedy() string {
	switch {
	case f.isOnReadOnlyMount:
		return "it is mounted read-only, so give its source the mode 600"
	case f.user == f.owner || f.user == 0:
		return "run: chmod 600 " + f.path
	default:
		return fmt.Sprintf("run as root: chgrp %d %s && chmod 640 %[2]s", os.Getegid(), f.path)
	}
}

func (f secretFile) String() string {
	return fmt.Sprintf("%s: mode %o lets other users access this secret; %s", f.path, f.mode, f.remedy())
}
