package e2e

// This file opens the pins of a device, which Go programs share with unibusctl and the other SDKs.

import (
	"cmp"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"

	"unibus/internal/fault"
	"unibus/internal/pinfile"
	"unibus/internal/signed"
)

// keysImportedRecord exists once the Rust SDK has taken over the pins that its releases up to 0.4.0 kept with the keys.
const keysImportedRecord = "imported/keys"

// pins remembers what a device has seen. It is safe for concurrent use.
type pins struct {
	seed []byte
	// stems are the paths of the device's key stores without their extension. The first belongs to this cluster, and
	// the others to the clusters from which it was restored. There are none for a program without a key store.
	stems []string
	// oldDirs are the corresponding folders in which Go programs up to 0.4.0 kept their pins.
	oldDirs []string

	mu sync.Mutex
	// store is nil until it has been opened.
	store *pinfile.Store
}

// newPins returns the pins in the key store keyStore, or in memory if that is empty. See pinFolders for the folders.
func newPins(keyStore string, folders []string, cluster signed.Cluster, identity *signed.Identity) *pins {
	p := &pins{seed: identity.Signer.Seed()}
	if keyStore == "" {
		p.store = pinfile.New("", p.seed)
		return p
	}
	clusterID := hex.EncodeToString(cluster)
	deviceID := hex.EncodeToString(identity.Device.DeviceId)
	p.stems = inEach(filepath.Join(keyStore, clusterID), folders, deviceID)
	p.oldDirs = inEach(filepath.Join(keyStore, "go-pins"), folders, clusterID+"-"+deviceID)
	return p
}

func (p *pins) hasKeyStore() bool { return len(p.stems) > 0 }

func (p *pins) read(read func(*pinfile.Records)) error {
	store, err := p.open()
	if err != nil {
		return err
	}
	return failure(store, store.Read(read))
}

func (p *pins) change(change func(*pinfile.Records)) error {
	store, err := p.open()
	if err != nil {
		return err
	}
	return failure(store, store.Change(change))
}

// open returns the store. It tries again after a failure, so that a remedy needs no restart.
func (p *pins) open() (*pinfile.Store, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.store != nil {
		return p.store, nil
	}

	at := max(0, slices.IndexFunc(p.stems, func(stem string) bool {
		return mayExist(stem+".pins") || mayExist(stem+".keys")
	}))
	store := pinfile.New(p.stems[at]+".pins", p.seed)
	if err := checkKeysImported(store, p.stems[at]+".keys"); err != nil {
		return nil, err
	}
	if at > 0 {
		store = p.copyForRestoredCluster(store)
	}
	if err := importGoPins(store, p.oldDirs); err != nil {
		return nil, failure(store, err)
	}
	p.store = store
	return store, nil
}

// checkKeysImported refuses a store that may lack pins, because they are still in the file of keys, which only the Rust
// SDK reads.
func checkKeysImported(store *pinfile.Store, keys string) error {
	// The file is looked at first, because the Rust SDK fills it and writes the record under one lock.
	info, err := os.Stat(keys)
	if pinfile.IsAbsent(err) || err == nil && info.Size() == 0 {
		return nil
	}
	isImported := false
	err = cmp.Or(err, store.Read(func(r *pinfile.Records) { r.Get(keysImportedRecord, &isImported) }))
	if err != nil || isImported {
		return failure(store, err)
	}
	refusal := fault.New(fault.Invalid, "key store %s: its pins have the format of unibus 0.4.0 or earlier, or their "+
		"folder is missing", keys)
	return fault.Advise(refusal, "run `unibusctl device list` of this release once, as this program's user, with its "+
		"credentials, and while its key store is writable")
}

// failure adds the store and a remedy to an error, and returns nil for nil.
func failure(store *pinfile.Store, err error) error {
	remedy := "restore the directory from a copy, or give up its pins by naming another one in UNIBUS_KEY_STORE"
	switch {
	case err == nil:
		return nil
	case errors.Is(err, syscall.EWOULDBLOCK):
		const problem = "key store %s: another program has kept it locked for %v"
		locked := fault.New(fault.Overloaded, problem, store.Dir(), pinfile.LockTimeout)
		return fault.Advise(locked, "resume or end that program, then retry")
	case errors.Is(err, os.ErrPermission):
		remedy = "let this user read and write the directory and its files"
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		remedy = "free space on its disk, then retry"
	case errors.Is(err, pinfile.ErrDamaged):
		remedy = "run `unibusctl device list` with this program's credentials and key store, which names a remedy"
	}
	return fault.Advise(fault.Because(fault.New(fault.Invalid, "key store %s: %v", store.Dir(), err), err), remedy)
}

// acceptRemedy says how a person drops the pin of a subject with a command of `unibusctl room`.
func (p *pins) acceptRemedy(command, subject string) string {
	if !p.hasKeyStore() {
		return "restart this program"
	}
	return fmt.Sprintf("run `unibusctl room %s %s` with this program's credentials and key store", command, subject)
}
