//! The publishers and subscribers that benchmarks use. Plaintext rooms use the SDK's lowest layer, so that the result
//! measures the nodes. Encrypted rooms use the same API as an application.

use bytes::Bytes;
use futures::FutureExt;
use futures::future::Either;
use unibus_client::e2e::AckFuture;
use unibus_client::{
    Client, Error, ErrorCode, Item, Message, Messages, Publisher, Receipt, RoomPublisher, Start, SubscribeOptions,
    Subscription,
};
use unibus_proto::subject::{Subject, SubjectFilter};

use crate::base::exit::Result;
use crate::session::bus;

/// A future for the acknowledgement of a published message.
pub type PendingAck = Either<Receipt, AckFuture>;

/// A benchmark's publisher, for either a plaintext or an encrypted room.
pub enum Sender {
    Plain(Box<Publisher>),
    Encrypted(Box<RoomPublisher>),
}

impl Sender {
    /// Opens a publisher for a room.
    pub async fn open(client: &Client, room: &Subject, is_encrypted: bool) -> Result<Self> {
        Ok(match is_encrypted {
            false => Self::Plain(Box::new(client.publisher(room).open().await?)),
            true => Self::Encrypted(Box::new(bus(client.clone())?.publisher(room.as_str()).await?)),
        })
    }

    /// Queues one message, and returns the future for its acknowledgement. Waits only while too many messages are in
    /// flight.
    pub async fn enqueue(&self, body: Bytes) -> std::result::Result<PendingAck, Error> {
        Ok(match self {
            Self::Plain(publisher) => Either::Left(publisher.enqueue(body).await?),
            Self::Encrypted(publisher) => {
                Either::Right(publisher.submit(vec![Message::new(body)]).await?.swap_remove(0))
            }
        })
    }
}

/// A benchmark's subscription, to either plaintext or encrypted rooms.
pub enum Receiver {
    Plain(Box<Subscription>),
    Encrypted(Box<Messages>),
}

impl Receiver {
    /// Subscribes to the rooms of a filter.
    pub async fn open(
        client: Client,
        filter: &SubjectFilter,
        start: Start,
        options: SubscribeOptions,
        is_encrypted: bool,
    ) -> Result<Self> {
        Ok(match is_encrypted {
            false => Self::Plain(Box::new(client.subscribe(filter, start, options).await?)),
            true => {
                Self::Encrypted(Box::new(bus(client)?.subscribe(filter.as_str()).start(start).options(options).await?))
            }
        })
    }

    /// The next item. A message that cannot be decrypted is an error.
    pub async fn next(&mut self) -> Option<std::result::Result<Item, Error>> {
        match self {
            Self::Plain(subscription) => subscription.next().await,
            Self::Encrypted(messages) => Some(messages.next_item().await?.and_then(|(item, refusal)| match refusal {
                None => Ok(item),
                Some(refusal) => {
                    Err(Error::new(ErrorCode::Corrupt, format!("a message cannot be decrypted: {refusal}")))
                }
            })),
        }
    }

    /// Returns the next item if it has already arrived, without waiting.
    pub fn try_next(&mut self) -> Option<std::result::Result<Item, Error>> {
        match self {
            Self::Plain(subscription) => subscription.received(),
            Self::Encrypted(_) => self.next().now_or_never()?,
        }
    }
}
