//! Envelopes, records, keyed hashes and reasons, without nodes.

use std::sync::Arc;

use prost::Message as _;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use unibus_proto::envelope::IdKind;
use unibus_proto::limits::{HEADERS_MAX, SHOWN_ID_BYTES_MAX};
use unibus_proto::position::Sequence;
use unibus_proto::run::Tree;
use unibus_proto::v1::{Envelope, Header, RunItem, SealedBody, SealedContent, SealedRun};

use super::runs::{encrypt_at, seal_run};
use super::{Format, Message, NOW, ROOM, Scene, headers, naming_key, seal};
use crate::MessageId;
use crate::e2e::messages::kdf::derive_secret;
use crate::e2e::messages::naming_key::{NamingKey, shown_headers};
use crate::e2e::messages::run::{RunPlaintext, encrypt_run, open_in_record, open_run_message};
use crate::e2e::{ReasonKey, Refusal};
use crate::message::outgoing::Outgoing;
use crate::message::seal::{ReasonSeed, RunRecord};

fn vector<T: DeserializeOwned>(name: &str) -> T {
    let all: serde_json::Value = serde_json::from_str(include_str!("../../../../proto/tests/envelopes.json")).unwrap();
    T::deserialize(&all[name]).unwrap()
}

fn unhex<const N: usize>(digits: &str) -> [u8; N] {
    hex::decode(digits).unwrap().try_into().unwrap()
}

fn vector_key(user: &str) -> NamingKey {
    NamingKey::new(&unhex(&vector::<String>("naming_key")), user.parse().unwrap(), 1, true)
}

fn to_headers(pairs: &[(String, String)]) -> Vec<Header> {
    pairs.iter().cloned().map(|(name, value)| Header { name, value }).collect()
}

#[test]
fn ids_have_the_hashes_of_the_shared_vectors() {
    #[derive(Deserialize)]
    struct Vector {
        scope: String,
        text: String,
        hash: String,
        delayed_name: String,
        readable_hash: String,
    }

    let key = derive_secret(&unhex::<32>(&vector::<String>("naming_secret")), &[b"names"]);
    assert_eq!(hex::encode(*key), vector::<String>("naming_key"));
    let vectors: Vec<Vector> = vector("ids");
    assert_eq!(vectors.len(), 6);
    for Vector { scope, text, hash, delayed_name, readable_hash } in vectors {
        let id = MessageId::new(text);
        let (names, id) =
            if scope.is_empty() { (vector_key("anybody"), id.room_wide()) } else { (vector_key(&scope), id) };

        let hashed = names.hash_id(&id, IdKind::Message).0;

        assert_eq!(hashed.text, hash);
        assert_eq!(hashed.readable_hashes.iter().map(hex::encode).collect::<Vec<_>>(), [readable_hash]);
        assert_eq!(format!("pub-{}", hex::encode(names.delayed_tag(&id))), delayed_name);
    }
}

#[test]
fn nodes_get_the_headers_of_the_shared_vectors() {
    #[derive(Deserialize)]
    struct Vector {
        name: String,
        value: String,
        shown: String,
    }

    let names = vector_key("alice");
    let vectors: Vec<Vector> = vector("headers");
    assert_eq!(vectors.len(), 39);
    for Vector { name, value, shown } in vectors {
        let header = [Header { name: name.clone(), value }];
        let shown = [Header { name, value: shown }];
        assert_eq!(shown_headers(Some(&names), &header), shown);
        assert_eq!(
            shown_headers(None, &header),
            if shown == header { &header[..] } else { &[] },
            "in an ephemeral room"
        );
    }
}

#[test]
fn runs_have_the_bytes_of_the_shared_vectors() {
    #[derive(Deserialize)]
    struct VectorRun {
        key: String,
        root: String,
        messages: Vec<VectorMessage>,
    }
    #[derive(Deserialize)]
    struct VectorMessage {
        headers: Vec<(String, String)>,
        id: String,
        body: String,
        salt: String,
        shown_headers: Vec<(String, String)>,
        ciphertext: String,
        path: String,
    }

    let names = vector_key("alice");
    let envelope = |it: &VectorMessage| Envelope {
        headers: to_headers(&it.headers),
        id: it.id.clone(),
        body: it.body.clone().into(),
    };
    let plaintext = |it: &VectorMessage| RunPlaintext {
        envelope: envelope(it),
        shown_headers: shown_headers(Some(&names), &to_headers(&it.headers)),
        salt: unhex(&it.salt),
    };
    let vectors: Vec<VectorRun> = vector("runs");
    assert_eq!(vectors.len(), 4);
    for VectorRun { key, root, messages } in vectors {
        let (run, items, tree) = encrypt_run(unhex(&key), messages.iter().map(plaintext).collect());

        assert_eq!(hex::encode(&run.root), root);
        let record = RunRecord::new(SealedBody::default(), items.clone());
        let sealed_run = SealedRun { head: None, items };
        for (position, expected) in messages.iter().enumerate() {
            let single = tree.single(&sealed_run, position);
            let sealed = SealedBody::decode(single.body).unwrap();
            assert_eq!(single.headers, to_headers(&expected.shown_headers));
            assert_eq!(hex::encode(&sealed.attached), expected.ciphertext);
            assert_eq!(hex::encode(&sealed.run.as_ref().unwrap().path), expected.path);
            let encoded = envelope(expected).encode_to_vec();
            assert_eq!(open_run_message(&run, &sealed, &single.headers).unwrap(), encoded);
            assert_eq!(open_in_record(&run, &record, position as u32).unwrap().plaintext, encoded);
        }
    }
}

