package e2e

// This file records changes of access in the machine's journal, and hands it to a cluster that was restored. See
// docs/internals/restores.md.

import (
	"context"
	"encoding/hex"
	"log/slog"
	"path/filepath"

	"google.golang.org/grpc"

	"unibus/internal/credentials"
	"unibus/internal/fault"
	"unibus/internal/journal"
	"unibus/internal/signed"
	v1 "unibus/v1"
)

// newJournal returns the journal beside the cluster's key stores, or one in memory.
func newJournal(given *credentials.Credentials, cluster signed.Cluster) *journal.Journal {
	if given.KeyStore == "" {
		return journal.New(nil)
	}
	dir := filepath.Join(given.KeyStore, hex.EncodeToString(cluster))
	return journal.New(inEach(dir, pinFolders(given.Authorities), "journal"))
}

// Journal returns the machine's journal.
func (k *Keys) Journal() *journal.Journal { return k.journal }

// logUnsaved reports a failure to record a change other than this device's own removal. It fails no call.
func logUnsaved(err error) {
	if err != nil {
		slog.Info("unibus: a change of access is not in the journal", "error", err)
	}
}

// JournalOwnEvent records an event that this device has appended. A removal comes with the membership that it has
// ended, and is an error if it cannot be saved.
func (k *Keys) JournalOwnEvent(op v1.RosterOp, entry *v1.RosterEntry, subject string, ended hash) error {
	if op == v1.RosterOp_ROSTER_OP_CLOSE {
		return nil
	}
	kept := journalEvent(entry, subject, ended)
	kept.IsOwn = true
	err := k.journal.Record(&v1.Journal{Events: []*v1.JournalEvent{kept}})
	if err == nil || op == v1.RosterOp_ROSTER_OP_ADD {
		logUnsaved(err)
		return nil
	}

	const problem = "the nodes have stored the change, but this machine could not save it in its journal, so a restore " +
		"from an earlier backup would undo it: %v"
	unsaved := fault.Uncertain(fault.Because(fault.New(fault.Invalid, problem, err), err))
	return fault.Advise(unsaved, "take a new backup")
}

func journalEvent(entry *v1.RosterEntry, subject string, membership hash) *v1.JournalEvent {
	return &v1.JournalEvent{Entry: entry, Subject: subject, Membership: membershipID(membership), LearntMs: nowMs()}
}

// HasEnded reports whether a removal in the journal has ended the membership that the event with this hash began.
func HasEnded(removal journal.Removal, membership hash) bool {
	return removal.Membership == membershipID(membership)
}

// HandIn gives one node of a closed cluster the changes that its backup may lack. The calls need no sign-in.
func (k *Keys) HandIn(ctx context.Context, node grpc.ClientConnInterface) error {
	restores := v1.NewOpeningServiceClient(node)
	backup, err := restores.HandIn(ctx, &v1.HandInRequest{})
	if err != nil {
		return err
	}
	// An empty journal would take the place of the one that another program of this device has handed in.
	excerpt, err := k.journal.Excerpt(backup)
	if excerpt == nil {
		return err
	}
	_, err = restores.HandIn(ctx, &v1.HandInRequest{Journal: k.cluster.Sign(excerpt, k.identity.Signer), Actor: k.proof})
	return err
}
