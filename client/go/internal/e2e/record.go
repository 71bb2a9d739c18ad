package e2e

// A record is a whole run as one SealedRun. See "Single messages and records" in docs/internals/encryption.md.

import (
	"slices"
	"sync"

	"golang.org/x/crypto/chacha20poly1305"
	"google.golang.org/protobuf/encoding/protowire"

	"unibus/internal/fault"
	v1 "unibus/v1"
)

// The numbers of the fields of a SealedRun and of a RunItem.
const (
	recordHeadField = 1
	recordItemField = 2

	itemSaltField       = 1
	itemHeaderField     = 2
	itemCiphertextField = 3
)

const (
	// A run ends before its items have this size, which is half of what the nodes take.
	recordBytesMax = 128 << 10
	// The head depends on the items, but precedes them. This space for it is the limit of the nodes, and a tag with a length.
	headSpace = 2<<10 + 3
)

// recordBuffer is the memory in which a run is encrypted.
type recordBuffer struct {
	// bytes has headSpace, and then the encoded items.
	bytes []byte
	shown headerList
	// last is the ciphertext of the last item.
	last []byte
}

var recordBuffers = sync.Pool{New: func() any { return &recordBuffer{bytes: make([]byte, headSpace)} }}

// sealItems encrypts the first envelopes, as many as fit into a record and at least one. The key is used only for them,
// and salts has a salt for each envelope. It returns the run for the head.
func (b *recordBuffer) sealItems(key, salts []byte, envelopes []Envelope, namer *Namer) *v1.Run {
	cipher := newRunCipher(key)
	leaves := make([]hash, 0, RunMessagesMax)
	record := b.bytes[:headSpace]
	for i := range envelopes {
		envelope := &envelopes[i]
		size := envelope.size()
		if i > 0 && len(record)-headSpace+size >= recordBytesMax {
			break
		}

		salt := salts[i*saltBytes:][:saltBytes]
		sealedSize := paddedSize(size) + chacha20poly1305.Overhead
		b.shown = namer.appendShown(b.shown[:0], envelope.Headers)
		itemSize := fieldSize(saltBytes) + fieldSize(sealedSize) + len(b.shown)
		for range b.shown.each {
			// Each header also has a tag.
			itemSize++
		}
		record = appendLength(slices.Grow(record, fieldSize(itemSize)), recordItemField, itemSize)
		record = appendField(record, itemSaltField, salt)
		for header := range b.shown.each {
			record = append(appendLength(record, itemHeaderField, len(header)), header...)
		}
		record = appendLength(record, itemCiphertextField, sealedSize)

		start := len(record)
		padded := pad(envelope.appendTo(record), size)[start:]
		record = cipher.aead.Seal(record, cipher.nonceAt(uint32(i)), padded, nil)
		b.last = record[start:]
		leaves = append(leaves, hashLeaf(uint32(i), salt, b.shown.sum(), b.last))
	}

	b.bytes = record
	count := uint32(len(leaves))
	root := hashTree(leaves)
	return &v1.Run{Key: key, Root: root[:], Count: count}
}

// withHead puts an encoded head before the items, and returns the record.
func (b *recordBuffer) withHead(head []byte) []byte {
	start := headSpace - fieldSize(len(head))
	appendField(b.bytes[start:start], recordHeadField, head)
	return b.bytes[start:]
}

// record is a SealedRun that a node has delivered. Its fields are slices of the encoded form.
type record struct {
	// head is nil if the record is malformed, and items is empty then.
	head  *v1.SealedBody
	items []recordItem
	// count is the number of sequences that the record takes, as the node says.
	count int

	hashing sync.Once
	root    hash
}

type recordItem struct {
	salt       []byte
	headers    []*v1.Header
	ciphertext []byte
}

func parseRecord(encoded []byte, count int) *record {
	r := &record{items: make([]recordItem, 0, count), count: count}
	isValid := eachField(encoded, recordItemField, func(number protowire.Number, value []byte) bool {
		if number == recordHeadField {
			isFirst := r.head == nil
			r.head = parseSealed(value)
			return isFirst && r.head != nil
		}
		item, isValid := parseItem(value)
		r.items = append(r.items, item)
		return isValid && len(r.items) <= 2*RunMessagesMax
	})
	if !isValid || r.head == nil {
		return &record{count: count}
	}
	return r
}