#[test]
fn reasons_have_the_bytes_of_the_shared_vectors() {
    #[derive(Deserialize)]
    struct Vector {
        seed: String,
        sequence: u64,
        nonce: String,
        text: String,
        sealed: String,
    }

    let vectors: Vec<Vector> = vector("reasons");
    assert_eq!(vectors.len(), 4);
    for Vector { seed, sequence, nonce, text, sealed } in vectors {
        let key = ReasonKey { seed: ReasonSeed(unhex(&seed)), sequence: Sequence(sequence) };
        assert_eq!(key.seal(&text, unhex(&nonce)), sealed);
        assert_eq!(key.open(&sealed), Some(text.chars().take(200).collect()));
    }
}

#[test]
fn a_reason_opens_only_with_its_own_message() {
    for mut scene in super::FORMATS.map(Scene::with_format) {
        let [one, two] = scene.say_run(["one", "two"]);
        let [three, four] = [scene.say("three", 20), scene.say("four", 21)];
        let seeds = [one, two, three, four].map(|message| scene.open(&message).unwrap().seed.unwrap());
        let key = |at: usize, sequence| ReasonKey { seed: seeds[at].clone(), sequence: Sequence(sequence) };

        for own in 0..4 {
            let sealed = key(own, 7).seal("no such customer", [1; 24]);
            for at in 0..4 {
                assert_eq!(key(at, 7).open(&sealed).as_deref(), (at == own).then_some("no such customer"));
            }
            assert_eq!(key(own, 8).open(&sealed), None, "at another sequence");
        }
    }
}

#[test]
fn readers_get_the_id_and_the_headers_of_which_nodes_get_only_hashes() {
    let message = crate::Message::new("paid").header("customer", "acme-corp").header("unibus-type", "blob");
    let with_id = |id: MessageId| Outgoing::from((id, message.clone()));
    let messages =
        [with_id(MessageId::new("order-17").alias("order-old")), with_id(MessageId::new("order-list").in_batch(1, 2))];
    for mut scene in [Format::Singles, Format::Record].map(Scene::with_format) {
        let author = scene.author();
        let sent = seal(&mut scene.sealing, &author, &messages, scene.format == Format::Record);
        let wire: Vec<u8> = sent.into_iter().flat_map(|sent| sent.into_wire().encode_to_vec()).collect();
        let is_sent = |text: &str| wire.windows(text.len()).any(|window| window == text.as_bytes());
        assert_eq!(["order-", "acme-corp", "paid", "customer", "blob"].map(is_sent), [false, false, false, true, true]);

        let shown = scene.publish(&messages, 10);
        let labels: Vec<_> = shown.iter().map(|message| scene.open(message).unwrap().labels.unwrap()).collect();
        assert_eq!(labels, ["order-17", "order-list line 2"].map(|id| (message.headers.clone(), id.to_owned())));
    }
    assert!(naming_key().hash_id(&MessageId::new("order-17"), IdKind::Message).0.readable_hashes.is_empty());
}

/// Returns `message` in a record whose items were changed.
fn with_items(message: &Message, change: &dyn Fn(&mut Vec<RunItem>)) -> Message {
    let (record, position) = message.record.clone().unwrap();
    let mut items = record.items.clone();
    change(&mut items);
    Message { record: Some((Arc::new(RunRecord::new(record.head.clone(), items)), position)), ..message.clone() }
}

