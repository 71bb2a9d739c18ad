//! The replicated state machine of unibus, with the rules for users, rooms, devices, timelines and producers.
//!
//! The machine is pure: it uses no I/O, clock, randomness or threads. Every replica applies the same log and gets the
//! same rows, byte for byte. Time is part of the proposal, and ids are part of the command. A rejection is a reply like
//! any other.
//!
//! ```
//! use unibus_machine::{Entry, Event, Machine, MemoryRows};
//! use unibus_proto::id::{ClusterId, GroupId};
//! use unibus_proto::log::{Proposal, UserAdd, proposal::Command, reply::Reply};
//! use unibus_proto::v1::UserRole;
//!
//! let alice = ed25519_dalek::SigningKey::from_bytes(&[1; 32]);
//!
//! // One machine per Raft group, over any ordered map.
//! let mut meta = Machine::new(GroupId::META, ClusterId([7; 16]), MemoryRows::default());
//!
//! // The store hands it each committed entry, in order.
//! let add = UserAdd {
//!     request_id: vec![1; 16].into(),
//!     handle: "alice".into(),
//!     user_key: alice.verifying_key().to_bytes().to_vec().into(),
//!     role: UserRole::Admin.into(),
//!     actor: "local".into(),
//!     origin: "local socket of n1".into(),
//! };
//! let proposal = Proposal { at_ms: 1_000, command: Some(Command::UserAdd(add)), ..Proposal::default() };
//! let entry = Entry { group: GroupId::META, index: 1, term: 1 };
//! let applied = meta.apply(entry, proposal.clone());
//!
//! // The reply goes to the proposer; the events tell this node what happened.
//! assert!(matches!(&applied.reply.reply, Some(Reply::User(user)) if user.created));
//! assert!(matches!(&applied.events[..], [Event::UserChanged { user }] if user.as_str() == "alice"));
//!
//! // A retry gets the first answer again, and changes nothing.
//! let again = meta.apply(Entry { index: 2, ..entry }, proposal);
//! assert_eq!((again.reply, again.events), (applied.reply, vec![]));
//! assert_eq!(meta.check(), Ok(()));
//! ```
//!
//! [`key`] is the table of all rows, and `apply.rs` says which file handles which command. The rules are grouped by
//! concept:
//!
//! | Folder | Rules |
//! |---|---|
//! | `meta/` | nodes, the access log, users, devices, invitations, grants, restores, the policy, quotas, the room directory and the audit log |
//! | `room/` | a room in its shard: members, access, timeline, retention and removal |
//! | `publish/` | storing messages exactly once |
//! | `consumer/` | work queues |
//! | `deletion/` | erasing messages, and removing deleted bytes from the segments |
//! | `backlog/` | counting the entries that consumers deliver |
//! | `e2e/` | the keys that nodes keep for encrypted rooms |
//! | `state/` | keys, locks and schedules |
//! | `invariants/` | the checks of all rows, for tests and the simulator |
//!
//! The checks of signed documents that devices repeat are in [`unibus_trust`]. A node runs them, [`verify_roster`] and
//! [`verify_device_list`] before it proposes a command. That stage is called *admission*.

mod apply;
mod backlog;
mod batch;
mod consumer;
mod deletion;
mod e2e;
mod event;
mod expiry;
mod invariants;
#[doc(hidden)]
pub mod level;
mod limits;
mod meta;
mod publish;
mod request;
mod room;
mod rows;
mod state;
mod step;
mod views;

pub use apply::Machine;
pub use backlog::is_search;
pub use consumer::KEYS_AHEAD_MAX;
pub use consumer::filter::UserFilter;
pub use consumer::forward::{FORWARD_DEFAULT_START, is_forward};
pub use consumer::in_order::ordering_key_hash;
pub use deletion::rewrite::{FLOORS_MAX, GAPS_MAX, Gaps, Omissions, Rewrite};
pub use e2e::keyring::takes_guests;
pub use event::{Applied, Entry, Event, StoredDelivery};
pub use limits::Limits;
pub use meta::device::{DeviceListChange, verify_device_list};
pub use meta::spare::{healing_obstacle, is_superseded, spare_holder};
pub use meta::user::LOCAL_ACTOR;
pub use publish::ids::RememberedId;
pub use publish::sealed_with;
pub use publish::signature::not_signed;
pub use room::access::{AccessTarget, RoomAccess, Rule, Standing, decide, other_key};
pub use room::action::{Action, Refusal};
pub use room::bar::effective_role;
pub use room::capacity::QueueFill;
pub use room::id_window::id_window_ms;
pub use room::is_ephemeral;
pub use room::roster::verify_roster;
pub use room::roster_index::RosterIndex;
pub use rows::{MemoryRows, Rows, key};
pub use state::StateDeadlines;
