//! Runs: nobody but the sender can make, change or move one of their messages, although every member has their key.

use bytes::Bytes;
use chacha20poly1305::aead::{Aead, KeyInit};
use chacha20poly1305::{ChaCha20Poly1305, Nonce};
use prost::Message as _;
use serde::Deserialize;
use unibus_proto::limits::RUN_MESSAGES_MAX;
use unibus_proto::run::{Salt, Tree, headers_hash};
use unibus_proto::v1::{Envelope, Header, Run, RunItem, RunPlace, SealedBody, SealedContent, SealedRun};

use super::{FORMATS, Format, Message, NOW, ROOM, Scene, headers};
use crate::e2e::Refusal;
use crate::e2e::messages::run::{PairCache, open_run_message, open_single};
use crate::e2e::messages::seen::SessionPlace;

const KEY: [u8; 32] = [9; 32];
const FIRST_SEQUENCE: u64 = 10;

/// Encrypts the message at `position` of a run, with another implementation of the cipher than the SDK's.
pub(super) fn encrypt_at(key: &[u8], position: u32, plaintext: &[u8]) -> Bytes {
    let mut padded = [plaintext, &[0x80]].concat();
    padded.resize(padded.len().next_multiple_of(16), 0);
    let mut nonce = [0; 12];
    nonce[8..].copy_from_slice(&position.to_be_bytes());
    ChaCha20Poly1305::new_from_slice(key).unwrap().encrypt(&Nonce::from(nonce), &padded[..]).unwrap().into()
}

/// Encrypts a run whose plaintexts are the bodies of `messages`. Returns the content of its head, and its single messages.
pub(super) fn seal_run(key: [u8; 32], messages: &[(&crate::Message, Salt)]) -> (Run, Vec<SealedBody>) {
    let item = |(position, (message, salt)): (u32, &(&crate::Message, Salt))| RunItem {
        salt: salt.to_vec().into(),
        headers: message.headers.clone(),
        ciphertext: encrypt_at(&key, position, &message.body),
    };
    let record = SealedRun { head: None, items: (0..).zip(messages).map(item).collect() };
    let tree = Tree::over(&record.items).unwrap();
    let singles = (0..messages.len()).map(|position| SealedBody::decode(tree.single(&record, position).body).unwrap());
    (
        Run { key: key.to_vec().into(), root: tree.root().to_vec().into(), count: messages.len() as u32 },
        singles.collect(),
    )
}

fn plain(text: &str) -> crate::Message {
    crate::Message { headers: headers(), body: text.to_string().into() }
}

/// Encrypts the bodies of a run as anybody can who has its key. The salts begin at `first_salt`.
fn seal_bodies(texts: &[&str], first_salt: u8) -> (Run, Vec<SealedBody>) {
    let messages: Vec<_> = texts.iter().copied().map(plain).collect();
    let salted: Vec<_> = messages.iter().zip((first_salt..).map(|salt| [salt; 16])).collect();
    seal_run(KEY, &salted)
}

impl Scene {
    /// Lets Alice publish a run, which is stored from [`FIRST_SEQUENCE`] on.
    pub(super) fn say_run<const N: usize>(&mut self, texts: [&str; N]) -> [Message; N] {
        if self.format != Format::Bare {
            let messages = self.publish(&texts.map(|text| plain(text).into()), FIRST_SEQUENCE);
            return std::array::from_fn(|position| messages[position].clone());
        }
        let (run, bodies) = seal_bodies(&texts, 0);
        let content = SealedContent { run: Some(run), ..self.sealing.content_without_body(&self.author(), ROOM, NOW) };
        let head = self.sealing.encrypt(&content);
        std::array::from_fn(|position| {
            let SealedBody { attached, run, .. } = bodies[position].clone();
            self.shown(FIRST_SEQUENCE + position as u64, headers(), SealedBody { attached, run, ..head.clone() })
        })
    }
}

fn place_of(message: &mut Message) -> &mut RunPlace {
    message.sealed.run.as_mut().unwrap()
}

