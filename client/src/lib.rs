//! The Rust SDK of unibus.
//!
//! Start with [`Unibus`]: a signed-in device that encrypts and decrypts wherever a room needs that, and that moves to
//! another node when one fails. Clones share their connections.
//!
//! ```no_run
//! # async fn tour() -> Result<(), unibus_client::Error> {
//! let bus = unibus_client::Unibus::connect("dev").await?; // a profile; services use `Unibus::from_env`
//! bus.create_room("team.chat").await?;
//! bus.publisher("team.chat").await?.send("hello").await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Rooms and members
//!
//! A room is encrypted and stores its messages, unless its policy says otherwise. Only its members can read it.
//!
//! ```no_run
#![doc = include_str!("../tour/rooms.rs")]
//! ```
//!
//! # Publishing
//!
//! A room's [`Outbox`] keeps the order of its messages, and goes on after errors. A [`RoomPublisher`] stops at its first
//! error. A message with a [`MessageId`] is stored only once.
//!
//! ```no_run
#![doc = include_str!("../tour/publish.rs")]
//! ```
//!
//! # Subscribing
//!
//! [`Subscribe`] chooses where to start. Without `until_end`, the subscription goes on with new messages.
//!
//! ```no_run
#![doc = include_str!("../tour/subscribe.rs")]
//! ```
//!
//! # Workers
//!
//! A consumer gives each message as a [`Job`] to one [`Worker`], and repeats it until a handler succeeds.
//!
//! ```no_run
#![doc = include_str!("../tour/work.rs")]
//! ```
//!
//! # Requests
//!
//! One of the [`Service`]s in a room answers each request.
//!
//! ```no_run
#![doc = include_str!("../tour/request.rs")]
//! ```
//!
//! # Files
//!
//! A file of any size is stored in encrypted parts, and read in pieces through a [`FileReader`].
//!
//! ```no_run
#![doc = include_str!("../tour/files.rs")]
//! ```
//!
//! # Keys, locks and schedules
//!
//! Each stored room also has a [state], which is encrypted like its messages.
//!
//! ```no_run
#![doc = include_str!("../tour/state.rs")]
//! ```
//!
//! # Administration
//!
//! [`Unibus::client`] returns the [`Client`], which manages users, grants, quotas and nodes. [`Unibus::keys`] manages this
//! device's key backup and the user keys that it trusts.
//!
//! ```no_run
#![doc = include_str!("../tour/admin.rs")]
//! ```
//!
//! # Errors and tests
//!
//! An [`Error`] says whether its call may have taken effect, whether to repeat it, and what a person can do about it.
//! The module [`testing`] starts a real cluster for the tests of an application.

mod admin;
mod bus;
mod close;
mod credentials;
pub mod e2e;
mod error;
mod files;
#[doc(hidden)]
pub mod internal;
mod journal;
mod key_store;
mod message;
#[doc(hidden)]
pub mod opening;
mod publish;
mod read;
mod request;
mod rooms;
mod rpc;
pub mod state;
pub mod testing;
mod transport;
mod trust;
mod work;

pub use admin::backup::Backup;
pub use admin::unsigned::UnsignedUser;
pub use admin::users::Rekeyed;
pub use bus::Unibus;
pub use bus::health::Stats;
pub use credentials::keeper::{EndedDevices, Keeper, is_keeper, keeper_identity};
pub use credentials::profile_nodes::{ProfileNodes, learnt_path};
pub use credentials::{Credentials, CredentialsError, Environment, ProfileChoice, Profiles};
pub use error::reason::Reason;
pub use error::{Error, ErrorCode, Situation};
pub use files::blob::{BlobReader, BlobWriter};
pub use files::{FileReader, FileWriter, StoredFile};
pub use message::ack::{Ack, Delayed, Receipt};
pub use message::id::{Comparison, MessageId};
pub use message::position::{MessageRef, Position};
pub use message::publication::Publication;
pub use message::received::{Item, Received, RosterChange};
pub use message::{Message, headers};
pub use publish::import::{ImportedEntry, Importer};
pub use publish::outbox::Outbox;
pub use publish::publisher::{Publisher, PublisherBuilder};
pub use publish::repeat::EarlierMessages;
pub use publish::resume::ResumePoint;
pub use publish::room_publisher::RoomPublisher;
pub use read::look_back::Seen;
pub use read::page::PageStart;
pub use read::reader::{Entry, Page, Reader};
pub use read::subscribe::{Messages, Subscribe};
pub use read::subscription::{Start, SubscribeOptions, Subscription};
pub use request::protocol::{Reply, RequestOptions, ServiceError};
pub use request::serve::{Request, Service};
pub use rooms::AddedMember;
pub use rooms::aftermath::EndReport;
pub use rooms::key_uses::{KeyUse, KeyUses, Use};
pub use rpc::client::Client;
pub use rpc::creation::RoomCreation;
pub use rpc::devices::Ending;
pub use rpc::rooms::{CreatedRoom, PurgeBefore, RoomKey, RoomSettings};
pub use rpc::succession::Handover;
pub use rpc::verdict::CheckedAcks;
pub use transport::addresses::ADDRESS_REFRESH_INTERVAL;
pub use transport::config::ClientConfig;
pub use transport::event::ClientEvent;
use transport::platform::SharedPlatform;
pub use transport::platform::{BoxError, Connection, Platform, TokioPlatform};
pub use transport::trace::{in_same_trace, in_trace};
pub use transport::vitals::{ConnectionChange, ConnectionEvent, ConnectionState};
#[doc(hidden)]
pub use unibus_trust::Certified;
pub use work::consumer::{Consumer, ConsumerUpdate, Fetched};
pub use work::rooms_consumer::RoomsConsumer;
pub use work::{
    Backlog, ConsumerSetup, DeadLetter, DeadLetters, FailedJob, Job, JobError, JobOutcome, Jobs, LeasedJob, Notice,
    Worker, WorkerEnd, WorkerEvent,
};

/// The types that the SDK shares with nodes and with `unibusctl`: messages, ids, limits, identity files and warnings.
pub mod proto {
    pub use unibus_host::{files, input, warning};
    pub use unibus_proto::*;
}
