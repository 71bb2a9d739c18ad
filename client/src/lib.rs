//! The Rust SDK of unibus.
//!
//! [`Unibus`] is the way in: it has rooms and members, publishing, subscriptions, requests, services, files and
//! [state], and it encrypts and decrypts wherever a room needs that.
//!
//! ```no_run
//! # async fn tour() -> Result<(), unibus_client::Error> {
//! use unibus_client::Unibus;
//!
//! let bus = Unibus::connect("dev").await?;              // a profile; or Unibus::from_identity
//! bus.create_room("team.secrets").await?;               // encrypted, and stored
//! let ack = bus.publisher("team.secrets").await?.send("hello").await?;
//! println!("stored at sequence {}, fsynced on a majority of {}", ack.sequence, ack.voters);
//!
//! let mut messages = bus.subscribe("team.>").from_earliest().until_end().await?;
//! while let Some(message) = messages.next().await {
//!     let message = message?;
//!     println!("{} {}: {:?}", message.subject, message.sequence, message.body);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! The [`Client`] underneath talks to whichever node works. Every call is safe to repeat, so the SDK repeats it elsewhere
//! when a node dies, and asks [`ErrorCode`] whether that helps. It has users, grants, consumers and the cluster's
//! administration.
//!
//! See also [`Publisher`] for many messages at a time, [`Subscription`], and [`ClientEvent`] for what happens
//! behind the calls. Everything is generic over a [`Platform`], so that the simulator drives this very code with its
//! own time, randomness and connections; programs use [`TokioPlatform`].

mod admin;
mod bus;
mod close;
mod compat;
mod credentials;
pub mod e2e;
mod error;
mod files;
#[doc(hidden)]
pub mod internal;
mod message;
mod publish;
mod read;
mod request;
mod rooms;
mod rpc;
pub mod state;
pub mod testing;
mod transport;
mod work;

pub use admin::backup::Backup;
pub use bus::Unibus;
pub use bus::health::Stats;
pub use compat::requester::{Asked, Replier, Requester};
pub use credentials::keeper::{EndedDevices, Keeper, is_keeper, keeper_identity};
pub use credentials::profile_nodes::{ProfileNodes, learnt_path};
pub use credentials::{Credentials, CredentialsError, Environment, ProfileChoice, Profiles};
pub use error::reason::Reason;
pub use error::{Error, ErrorCode, Situation};
pub use files::blob::{BlobReader, BlobWriter};
pub use files::{FileReader, FileWriter, StoredFile};
pub use message::ack::{Ack, Receipt};
pub use message::id::{Comparison, MessageId};
pub use message::position::{MessageRef, Position};
pub use message::received::{Item, Received, RosterChange};
pub use message::{Message, headers};
pub use publish::import::Importer;
pub use publish::publisher::{Publisher, PublisherBuilder};
pub use publish::resume::ResumePoint;
pub use publish::room_publisher::RoomPublisher;
pub use read::look_back::Seen;
pub use read::page::PageStart;
pub use read::reader::{Entry, Page, Reader};
pub use read::subscribe::{Messages, Subscribe};
pub use read::subscription::{Start, SubscribeOptions, Subscription};
pub use request::protocol::{Reply, ServiceError};
pub use request::serve::{Request, Service};
pub use rooms::AddedMember;
pub use rpc::certificates::RoomCreation;
pub use rpc::client::Client;
pub use rpc::restore::HistoryCut;
pub use rpc::rooms::{CreatedRoom, PurgeBefore, RoomKey, RoomSettings};
pub use rpc::succession::Handover;
pub use transport::addresses::ADDRESS_REFRESH_INTERVAL;
pub use transport::config::ClientConfig;
pub use transport::event::ClientEvent;
pub use transport::platform::{BoxError, Platform, TokioPlatform};
pub use transport::trace::{in_same_trace, in_trace};
pub use transport::vitals::{ConnectionChange, ConnectionEvent, ConnectionState};
pub use unibus_machine::Certified;
pub use unibus_proto as proto;
pub use work::consumer::{Consumer, ConsumerUpdate, Fetched};
pub use work::rooms_consumer::RoomsConsumer;
pub use work::{
    Backlog, ConsumerSetup, DeadLetter, DeadLetters, FailedJob, Job, JobError, JobOutcome, Jobs, LeasedJob, Notice,
    Worker, WorkerEnd, WorkerEvent,
};
