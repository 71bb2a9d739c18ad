package e2e

import (
	"fmt"

	"unibus/internal/fault"
)

// Refusal is the reason why a message is not shown. The empty value stands for a message that is shown.
type Refusal string

// The refusals of docs/internals/encryption.md. WITHHELD is missing, because only a request by letter can get it.
const (
	NotEncrypted Refusal = "NOT_ENCRYPTED"
	KeyPending   Refusal = "KEY_PENDING"
	NotShared    Refusal = "NOT_SHARED"
	BadCert      Refusal = "BAD_CERT"
	GhostSender  Refusal = "GHOST_SENDER"
	Forked       Refusal = "FORKED"
	Forged       Refusal = "FORGED"
	Misbound     Refusal = "MISBOUND"
	Rollback     Refusal = "ROLLBACK"
	Replay       Refusal = "REPLAY"
	Stale        Refusal = "STALE"
)

var explanations = map[Refusal]string{
	NotEncrypted: "it is not encrypted, though the room is",
	KeyPending:   "this device has not been given its key",
	NotShared:    "it was published while this user was not a member, and the room does not share it",
	BadCert:      "its key belongs to another sender or another room",
	GhostSender:  "its sender was not allowed to publish in the room",
	Forked:       "its sender was shown a different history of the room",
	Forged:       "it was altered",
	Misbound:     "its room, sender or headers differ from those that were encrypted with it",
	Rollback:     "its sender's keys were copied or set back to an earlier state",
	Replay:       "it repeats a message that was seen at another position",
	Stale:        "it was sent minutes ago by its sender's clock, or before the members changed",
}

// Reason returns the name of the refusal with its explanation, for a dead letter.
func (r Refusal) Reason() string { return string(r) + ": " + explanations[r] }

// because returns the error for something that cannot be read.
func (r Refusal) because(what, why string) *fault.Error {
	err := fault.New(fault.Corrupt, "%s cannot be read: %s", what, why)
	err.Refusal = string(r)
	if r == KeyPending || r == NotShared {
		err.Code = fault.Forbidden
		err.Retry = fault.AfterRepair
	}
	return err
}

func describe(e Entry) string {
	return fmt.Sprintf("message %d of %s from %s", e.Sequence, e.Subject, e.Message.GetUser())
}

func (r *Reader) refuse(e Entry, refusal Refusal) *fault.Error {
	err := refusal.because(describe(e), explanations[refusal])
	if refusal == KeyPending {
		const remedy = "the key may still come, so read the message again later; if it does not, a member who can read " +
			"it can run: unibusctl room member share %s %s"
		err.Remedy = fmt.Sprintf(remedy, e.Subject, r.keys.identity.Device.User)
	}
	if refusal == NotShared {
		const remedy = "waiting does not help; skip the message, or ask an admin of the room to run: " +
			"unibusctl room member share %s %s --all-history"
		err.Remedy = fmt.Sprintf(remedy, e.Subject, r.keys.identity.Device.User)
	}
	if refusal == Stale {
		err.Remedy = "this is normal just after a change of members or keys; if it goes on, compare the clocks of both hosts"
	}
	return err
}

func shareRemedy(subject string) string {
	return "ask a member who can read it to run: unibusctl kv share " + subject
}

// OfEntry returns the error for a key, a lock or a schedule that cannot be read.
func (r Refusal) OfEntry(entry, subject string) *fault.Error {
	what := fmt.Sprintf("%s in room %s exists, but", entry, subject)
	err := r.because(what, explanations[r])
	switch r {
	case KeyPending:
		return fault.Advise(err, shareRemedy(subject))
	case NotEncrypted:
		return fault.Advise(err, "if it was written before the room was encrypted, write it again")
	case Rollback:
		const remedy = "if the cluster was restored, write the key again, or call State.AcceptOlder; " +
			"otherwise a node is faulty or compromised, so tell the cluster's admins"
		return fault.Advise(r.because(what, "this device has seen a newer value"), remedy)
	}
	return fault.Advise(err, "write it again; if no member has written it like this, tell the cluster's admins")
}