#[test]
fn p7_neither_a_node_nor_a_member_with_the_key_can_change_a_record() {
    let mut scene = Scene::new();
    let [one, two, _] = scene.say_run(["pay 10", "pay 20", "pay 30"]);
    let [other, _, _] = scene.say_run(["pay 40", "pay 50", "pay 60"]);
    let seed = scene.open(&one).unwrap().seed.unwrap();
    let forge = |position| {
        encrypt_at(&seed.0[..32], position, &Envelope { body: "pay 99".into(), ..Envelope::default() }.encode_to_vec())
    };
    let record = two.record.clone().unwrap().0;

    type Change<'a> = &'a dyn Fn(&mut Vec<RunItem>);
    let changes: [Change; 10] = [
        &|items| items[1].ciphertext = forge(1),
        &|items| items[2].ciphertext = forge(2),
        &|items| items.push(RunItem { ciphertext: forge(3), ..record.items[0].clone() }),
        &|items| items[1].headers[0].value = "de".into(),
        &|items| items[1].headers.clear(),
        &|items| items[1].salt = vec![7; 16].into(),
        &|items| items[1].salt.truncate(15),
        &|items| items.swap(0, 1),
        &|items| items.truncate(2),
        &|items| items.clear(),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        assert_eq!(scene.read(&with_items(&two, change)), Err(Refusal::Misbound), "change {number}");
    }
    assert_eq!(scene.read(&Message { sealed: other.sealed, ..two.clone() }), Err(Refusal::Misbound), "another head");
    assert_eq!(scene.read(&Message { record: Some((record, 3)), ..two.clone() }), Err(Refusal::Misbound));
    assert_eq!(scene.read(&Message { user: "bob".into(), ..two.clone() }), Err(Refusal::BadCert));
    assert_eq!(scene.read(&two), Ok("pay 20".into()), "no false message blocks the true one");
}

/// Returns a message of a record in the form in which a node delivers it alone.
fn split_off(message: &Message) -> Message {
    let (record, position) = message.record.as_ref().unwrap();
    let run = SealedRun { head: Some(record.head.clone()), items: record.items.clone() };
    let single = Tree::over(&run.items).unwrap().single(&run, *position as usize);
    Message {
        headers: single.headers,
        sealed: SealedBody::decode(single.body).unwrap(),
        record: None,
        ..message.clone()
    }
}

#[test]
fn p7_a_message_is_the_same_in_its_record_and_split_from_it() {
    let mut scene = Scene::new();
    let [one, two, _] = scene.say_run(["one", "two", "three"]);

    let in_record = scene.open(&one).unwrap();
    assert_eq!(scene.open(&split_off(&one)), Ok(in_record));
    assert_eq!(scene.read(&Message { sequence: 30, ..split_off(&one) }), Err(Refusal::Replay));
    assert_eq!(scene.read(&split_off(&two)), Ok("two".into()));
    assert_eq!(scene.read(&Message { sequence: 31, ..two }), Err(Refusal::Replay));
}

#[test]
fn p7_only_the_signed_head_says_which_format_a_message_has() {
    let mut scene = Scene::new();
    let mut enveloped = scene.say("one", 5);
    enveloped.sealed.has_envelope = false;
    scene.format = Format::Bare;
    let mut bare = scene.say("two", 6);
    bare.sealed.has_envelope = true;

    assert_eq!([scene.read(&enveloped), scene.read(&bare)], [Ok("one".into()), Ok("two".into())]);
}

#[test]
fn p7_a_sender_cannot_exceed_the_limits_or_mix_formats_inside_its_ciphertext() {
    let mut scene = Scene::new();
    let mut read = |plaintext: Vec<u8>, change: &dyn Fn(&mut SealedContent)| {
        let (run, mut singles) = seal_run([9; 32], &[(&crate::Message::new(plaintext), [1; 16])]);
        let mut content =
            SealedContent { envelopes: Some(run), ..scene.sealing.content_without_body(&scene.author(), ROOM, NOW) };
        change(&mut content);
        let SealedBody { attached, run, .. } = singles.remove(0);
        let sealed = SealedBody { attached, run, ..scene.sealing.encrypt(&content) };
        scene.read(&scene.shown(10, Vec::new(), sealed))
    };
    let envelope = |header_count, id_bytes| {
        let headers = vec![headers().remove(0); header_count];
        Envelope { headers, id: "x".repeat(id_bytes), body: "body".into() }.encode_to_vec()
    };

    assert_eq!(read(envelope(HEADERS_MAX, SHOWN_ID_BYTES_MAX), &|_| ()), Ok("body".into()));
    for plaintext in [envelope(HEADERS_MAX + 1, 0), envelope(0, SHOWN_ID_BYTES_MAX + 1), vec![0xff]] {
        assert_eq!(read(plaintext, &|_| ()), Err(Refusal::Misbound));
    }
    let changes: [&dyn Fn(&mut SealedContent); 5] = [
        &|content| content.run = content.envelopes.clone(),
        &|content| content.headers_hash = vec![1; 32].into(),
        &|content| content.body = "other".into(),
        &|content| content.attached_key = vec![1; 32].into(),
        &|content| content.attached_hash = vec![1; 32].into(),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        assert_eq!(read(envelope(0, 0), change), Err(Refusal::Misbound), "change {number}");
    }
}
