//! The format of `access.json`. Bytes are in hexadecimal.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::file::Facts;

/// The rows, and the facts that they share.
#[derive(Default, Serialize, Deserialize)]
pub struct Vectors {
    /// The id of the cluster.
    pub cluster: String,
    /// The fingerprint of each user's and invitation's key, and the key id of each device, by the name that rows use.
    pub keys: BTreeMap<String, String>,
    pub rows: Vec<Row>,
    pub facts: Facts,
}

/// One log as the nodes show it to a device.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Row {
    pub name: String,
    /// The name of the key that the device trusts as its root.
    pub anchor: String,
    /// The fact with the `AccessHead` that the device remembers.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub head: String,
    /// The ends that it remembers, by the key's name: the number of a `KeyEndExtent`, and the time.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ended: BTreeMap<String, (i32, u64)>,
    /// The height at which it has left a branch of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub departure: Option<u64>,
    /// The names of the keys that this branch had ended or demoted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub doubted: Vec<String>,
    /// Whether it accepts brief pages.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_brief: bool,
    /// The pages. Each lists the facts with its `AccessRecord`s, separated by spaces.
    pub pages: Vec<String>,
    /// `invalid` or `contradicts` if the last page is refused. Otherwise `ready`, `not ready` or `taken over`.
    pub verdict: String,
    /// Words of Rust's refusal, which show that the intended check has refused.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The height of the device's log afterwards.
    pub height: u64,
    /// Questions to that log, and their answers. The answer is `no` if there is none.
    ///
    /// | Question | Answer |
    /// |---|---|
    /// | `root`, `spare` | The handle of the root, or of the spare admin |
    /// | `former KEY` | `yes` if the key is a former root |
    /// | `certified KEY` | The handle, then `admin` for an admin, then the filters of `create` in ascending order |
    /// | `ended KEY` | `yes` if the log shows the key or device as ended or revoked |
    /// | `remembered KEY` | The same by the remembered ends, after the log has updated them |
    /// | `invited HANDLE KEY` | `yes` if that invitation is open and honoured |
    /// | `spent KEY KEY` | `yes` if the invitation was closed, or accepted by another than the second key |
    /// | `replaced HANDLE` | The handle of the admin who last replaced the user's key |
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub answers: BTreeMap<String, String>,
}
