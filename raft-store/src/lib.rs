//! Storage and consensus for a node. This is the only crate that imports openraft.
//!
//! A node opens one [`Store`], which runs all of the node's Raft groups over one write-ahead log. Higher layers use a
//! [`Group`] handle to propose commands, wait for a read barrier, read local state and messages, and receive events.
//!
//! - [`env`](mod@env): the node's access to the outside world; [`identity`]: the owner of a directory;
//! - [`wal`]: the log of all groups; [`log`]: openraft's view of it;
//! - [`tree`]: an ordered map on disk; [`checkpoint`]: keeps it consistent; [`tables`]: the rows over it;
//! - [`segment`]: message bodies; [`snapshot`]: rows and bodies at an index; [`file_hash`]: hashes of files;
//! - [`replica`]: the applied state of a group; [`state`]: openraft's view of it;
//! - [`export`]: snapshots for a backup;
//! - [`repair`]: fetches what is damaged on the disk from the other nodes;
//! - [`stream`]: the opening of streams between nodes; `obstacle`: why it fails; `network`: openraft's messages;
//! - [`distance`]: timeouts and pipeline depths that follow the round trip; [`meter`]: recent bytes;
//! - [`durations`]: histograms of how long commits and writes take;
//! - [`space`]: the free space of the disk, and the limits that follow from it;
//! - [`group`], [`membership`], `leadership`, [`store`]: the interface for the rest of the node.

pub mod checkpoint;
pub mod codec;
pub mod distance;
pub mod durations;
pub mod env;
pub mod error;
pub mod export;
pub mod faults;
pub mod file_hash;
mod followers;
pub mod group;
pub mod identity;
mod inspect;
mod leadership;
pub mod log;
pub mod membership;
pub mod meter;
pub mod mutants;
mod network;
#[doc(hidden)]
pub mod obstacle;
mod os;
mod pace;
pub mod repair;
pub mod replica;
pub mod rounds;
mod run_trees;
pub mod segment;
pub mod snapshot;
pub mod space;
pub mod state;
pub mod store;
pub mod stream;
pub mod tables;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod timeline;
pub mod tree;
pub mod types;
pub mod waits;
pub mod wal;
mod watched;

pub use group::{Committed, Group, GroupStatus, NotApplied, ProposeError, Role};
pub use identity::Identity;
pub use replica::AppliedEntry;
pub use segment::TimelineError;
pub use store::{RaftTiming, Store, StoreConfig};
pub use timeline::Runs;