#[test]
fn runs_without_envelopes_have_the_bytes_of_the_shared_vectors() {
    #[derive(Deserialize)]
    struct VectorRun {
        key: String,
        root: String,
        messages: Vec<VectorMessage>,
    }
    #[derive(Deserialize)]
    struct VectorMessage {
        headers: Vec<(String, String)>,
        body: String,
        salt: String,
        ciphertext: String,
        path: String,
    }

    let vectors: Vec<VectorRun> = serde_json::from_str(include_str!("../../../../proto/tests/runs.json")).unwrap();
    assert_eq!(vectors.len(), 3);
    for vector in vectors {
        let plain = |it: &VectorMessage| crate::Message {
            headers: it.headers.iter().cloned().map(|(name, value)| Header { name, value }).collect(),
            body: it.body.clone().into(),
        };
        let messages: Vec<_> = vector.messages.iter().map(plain).collect();
        let salts = vector.messages.iter().map(|it| <[u8; 16]>::try_from(hex::decode(&it.salt).unwrap()).unwrap());
        let key = hex::decode(&vector.key).unwrap().try_into().unwrap();

        let (run, bodies) = seal_run(key, &messages.iter().zip(salts).collect::<Vec<_>>());

        assert_eq!(hex::encode(&run.root), vector.root);
        for ((sealed, expected), message) in bodies.iter().zip(&vector.messages).zip(&messages) {
            assert_eq!(hex::encode(&sealed.attached), expected.ciphertext);
            assert_eq!(hex::encode(&sealed.run.as_ref().unwrap().path), expected.path);
            assert_eq!(open_run_message(&run, sealed, &message.headers), Some(message.body.clone()));
        }
    }
}

#[test]
fn each_message_of_a_run_of_any_length_opens_at_its_own_position_only() {
    let texts: Vec<String> = (0..RUN_MESSAGES_MAX).map(|length| "x".repeat(length)).collect();
    for count in 1..=RUN_MESSAGES_MAX {
        let (run, bodies) = seal_bodies(&texts[..count].iter().map(String::as_str).collect::<Vec<_>>(), 0);
        for (own, mut sealed) in bodies.into_iter().enumerate() {
            for position in 0..=count {
                sealed.run.as_mut().unwrap().position = position as u32;
                let expected = (position == own).then(|| Bytes::from(texts[own].clone()));
                assert_eq!(open_run_message(&run, &sealed, &headers()), expected, "{own} of {count} at {position}");
            }
        }
    }
}

#[test]
fn p7_cached_hashes_neither_excuse_a_wrong_path_nor_block_a_right_one() {
    let mut pairs = PairCache::default();
    for count in [2, 5, 13, RUN_MESSAGES_MAX] {
        let (run, bodies) = seal_bodies(&["text"; RUN_MESSAGES_MAX][..count], 0);
        let mut open =
            |sealed: &SealedBody| open_single(&run, sealed, &headers(), &mut pairs).map(|opened| opened.plaintext);
        for sealed in &bodies {
            let place = sealed.run.as_ref().unwrap();
            assert_eq!(open(sealed), Some("text".into()));
            for at in (0..place.path.len()).step_by(32) {
                let mut path = place.path.to_vec();
                path[at] ^= 1;
                let lie = SealedBody { run: Some(RunPlace { path: path.into(), ..place.clone() }), ..sealed.clone() };
                assert_eq!([open(&lie), open(&lie)], [None, None], "byte {at} at {} of {count}", place.position);
                assert_eq!(open(sealed), Some("text".into()));
            }
        }
    }
}

#[test]
fn a_message_of_a_run_needs_no_sibling_and_no_order_of_arrival() {
    for mut scene in FORMATS.map(Scene::with_format) {
        let [one, _, three] = scene.say_run(["one", "two", "three"]);
        let single = scene.say("alone", 20);

        assert_eq!(scene.read(&three), Ok("three".into()));
        assert_eq!(scene.read(&single), Ok("alone".into()));
        assert_eq!(scene.read(&one), Ok("one".into()));
        assert_eq!(scene.read(&three), Ok("three".into()), "again, at the same place");
    }
}

#[test]
fn p7_neither_a_node_nor_a_member_with_the_key_can_change_a_message_of_a_run() {
    for mut scene in [Format::Bare, Format::Singles].map(Scene::with_format) {
        let [one, two, _] = scene.say_run(["pay 10", "pay 20", "pay 30"]);
        let [other, _] = scene.say_run(["pay 40", "pay 50"]);
        let single = scene.say("alone", 20);
        // This also caches the head.
        let seed = scene.open(&one).unwrap().seed.unwrap();
        let envelope = Envelope { body: "pay 99".into(), ..Envelope::default() }.encode_to_vec();
        let forged = encrypt_at(&seed.0[..32], 1, &envelope);

        let changes: [&dyn Fn(&mut Message); 10] = [
            &|message| message.sealed.attached = forged.clone(),
            &|message| message.sealed.attached = one.sealed.attached.clone(),
            &|message| message.headers[0].value = "de".into(),
            &|message| message.sealed.run = None,
            &|message| message.sealed.ciphertext = other.sealed.ciphertext.clone(),
            &|message| message.sealed.ciphertext = single.sealed.ciphertext.clone(),
            &|message| place_of(message).position = u32::MAX,
            &|message| place_of(message).salt = vec![7; 16].into(),
            &|message| place_of(message).path.truncate(32),
            &|message| place_of(message).path = [&place_of(message).path[..], &[0; 32]].concat().into(),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let mut message = two.clone();
            change(&mut message);
            assert_eq!(scene.read(&message), Err(Refusal::Misbound), "change {number}");
        }
        assert_eq!(scene.read(&Message { user: "bob".into(), ..two.clone() }), Err(Refusal::BadCert));
        assert_eq!(scene.read(&two), Ok("pay 20".into()), "no false message blocks the true one");
    }
}