func parseItem(encoded []byte) (item recordItem, isValid bool) {
	isValid = eachField(encoded, itemCiphertextField, func(number protowire.Number, value []byte) bool {
		switch number {
		case itemSaltField:
			item.salt = value
		case itemCiphertextField:
			item.ciphertext = value
		default:
			header := parseHeader(value)
			item.headers = append(item.headers, header)
			return header != nil
		}
		return true
	})
	return item, isValid
}

// hashItems returns the root over the items, or the zero hash if they cannot be the record's messages. It is safe for
// concurrent use.
func (r *record) hashItems() hash {
	r.hashing.Do(func() {
		if len(r.items) != r.count {
			return
		}
		leaves := make([]hash, 0, RunMessagesMax)
		for i, item := range r.items {
			if len(item.salt) != saltBytes {
				return
			}
			leaves = append(leaves, hashLeaf(uint32(i), item.salt, hashHeaders(item.headers), item.ciphertext))
		}
		r.root = hashTree(leaves)
	})
	return r.root
}

// holds reports whether the record has exactly the messages of a run.
func (r *record) holds(run *v1.Run) bool {
	root := r.hashItems()
	hasOwnMessage := r.head.Run != nil || len(r.head.Attached) > 0
	return !hasOwnMessage && int(run.Count) == r.count && root != hash{} && string(root[:]) == string(run.Root)
}

// Item is the place of a message in a record. It is zero for a message that was delivered singly.
type Item struct {
	record   *record
	position uint32
}

// Delivered is an entry with one sequence. For a message of a record, its body is only the item's ciphertext.
type Delivered struct {
	*v1.Delivery
	Item Item
}

// Unpack lists the entries of a batch, with the messages of each record in its place. It verifies nothing.
func Unpack(batch *v1.DeliveryBatch) ([]Delivered, error) {
	total := 0
	for _, delivery := range batch.GetDeliveries() {
		run := delivery.GetRun()
		// Each item has at least a tag and a length, which limits the memory that a short answer can claim.
		if run != nil && (run.Count == 0 || run.Count > RunMessagesMax || len(run.Sealed) < 2*int(run.Count)) {
			const problem = "read %.80s: a node has delivered a run of %d messages in %d bytes, expected 1 to 64 whole messages"
			return nil, fault.New(fault.Corrupt, problem, batch.Subject, run.Count, len(run.Sealed))
		}
		total += max(int(run.GetCount()), 1)
	}

	entries := make([]Delivered, 0, total)
	for _, delivery := range batch.GetDeliveries() {
		if delivery.GetRun() == nil {
			entries = append(entries, Delivered{Delivery: delivery})
		} else {
			entries = appendMessages(entries, delivery)
		}
	}
	return entries, nil
}

// appendMessages appends the messages of a delivered record, which share one allocation.
func appendMessages(entries []Delivered, delivery *v1.Delivery) []Delivered {
	run := delivery.GetRun()
	r := parseRecord(run.Sealed, int(run.Count))
	messages := make([]struct {
		delivery v1.Delivery
		entry    v1.Delivery_Message
		stored   v1.StoredMessage
	}, run.Count)

	for i := range messages {
		m := &messages[i]
		m.stored.User = run.User
		m.stored.DeviceId = run.DeviceId
		m.stored.ProducerId = run.ProducerId
		m.stored.Number = run.FirstNumber + uint64(i)
		if i < len(r.items) {
			m.stored.Headers = r.items[i].headers
			m.stored.Body = r.items[i].ciphertext
		}
		if i < len(run.Originals) {
			m.stored.Original = run.Originals[i]
		}

		m.entry.Message = &m.stored
		m.delivery.Entry = &m.entry
		m.delivery.Sequence = delivery.Sequence + uint64(i)
		m.delivery.TimeMs = delivery.TimeMs
		entries = append(entries, Delivered{&m.delivery, Item{r, uint32(i)}})
	}
	return entries
}
