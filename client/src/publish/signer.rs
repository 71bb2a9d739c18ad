//! Signs the messages of one publisher in a signed room.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use ed25519_dalek::SigningKey;
use unibus_proto::id::{ClusterId, RoomId};
use unibus_proto::message_signature::{Content, HEADER};
use unibus_proto::v1::{ActorProof, MessageSignature};

use crate::Client;
use crate::message::Message;
use crate::transport::platform::random;

pub(super) struct Signer {
    cluster: ClusterId,
    room: RoomId,
    key: SigningKey,
    /// The fields that are the same in all signatures of this publisher.
    common_fields: MessageSignature,
    signed_count: AtomicU64,
    wall_ms: Box<dyn Fn() -> u64 + Send + Sync>,
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signer").field("room", &self.room).finish_non_exhaustive()
    }
}

impl Signer {
    /// Creates a signer with a new random id (the run id), which all its signatures carry. The client must have signed
    /// in.
    pub fn new(client: &Client, room: RoomId) -> Self {
        let cluster = client.cluster_id();
        let platform = client.core.platform.clone();
        let ActorProof { user_key, bundle } = client.identity().actor_proof(cluster);
        let run = u64::from_le_bytes(random(&platform));
        Self {
            cluster,
            room,
            key: client.identity().device_key.clone(),
            common_fields: MessageSignature { run, user_key, bundle, ..MessageSignature::default() },
            signed_count: AtomicU64::new(0),
            wall_ms: Box::new(move || platform.wall_ms()),
        }
    }

    /// Adds the signature as the last header. It replaces any signature that a forwarded message already has.
    pub fn sign(&self, message: &mut Message) {
        message.headers.retain(|header| header.name != HEADER);
        let counter = self.signed_count.fetch_add(1, Ordering::Relaxed) + 1;
        let mut signature = MessageSignature { counter, signed_ms: (self.wall_ms)(), ..self.common_fields.clone() };
        let content =
            Content { cluster: self.cluster, room: self.room, headers: &message.headers, body: &message.body };
        signature.sign(content, &self.key);
        message.headers.push(signature.to_header());
    }
}
