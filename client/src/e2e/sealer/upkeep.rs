//! Keeps this device reachable for the keys of others, and recovers when its own keys were set back: a machine
//! restored from a copy, a lost file, or the same identity in use at two places.

use std::time::Duration;

use unibus_proto::id::RoomId;
use unibus_proto::v1::{PublishKeysRequest, PublishKeysResponse};

use super::{Sealer, State};
use crate::e2e::inbound::InboundSession;
use crate::e2e::olm::Olm;
use crate::e2e::outbound::OutboundSession;
use crate::e2e::store::Records;
use crate::platform::Platform;
use crate::{ClientEvent, Error, ErrorCode};

/// A publisher looks this often for letters that ask it for keys.
const ATTEND_EVERY: Duration = Duration::from_secs(10);
/// Attempts to publish one-time keys. Two machines with one identity that begin at the same time take turns; more
/// attempts than these mean that both go on.
const TRIES_MAX: u32 = 8;

impl<P: Platform> Sealer<P> {
    /// Makes this device able to receive the keys of encrypted rooms, also while it is away.
    pub async fn be_ready(&self) -> Result<(), Error> {
        self.get_ready(&mut *self.state.lock().await).await
    }

    pub(super) async fn get_ready(&self, state: &mut State) -> Result<(), Error> {
        if !state.is_ready {
            self.offer_keys(false).await?;
            state.is_ready = true;
        }
        Ok(())
    }

    /// Publishes one-time keys to replace those that others have taken. `set_back`: this device is known to have lost
    /// state and must begin anew.
    pub(super) async fn offer_keys(&self, mut set_back: bool) -> Result<(), Error> {
        let mut tries = 1;
        loop {
            match self.offer_keys_once(set_back).await {
                // Another machine uses this identity, and published keys with these ids first.
                Err(error) if error.code == ErrorCode::IdReused && tries < TRIES_MAX => set_back = true,
                Err(error) if error.code == ErrorCode::IdReused => return Err(self.used_twice(&error)),
                offered => return offered,
            }
            tries += 1;
        }
    }

    async fn offer_keys_once(&self, set_back: bool) -> Result<(), Error> {
        let mut pool = self.client.publish_keys(PublishKeysRequest::default()).await?;
        let (identity, cluster) = (self.client.identity(), self.client.cluster_id());
        let mut records = self.records().await?;
        if Olm::is_wanting(&pool) {
            // Another program of this device may have published some before it closed the file.
            pool = self.client.publish_keys(PublishKeysRequest::default()).await?;
        }
        let mut olm = Olm::load(&records, identity)?;
        if set_back || olm.is_behind(&pool) {
            olm = self.begin_anew(&mut records, &pool)?;
        }
        let Some(request) = olm.unpublished(identity, cluster, &pool) else { return Ok(()) };
        // Saved first: a published key whose secret half is lost would open nothing.
        olm.save(&mut records);
        records.commit()?;
        self.client.publish_keys(request).await?;
        olm.published();
        olm.save(&mut records);
        records.commit()
    }

    /// The error for two machines that keep publishing one-time keys of the same device.
    fn used_twice(&self, error: &Error) -> Error {
        let identity = self.client.identity();
        let message = format!(
            "cannot upload encryption keys for device {} of user {}: another machine is using the same device (a \
             copy of the same identity file) at the same time. Each machine needs its own identity file. To create \
             one, run `unibusctl device add --out NAME.identity` on the machine that has the original identity file \
             of {}. Move NAME.identity to the other machine, and run `unibusctl profile add NAME --identity \
             NAME.identity --ca client-ca.crt --node HOST:PORT` there. The node's error was: {}",
            identity.device_id(),
            identity.handle,
            identity.handle,
            error.message
        );
        Error::new(ErrorCode::AlreadyExists, message)
    }

    /// Forgets every ratchet that may have advanced elsewhere: with an old one, two messages would be sealed alike.
    /// Inbound sessions stay.
    fn begin_anew(&self, records: &mut Records<'_, P>, pool: &PublishKeysResponse) -> Result<Olm, Error> {
        for place in [records.names(Olm::PLACES)?, records.names(OutboundSession::PLACES)?].concat() {
            records.remove(&place);
        }
        self.client.core.events.emit(ClientEvent::KeysSetBack);
        Ok(Olm::anew(self.client.identity(), pool))
    }

    /// Compares the outbound session of a room with the state of the nodes, once, before it is used.
    pub(super) async fn compare(&self, state: &mut State, room: RoomId) -> Result<(), Error> {
        if !state.compared.contains(&room) {
            // A room without a session gets a new one, which needs no check.
            let has_session = OutboundSession::load(&self.records().await?, room)?.is_some();
            if has_session && self.is_behind(room).await? {
                self.offer_keys(true).await?;
            }
            state.compared.insert(room);
        }
        Ok(())
    }

    async fn is_behind(&self, room: RoomId) -> Result<bool, Error> {
        let last = self.client.last_sealed(room).await?;
        // Read after the request to the node: another program of this device saves its messages before it sends them.
        let records = self.records().await?;
        let Some(sealing) = OutboundSession::load(&records, room)? else { return Ok(false) };
        Ok(match &last.session_id[..] {
            [] => false,
            same if same == sealing.id() => last.index >= sealing.next_index(),
            other => records.get::<InboundSession>(&InboundSession::place(other))?.is_none(),
        })
    }

    /// Looks for requests for keys every few seconds and answers them. A failure does not keep this device from
    /// publishing.
    pub(super) async fn attend(&self, state: &mut State) {
        let now = self.client.core.platform.now();
        if state.attended.is_none_or(|before| now - before >= ATTEND_EVERY) {
            state.attended = Some(now);
            if let Err(error) = self.read_letters(state).await {
                tracing::debug!(code = %error.code, "letters are read later");
            }
        }
        self.answer(state).await;
    }
}
