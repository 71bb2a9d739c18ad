//! The targets for runs: their messages, which share one signature, their records and their envelopes.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use unibus_client::internal::{RunPlaintext, encrypt_run, open_run_message};
use unibus_proto::delivery::{StoredDelivery, expired, expires_ms, put_expires_ms, sequence_of};
use unibus_proto::envelope::is_readable;
use unibus_proto::limits::RUN_MESSAGES_MAX;
use unibus_proto::position::Sequence;
use unibus_proto::run::{parse_record, split_records};
use unibus_proto::v1::delivery::Entry;
use unibus_proto::v1::{Delivery, Envelope, Header, OutgoingMessage, Run, RunPlace, SealedBody, SealedRun, StoredRun};

/// The sequence of a record's first message.
const FIRST: u64 = 7;
const EXPIRES_MS: u64 = 9;

/// Encrypts envelopes as a run whose headers nodes see. Returns the content of its head, and its single messages.
fn encrypt(envelopes: &[Envelope]) -> (Run, Vec<SealedBody>) {
    let plaintext = |(at, envelope): (u8, &Envelope)| RunPlaintext {
        envelope: envelope.clone(),
        shown_headers: envelope.headers.clone(),
        salt: [at; 16],
    };
    let (run, items, tree) = encrypt_run([7; 32], (0..).zip(envelopes).map(plaintext).collect());
    let record = SealedRun { head: None, items };
    let single = |at: usize| SealedBody::decode(tree.single(&record, at).body).expect("it was encoded here");
    (run, (0..envelopes.len()).map(single).collect())
}

/// A run opens only its own messages, each with its own headers and place.
///
/// Random bytes would never lead to a root, so the input alters a genuine run. The first byte chooses the number of
/// messages. The next five choose the messages whose body, headers, position, salt and path are combined. The rest
/// overwrites fields of that `SealedBody`, or of the `Run`.
pub fn run_message(bytes: &[u8]) {
    let Some((count, rest)) = bytes.split_first() else { return };
    let Some((choices, fields)) = rest.split_first_chunk::<5>() else { return };
    let count = (*count).clamp(1, RUN_MESSAGES_MAX as u8);
    let message = |at: u8| Envelope {
        headers: vec![Header { name: "number".into(), value: at.to_string() }],
        id: at.to_string(),
        body: vec![at; usize::from(at)].into(),
    };
    let messages: Vec<_> = (0..count).map(message).collect();
    let (run, sealed) = encrypt(&messages);

    let [body, headers, position, salt, path] = choices.map(|choice| usize::from(choice % count));
    let place = |at: usize| sealed[at].run.clone().expect("a message of a run has a place");
    let place = RunPlace { position: place(position).position, salt: place(salt).salt, path: place(path).path };
    let combined = SealedBody { run: Some(place), ..sealed[body].clone() };
    let headers = &messages[headers].headers;

    let check = |shown_run: &Run, shown: &SealedBody| {
        let is_own = |at: &usize| {
            sealed[*at].run == shown.run && sealed[*at].attached == shown.attached && messages[*at].headers == *headers
        };
        let expected = (0..sealed.len()).find(is_own).map(|at| Bytes::from(messages[at].encode_to_vec()));
        let opened = open_run_message(shown_run, shown, headers);
        // An altered `Run` may refuse a genuine message, but it must not open a false one.
        assert!(opened == expected || (opened.is_none() && *shown_run != run), "{opened:?}, expected {expected:?}");
    };
    check(&run, &combined);

    let mut altered = combined.clone();
    if altered.merge(fields).is_ok() {
        check(&run, &altered);
    }
    let mut altered = run.clone();
    if altered.merge(fields).is_ok() {
        check(&altered, &combined);
    }
}

/// An envelope that decodes comes out of its encryption unchanged, whatever its last bytes are. No long text is readable
/// outside the trace context.
pub fn envelope(bytes: &[u8]) {
    let Ok(envelope) = Envelope::decode(bytes) else { return };
    let mut readable = envelope.headers.iter().filter(|header| is_readable(header) && header.name != "tracestate");
    assert!(readable.all(|header| header.value.is_ascii() && header.value.len() <= 55));

    let (run, sealed) = encrypt(std::slice::from_ref(&envelope));
    let opened = open_run_message(&run, &sealed[0], &envelope.headers).expect("a genuine message opens");
    assert_eq!(Envelope::decode(opened), Ok(envelope));
}

/// A record that nodes accept gives the same single messages, whether it is split before or after it is stored.
///
/// The first two bytes are the first position that a request names, and their number. The rest is the record.
pub fn run_record(bytes: &[u8]) {
    let Some((&[start, count], record)) = bytes.split_first_chunk() else { return };
    let record = Bytes::copy_from_slice(record);
    let positions = u32::from(start)..u32::from(start) + u32::from(count.max(1));
    let message = |position| OutgoingMessage { run_position: Some(position), ..OutgoingMessage::default() };
    let mut messages: Vec<_> = positions.clone().map(message).collect();
    messages[0].body = record.clone();

    let parsed = parse_record(&messages);
    let singles = split_records(messages);
    assert_eq!(parsed.is_ok(), singles.is_ok());
    let (Ok(run), Ok(singles)) = (parsed, singles) else { return };

    let stored = StoredRun { count: run.items.len() as u32, sealed: record, ..StoredRun::default() };
    let delivery = Delivery { sequence: FIRST, time_ms: 1, entry: Some(Entry::Run(stored)) };
    let mut encoded = BytesMut::from(&delivery.encode_to_vec()[..]);
    put_expires_ms(EXPIRES_MS, &mut encoded);
    let stored = StoredDelivery { sequence: Sequence(FIRST), at_ms: 1, bytes: encoded.freeze() };
    let wanted = FIRST + u64::from(positions.start)..FIRST + u64::from(positions.end);
    let entries = stored.split(wanted).expect("an accepted record can be split");

    assert_eq!(entries.len(), singles.len());
    for ((entry, single), position) in entries.into_iter().zip(singles).zip(positions) {
        assert_eq!(expires_ms(&entry.bytes), EXPIRES_MS);
        let Ok(Delivery { entry: Some(Entry::Message(message)), .. }) = Delivery::decode(entry.bytes) else {
            panic!("a split record has something else than a message")
        };
        assert_eq!((&message.headers, &message.body), (&single.headers, &single.body));
        let attached = SealedBody::decode(message.body).map(|sealed| sealed.attached);
        assert_eq!(attached.as_ref(), Ok(&run.items[position as usize].ciphertext));
    }
}

/// A stored entry is refused, or split into exactly the wanted sequences, each of which can be erased by itself.
///
/// The first two bytes are the first wanted sequence, and their number. The rest is the entry.
pub fn stored_run(bytes: &[u8]) {
    let Some((&[start, count], entry)) = bytes.split_first_chunk() else { return };
    let stored = StoredDelivery { sequence: Sequence(FIRST), at_ms: 1, bytes: Bytes::copy_from_slice(entry) };
    let wanted = u64::from(start)..u64::from(start) + u64::from(count);
    let Ok(singles) = stored.split(wanted.clone()) else { return };

    let expected = wanted.filter(|sequence| stored.sequences().contains(sequence));
    assert!(singles.iter().map(|single| single.sequence.0).eq(expected));
    for single in singles.iter().filter(|_| stored.is_run()) {
        assert_eq!(sequence_of(&single.bytes), Ok(single.sequence.0));
        assert!(!single.is_run() && expired(&single.bytes).is_ok());
    }
}
