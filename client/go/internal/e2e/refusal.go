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
	BadCert:      "its key belongs to another sender or another room",
	GhostSender:  "its sender was not allowed to publish in the room",
	Forked:       "its sender was shown a different history of the room",
	Forged:       "it was altered",
	Misbound:     "its room, sender or headers differ from those that were encrypted with it",
	Rollback:     "its sender's keys were copied or set back to an earlier state",
	Replay:       "it repeats a message that was seen at another position",
	Stale:        "it was sent minutes ago by its sender's clock, or before the members changed",
}

func (r *Reader) refuse(e Entry, refusal Refusal) *fault.Error {
	const problem = "message %d of %s from %s cannot be read: %s"
	err := fault.New(fault.Corrupt, problem, e.Sequence, e.Subject, e.Message.GetUser(), explanations[refusal])
	err.Refusal = string(refusal)
	if refusal == KeyPending {
		const remedy = "a message from before your membership stays unreadable unless the room shares its history; " +
			"otherwise a member who can read it can run: unibusctl room member share %s %s"
		err.Code = fault.Forbidden
		err.Remedy = fmt.Sprintf(remedy, e.Subject, r.keys.identity.Device.User)
	}
	return err
}
