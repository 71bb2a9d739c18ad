//! The protobuf messages and file formats of unibus, and the validated types of their fields.
//!
//! - [`v1`] is the client API, and the hidden modules `peer`, `log` and `row` have the messages between nodes, the content
//!   of the Raft logs and the stored rows;
//! - [`id`], [`principal`], [`subject`], [`position`]: domain types that cannot hold an invalid value;
//! - [`audit`]: the chain of the audit log;
//! - `stored`: the layouts of the files of a snapshot; `file_hash`: the hashes of those files;
//! - [`limits`]: the limits of the system; [`feature`]: the feature levels;
//! - [`code`]: the [`ErrorCode`](code::ErrorCode) with its gRPC status, retry rule and outcome; [`reason`]: the causes
//!   of errors;
//! - [`delivery`]: batches of entries that stay encoded on their way to the subscribers;
//! - [`run`]: the hash tree and the record of a run; [`envelope`]: what nodes see of an encrypted message;
//! - [`request`]: the headers of requests and replies, and which subscribers receive each message;
//! - `restore`: the signed notice of a restore;
//! - [`segment_id`]: the ids of message files;
//! - [`signed`]: signed documents;
//! - [`message_signature`]: the signatures of messages in signed rooms;
//! - [`state`]: the signatures of keys, locks and schedules; [`timetable`]: the times at which schedules fire;
//! - [`version`]: the version of this build.

mod access;
pub mod audit;
pub mod code;
pub mod delivery;
#[doc(hidden)]
pub mod ended;
pub mod envelope;
pub mod feature;
#[doc(hidden)]
pub mod fields;
#[cfg(feature = "hash")]
pub mod file_hash;
pub mod id;
pub mod limits;
pub mod message_signature;
mod policy;
pub mod position;
pub mod principal;
pub mod progress;
mod quota;
mod rate;
pub mod reason;
pub mod request;
#[cfg(feature = "restore")]
pub mod restore;
pub mod run;
pub mod segment_id;
pub mod signed;
pub mod state;
#[cfg(feature = "hash")]
pub mod stored;
pub mod subject;
pub mod timetable;
#[doc(hidden)]
pub mod validate;
pub mod version;
mod wire;

#[doc(hidden)]
pub use wire::log::v1 as log;
#[doc(hidden)]
pub use wire::peer::v1 as peer;
#[doc(hidden)]
pub use wire::row::v1 as row;
pub use wire::{API_DESCRIPTORS, DESCRIPTORS, v1};
