package e2e

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/binary"
	"math/rand/v2"
	"slices"
	"sort"

	"google.golang.org/protobuf/proto"

	"unibus/internal/signed"
	v1 "unibus/v1"
)

const (
	signatureHeader = "unibus-signature"
	// A reader remembers this many runs of publishers, and this many messages of each.
	runsMax   = 1024
	runWindow = 256
)

// Signer signs the messages of one publisher in a signed room. It is not safe for concurrent use.
type Signer struct {
	keys    *Keys
	room    string
	run     uint64
	counter uint64
}

// NewSigner begins a run.
func (k *Keys) NewSigner(room string) *Signer {
	return &Signer{keys: k, room: room, run: rand.Uint64()}
}

// Sign returns the headers with the signature as the last one, in place of one that a forwarded message has.
func (s *Signer) Sign(headers []*v1.Header, body []byte) []*v1.Header {
	headers = slices.DeleteFunc(slices.Clone(headers), func(h *v1.Header) bool { return h.Name == signatureHeader })
	s.counter++
	signature := &v1.MessageSignature{
		Run:      s.run,
		Counter:  s.counter,
		SignedMs: nowMs(),
		UserKey:  s.keys.proof.UserKey,
		Bundle:   s.keys.proof.Bundle,
	}
	signature.Signature = ed25519.Sign(s.keys.identity.Signer, s.keys.covered(s.room, signature, headers, body))
	value := base64.StdEncoding.EncodeToString(signed.Encode(signature))
	return append(headers, &v1.Header{Name: signatureHeader, Value: value})
}

func (k *Keys) covered(room string, signature *v1.MessageSignature, headers []*v1.Header, body []byte) []byte {
	var joined []byte
	for _, header := range headers {
		for _, text := range []string{header.Name, header.Value} {
			joined = append(binary.BigEndian.AppendUint64(joined, uint64(len(text))), text...)
		}
	}
	covered := slices.Concat([]byte("unibus/message/v1\x00"), k.cluster, []byte(room))
	for _, number := range []uint64{signature.Run, signature.Counter, signature.SignedMs} {
		covered = binary.BigEndian.AppendUint64(covered, number)
	}
	headersHash := signed.Sum(joined)
	bodyHash := signed.Sum(body)
	return slices.Concat(covered, headersHash[:], bodyHash[:])
}

// signatureOf returns the valid signature of the device that nodes name, or nil.
func (k *Keys) signatureOf(e Entry) *v1.MessageSignature {
	last := len(e.Message.Headers) - 1
	if last < 0 || e.Message.Headers[last].Name != signatureHeader {
		return nil
	}
	signature := &v1.MessageSignature{}
	encoded, err := base64.StdEncoding.DecodeString(e.Message.Headers[last].Value)
	if err != nil || proto.Unmarshal(encoded, signature) != nil {
		return nil
	}
	device, err := k.cluster.Bundle(signature.Bundle, e.Message.User, signature.UserKey)
	if err != nil || !bytes.Equal(device.DeviceId, e.Message.DeviceId) {
		return nil
	}
	covered := k.covered(e.Room, signature, e.Message.Headers[:last], e.Message.Body)
	if !signed.IsSignature(device.Ed25519Key, covered, signature.Signature) {
		return nil
	}
	return signature
}

func (r *Reader) verifySigned(ctx context.Context, room *readRoom, e Entry) (Refusal, error) {
	signature := e.early.messageSignature(r.keys, e)
	if signature == nil {
		return Forged, nil
	}
	r.ahead.signatures++
	return r.withRoster(ctx, room, e, func(current *roster) Refusal {
		height := current.heightAt(e.place())
		member := current.standingAfter(e.Message.User, height)
		switch {
		case e.IsEphemeral == current.policy.Persist:
			return Forged
		case member.role < memberRole || member.fingerprint != signed.Sum(signature.UserKey),
			current.hasEndedDevice(e.Message.DeviceId, height):
			return GhostSender
		case e.IsEphemeral && signature.SignedMs < nowMs()-skewMs:
			return Stale
		case r.runs.isReplay(e, signature):
			return Replay
		}
		return ""
	})
}

type runName struct {
	room   string
	device string
	run    uint64
}

type counted struct{ counter, place uint64 }

// runs remembers the places of each run's newest messages, in order of their counters.
type runs struct {
	places map[runName][]counted
	order  []runName
}

// isReplay remembers the place of a message, and reports whether the message was seen at another one.
func (r *runs) isReplay(e Entry, signature *v1.MessageSignature) bool {
	if r.places == nil {
		r.places = map[runName][]counted{}
	}
	name := runName{e.Room, string(e.Message.DeviceId), signature.Run}
	seen := r.places[name]
	if seen == nil {
		if r.order = append(r.order, name); len(r.order) > runsMax {
			delete(r.places, r.order[0])
			r.order = r.order[1:]
		}
	}

	at := sort.Search(len(seen), func(i int) bool { return seen[i].counter >= signature.Counter })
	if at < len(seen) && seen[at].counter == signature.Counter {
		return e.IsEphemeral || seen[at].place != e.place()
	}
	if at == 0 && len(seen) == runWindow {
		// A message that was signed before all of the window cannot stand behind all of it.
		return !slices.ContainsFunc(seen, func(later counted) bool { return later.place > e.place() })
	}
	seen = slices.Insert(seen, at, counted{signature.Counter, e.place()})
	r.places[name] = seen[max(0, len(seen)-runWindow):]
	return false
}
