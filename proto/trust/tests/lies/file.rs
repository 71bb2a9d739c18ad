//! The format of `lies.json`.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use unibus_proto::signed::sha256;

/// The rows, and the facts that they share.
#[derive(Default, Serialize, Deserialize)]
pub struct Lies {
    /// The id of the cluster, in hexadecimal.
    pub cluster: String,
    /// The id of the room that the device asks about, in hexadecimal.
    pub room: String,
    /// The fingerprint of the root, in hexadecimal.
    pub root: String,
    /// The fingerprint of the user key of bob, who asks about creators, in hexadecimal.
    pub own_key: String,
    pub rows: Vec<Row>,
    pub facts: Facts,
}

/// One answer of the nodes. A field that holds facts lists their names, separated by spaces.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Row {
    pub name: String,
    /// The question that the device asks: `roster`, `devices`, `invitation`, `message`, `acceptance` or `creator`.
    pub question: String,
    /// The `RosterEntry`s that the nodes show.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub roster: String,
    /// What they show besides: bob's `GetDeviceListResponse`, a `RoomInvitationProof`, a `Delivery` (with the sequence 0
    /// if it is ephemeral), the `Signed` acceptance of carol, or, for a roster or a creator, the `AccessRecord`s of the
    /// whole access log.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub shown: String,
    /// What the device has pinned: an earlier roster, an earlier `GetDeviceListResponse`, or the `RoomInvitation` that it
    /// has made. For a creator, it is the roster of the removed room that had the subject before.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub seen: String,
    /// Whether `seen` is in a trust file instead of the key store.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub in_trust_file: bool,
    /// A verified `RestoreNotice`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub notice: String,
    /// The ids of keys and devices that are known to have ended for good, in hexadecimal.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ended: Vec<String>,
    pub verdict: String,
    /// Words of Rust's refusal, which show that the intended check has refused.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// Protobuf messages in base64, each under the first digits of its SHA-256.
#[derive(Default, Serialize, Deserialize)]
pub struct Facts(BTreeMap<String, String>);

impl Lies {
    pub fn put<M: Message>(&mut self, facts: &[M]) -> String {
        self.facts.put(facts)
    }

    pub fn get<M: Message + Default>(&self, names: &str) -> Vec<M> {
        self.facts.get(names)
    }
}

impl Facts {
    /// Stores facts, and returns their names.
    pub fn put<M: Message>(&mut self, facts: &[M]) -> String {
        let mut names = Vec::new();
        for bytes in facts.iter().map(Message::encode_to_vec) {
            let name = hex::encode(&sha256(&bytes)[..4]);
            self.0.insert(name.clone(), STANDARD.encode(bytes));
            names.push(name);
        }
        names.join(" ")
    }

    /// Decodes the facts with these names.
    pub fn get<M: Message + Default>(&self, names: &str) -> Vec<M> {
        names.split_whitespace().map(|name| M::decode(&*STANDARD.decode(&self.0[name]).unwrap()).unwrap()).collect()
    }
}

/// Reads a file of vectors, which must say the same as `described`. `UPDATE=1` writes it first.
pub fn read_current<T: Serialize + DeserializeOwned>(path: &str, described: &T) -> T {
    let described = serde_json::to_string_pretty(described).unwrap() + "\n";
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(path, &described).unwrap();
    }
    let saved = std::fs::read_to_string(path).unwrap();
    assert!(saved == described, "{path} differs from its rows.rs; UPDATE=1 writes it again");
    serde_json::from_str(&saved).unwrap()
}

/// Returns the verdict that these devices are given keys.
pub fn keys_for(devices: impl IntoIterator<Item = [u8; 16]>) -> String {
    let mut ids: Vec<_> = devices.into_iter().map(|id| hex::encode(&id[..4])).collect();
    ids.sort();
    format!("keys for [{}]", ids.join(" "))
}
