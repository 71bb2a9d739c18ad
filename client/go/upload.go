package unibus

import (
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"unibus/internal/fault"
	"unibus/internal/names"
	"unibus/internal/publish"
	v1 "unibus/v1"
)

const (
	// Upper bounds of the bytes that an entry takes beside its content, that a file's message takes beside the name,
	// and that encryption or a signature adds to that message.
	entryBytes       = 192
	descriptionBytes = 160
	protectionBytes  = 2 << 10
	// The nodes keep a silent upload for 2 minutes, so several renewals may fail.
	uploadRenewalInterval = 30 * time.Second
	// The nodes are told for this long that an upload has ended. They also find out by its silence.
	abandonTimeout = 2 * time.Second
)

// upload sends the sealed parts of a file. The nodes track it: its parts count for retention only once the file is
// complete, and are deleted if it ends without a file.
type upload struct {
	room     *Room
	policy   *v1.RoomPolicy
	blob     *v1.Blob
	inFlight []*Pending
	// The quota of the room in bytes, or 0, and its size when the upload began.
	quota, used uint64

	id           uint64
	sentParts    atomic.Uint64
	hasMessage   bool
	stopRenewing context.CancelFunc
}

// beginUpload prepares the upload of a file whose size in bytes is expected, or 0 if it is unknown.
func (r *Room) beginUpload(ctx context.Context, blob *v1.Blob, expected uint64) (*upload, error) {
	current, err := r.bus.lookUp(ctx, names.ByID(r.id))
	if err != nil {
		return nil, err
	}
	quota, err := r.bus.quotaOf(ctx, current)
	if err != nil {
		return nil, err
	}
	u := &upload{room: r, policy: current.GetPolicy(), blob: blob, quota: quota, used: current.GetSizeBytes()}
	u.id = rand.Uint64() | 1
	if err := u.check(expected); err != nil {
		return nil, err
	}

	ctx, u.stopRenewing = context.WithCancel(ctx)
	go func() {
		for sleep(ctx, uploadRenewalInterval); ctx.Err() == nil; sleep(ctx, uploadRenewalInterval) {
			u.change(ctx, v1.UploadChange_ACTION_RENEW)
		}
	}()
	return u, nil
}

// position returns the place of the next part or of the message in the upload.
func (u *upload) position() *v1.Upload {
	return &v1.Upload{Id: u.id, Parts: u.sentParts.Load()}
}

// change renews or abandons the upload. If that fails, the nodes end the upload, and refuse its next part.
func (u *upload) change(ctx context.Context, action v1.UploadChange_Action) {
	change := &v1.UploadChange{Upload: u.position(), Action: action}
	// The nodes learn of an upload from its first part.
	if change.Upload.Parts > 0 {
		request := &v1.PublishRequest{RoomId: []byte(u.room.id), UploadChange: change}
		_, _ = v1.NewMessageServiceClient(u.room.bus.conn).Publish(ctx, request)
	}
}

// explain names a restore or the room's retention as the cause of an error, if the nodes have lost parts.
func (u *upload) explain(ctx context.Context, err error, history uint64) error {
	if !fault.HasLostParts(fault.Of(err)) {
		return err
	}
	if restored := u.room.checkUnrestored(ctx, u.blob, history); errors.Is(restored, fault.OutOfOrder) {
		return restored
	}
	if u.policy.GetRetention() != nil {
		exceeded := fault.New(fault.QuotaExceeded, "%s", fault.Of(err).Message)
		return fault.Advise(exceeded, "if this happens again, raise the room's limit with `unibusctl room update`")
	}
	return err
}

// remainingBytes returns the number of bytes that a reader has left, or 0 if that is unknown.
func remainingBytes(content io.Reader) (uint64, error) {
	seeker, isSeeker := content.(io.Seeker)
	if !isSeeker {
		return 0, nil
	}
	if start, err := seeker.Seek(0, io.SeekCurrent); err == nil {
		end, _ := seeker.Seek(0, io.SeekEnd)
		_, err = seeker.Seek(start, io.SeekStart)
		return uint64(max(end-start, 0)), err
	}
	return 0, nil
}

// quotaOf returns the size above which a room refuses messages, or 0 if it is never full.
func (b *Bus) quotaOf(ctx context.Context, room *v1.Room) (uint64, error) {
	answer, err := v1.NewSpaceServiceClient(b.conn).GetQuotas(ctx, &v1.GetQuotasRequest{})
	if err != nil {
		return 0, fault.Harmless(err)
	}
	for _, quota := range answer.GetQuotas().GetRooms() {
		if names.Matches(quota.Filter, room.Subject) {
			if retained := room.GetPolicy().GetRetention().GetMaxBytes(); 0 < retained && retained <= quota.SizeBytes {
				return 0, nil
			}
			return quota.SizeBytes, nil
		}
	}
	return 0, nil
}

// check fails unless the room takes and keeps all parts of a file of this size, and the message that names it. A
// file that only may exceed the retention is left to the nodes.
func (u *upload) check(size uint64) error {
	entries := max((size+partBytes-1)/partBytes, 1) + 1
	bytes := size + entries*entryBytes + descriptionBytes + uint64(len(u.blob.Name))
	if u.policy.GetEncrypt() || u.policy.GetSign() {
		bytes += protectionBytes
	}
	isWithin := func(amount, limit uint64) bool { return limit == 0 || amount <= limit }
	if !isWithin(size, u.policy.GetRetention().GetMaxBytes()) {
		return notKept(u.blob)
	}
	if isWithin(u.used+bytes, u.quota) {
		return nil
	}

	code := fault.DiskFull
	if bytes > u.quota {
		code = fault.QuotaExceeded
	}
	const problem = "put %.80q: found at least %d bytes, which need %d bytes with the overhead of its parts and its " +
		"message, but the room has used %d bytes of its quota of %d"
	err := fault.New(code, problem, u.blob.Name, size, bytes, u.used, u.quota)
	return fault.Advise(err, "ask an admin of the cluster for a larger quota")
}

// add takes the next part, whose content the blob's size already includes. After the last one, all parts are stored.
func (u *upload) add(ctx context.Context, sealed []byte, isLast bool) error {
	switch refusal := u.check(u.blob.Size); {
	case refusal != nil && len(u.inFlight) > 0:
		return fault.Uncertain(refusal)
	case refusal != nil:
		return refusal
	}

	pending := &Pending{message: publish.Message{Body: sealed, IsPart: true}, room: u.room}
	pending.message.Upload = u.position()
	if err := u.room.publisher.Enqueue(ctx, &pending.message); err != nil {
		return err
	}
	u.sentParts.Add(1)
	u.inFlight = append(u.inFlight, pending)
	for len(u.inFlight) > partsInFlight || isLast && len(u.inFlight) > 0 {
		ack, err := u.inFlight[0].Wait(ctx)
		if err != nil {
			return err
		}
		u.inFlight = u.inFlight[1:]
		addPart(u.blob, ack.Sequence)
	}
	return nil
}

// close ends the upload, and has the nodes delete parts without a message, even if the context has ended.
func (u *upload) close(ctx context.Context) {
	u.stopRenewing()
	if u.hasMessage {
		return
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abandonTimeout)
	defer cancel()
	if len(u.blob.Parts) == 0 && len(u.inFlight) > 0 {
		// The nodes would ignore a change that overtakes the first part.
		_, _ = u.inFlight[0].Wait(ctx)
	}
	u.change(ctx, v1.UploadChange_ACTION_ABANDON)
}