#[test]
fn p7_a_message_of_a_run_cannot_be_repeated_or_change_places_with_a_sibling() {
    for mut scene in FORMATS.map(Scene::with_format) {
        let [one, two, three] = scene.say_run(["one", "two", "three"]);
        scene.read(&two).expect("the first time");

        assert_eq!(scene.read(&Message { sequence: 30, ..two.clone() }), Err(Refusal::Replay));
        assert_eq!(scene.read(&Message { sequence: three.sequence, ..one.clone() }), Err(Refusal::Forked));
        assert_eq!(scene.read(&Message { sequence: one.sequence, ..three.clone() }), Err(Refusal::Forked));
        assert_eq!([scene.read(&one), scene.read(&three)], [Ok("one".into()), Ok("three".into())]);
    }
}

#[test]
fn p7_a_run_that_is_not_stored_is_shown_once() {
    for mut scene in FORMATS.map(Scene::with_format) {
        scene.ephemeral_now_ms = Some(NOW);
        let [one, two] = scene.say_run(["one", "two"]).map(|message| Message { sequence: u64::MAX, ..message });

        assert_eq!([scene.read(&one), scene.read(&two)], [Ok("one".into()), Ok("two".into())]);
        assert_eq!(scene.read(&two), Err(Refusal::Replay));
    }
}

#[test]
fn p7_a_hidden_message_of_a_run_is_noticed_with_the_one_that_names_it() {
    for mut scene in FORMATS.map(Scene::with_format) {
        let [one, two] = scene.say_run(["one", "two"]);
        scene.sealing.stored = Some((SessionPlace { index: 0, position: 1 }, two.sequence));
        let later = scene.say("later", 20);

        scene.read(&one).expect("the first");
        assert_eq!(scene.read(&later), Err(Refusal::Forked));
        scene.read(&two).expect("the second arrives late");
        assert_eq!(scene.read(&later), Ok("later".into()));
    }
}

#[test]
fn two_runs_under_one_index_are_noticed_at_any_positions() {
    for mut scene in FORMATS.map(Scene::with_format) {
        let copy = serde_json::to_vec(&scene.sealing).unwrap();
        let [one, _] = scene.say_run(["one", "two"]);
        scene.sealing = serde_json::from_slice(&copy).unwrap();
        let [_, other] = scene.say_run(["three", "four"]);

        scene.read(&one).expect("the first");
        assert_eq!(scene.read(&other), Err(Refusal::Rollback));
    }
}

#[test]
fn p7_a_head_that_older_readers_would_take_for_a_message_is_refused() {
    let mut scene = Scene::with_format(Format::Bare);
    let [mut message, _] = scene.say_run(["one", "two"]);
    let content = SealedContent {
        room_id: ROOM.to_bytes(),
        user: message.user.clone(),
        device_id: message.device.clone().into(),
        run: Some(seal_bodies(&["one", "two"], 0).0),
        ..SealedContent::default()
    };
    let two_faced = SealedContent { headers_hash: headers_hash(&headers()).to_vec().into(), ..content.clone() };

    message.sealed.ciphertext = scene.sealing.seal_anything(&two_faced.encode_to_vec());
    assert_eq!(scene.read(&message), Err(Refusal::Misbound));
    message.sealed.ciphertext = scene.sealing.seal_anything(&content.encode_to_vec());
    assert_eq!(scene.read(&message), Ok("one".into()));
}

#[test]
fn the_siblings_of_an_erased_message_confirm_no_guess_without_its_salt() {
    let hash_of_first = |first_salt| seal_bodies(&["yes", "other"], first_salt).1[1].run.clone().unwrap().path;
    let (run, bodies) = seal_bodies(&["yes", "other"], 200);
    let kept = [run.encode_to_vec(), bodies[1].encode_to_vec()].concat();

    assert!(!kept.windows(16).any(|bytes| bytes == [200; 16]), "the salt stands in the erased message only");
    assert_ne!(hash_of_first(0), hash_of_first(200), "the right guess and the key are not enough");
}
