//! Keeps this device reachable for the keys of others, and recovers when its own keys were set back: a machine
//! restored from a copy, a lost file, or the same identity in use at two places.

use std::time::Duration;

use unibus_proto::id::RoomId;
use unibus_proto::v1::{PublishKeysRequest, PublishKeysResponse};

use super::olm::{Olm, Stock};
use super::sessions;
use crate::e2e::messages::inbound::InboundSession;
use crate::e2e::messages::outbound::OutboundSession;
use crate::e2e::sealer::{Sealer, State};
use crate::e2e::store::Records;
use crate::transport::platform::Platform;
use crate::{ClientEvent, Error, ErrorCode};

/// A publisher looks this often for letters that ask it for keys.
const ATTEND_EVERY: Duration = Duration::from_secs(10);
/// Attempts to publish one-time keys. Two machines with one identity that begin at the same time take turns; more
/// attempts than these mean that both go on.
const TRIES_MAX: u32 = 8;

/// A reason to distrust the store, beyond what the pool of one-time keys shows.
#[derive(PartialEq, Eq)]
enum Doubt {
    None,
    /// Nodes have a later message of this device than the store knows of.
    SetBack,
    /// Nodes have other keys under the ids of this stock.
    Refused(Stock),
}

/// The result of an attempt to make one-time keys.
enum Made {
    /// Keys to publish, and the account's stock with them.
    Keys(PublishKeysRequest, Stock),
    /// Nodes have enough keys.
    Nothing,
    /// Another program has made or published keys meanwhile, so the pool must be read again.
    ByAnother,
}

/// The request that publishes no keys, and so only asks for the pool.
fn question() -> PublishKeysRequest {
    PublishKeysRequest { reads_keyrings: true, ..PublishKeysRequest::default() }
}

impl<P: Platform> Sealer<P> {
    /// Makes this device able to receive keys in letters, also while it is away. Does nothing without a
    /// [lasting](Self::is_lasting) store.
    #[doc(hidden)]
    pub async fn be_ready(&self) -> Result<(), Error> {
        if !self.is_lasting().await? {
            return Ok(());
        }
        self.get_ready(&mut *self.state.lock().await).await
    }

    /// Lets older clients send letters to this device in rooms with keyrings, unless another store of the device has
    /// published one-time keys. Replicas of one identity read such rooms without letters, and must not fight over them.
    pub(in crate::e2e) async fn offer_gently(&self, state: &mut State) -> Result<(), Error> {
        if state.is_ready || std::mem::replace(&mut state.has_offered, true) {
            return Ok(());
        }
        if !self.is_lasting().await? {
            // If the device ran an older client before, its time of letters ends only after this call.
            let client = self.client.clone();
            self.client.core.platform.spawn(Box::pin(async move { drop(client.publish_keys(question()).await) }));
            return Ok(());
        }

        let offer = async {
            let before = self.read(|records| Olm::load(records, self.client.identity())).await?;
            let pool = self.pool(&before).await?;
            if before.is_settled(&pool) || before.is_behind(&pool) {
                state.is_ready = before.is_settled(&pool);
                return Ok(());
            }
            let made = self.change(|records| self.make_keys(records, &before.stock(), &pool, &Doubt::None)).await?;
            if let Made::Keys(request, stock) = made {
                self.client.publish_keys(request).await?;
                self.note_published(&stock).await?;
            }
            state.is_ready = true;
            Ok(())
        };
        if let Err(error) = self.briefly(offer).await {
            tracing::debug!(code = %error.code, "one-time keys are published later");
        }
        Ok(())
    }

    pub(in crate::e2e) async fn get_ready(&self, state: &mut State) -> Result<(), Error> {
        if !state.is_ready {
            self.offer_keys(false).await?;
            state.is_ready = true;
        }
        Ok(())
    }

    /// Publishes one-time keys to replace those that others have taken. `set_back`: this device is known to have lost
    /// state and must begin anew.
    pub(in crate::e2e) async fn offer_keys(&self, set_back: bool) -> Result<(), Error> {
        self.store().await?.check_lasting()?;
        let mut doubt = if set_back { Doubt::SetBack } else { Doubt::None };
        let mut tries = 1;
        while let Some((request, stock)) = self.keys_to_offer(&doubt).await? {
            match self.client.publish_keys(request).await {
                Ok(_) => return self.note_published(&stock).await,
                // Another machine uses this identity, and published keys with these ids first.
                Err(error) if error.code == ErrorCode::IdReused && tries < TRIES_MAX => doubt = Doubt::Refused(stock),
                Err(error) if error.code == ErrorCode::IdReused => return Err(self.used_twice(&error)),
                Err(error) => return Err(error),
            }
            tries += 1;
        }
        Ok(())
    }

    /// The saved keys that nodes lack, if any, and the account's stock with them.
    async fn keys_to_offer(&self, doubt: &Doubt) -> Result<Option<(PublishKeysRequest, Stock)>, Error> {
        loop {
            let before = self.read(|records| Olm::load(records, self.client.identity())).await?;
            let pool = self.pool(&before).await?;
            if *doubt == Doubt::None && before.is_settled(&pool) {
                return Ok(None);
            }
            match self.change(|records| self.make_keys(records, &before.stock(), &pool, doubt)).await? {
                Made::Keys(request, stock) => return Ok(Some((request, stock))),
                Made::Nothing => return Ok(None),
                Made::ByAnother => {}
            }
        }
    }

    /// Asks for the device's pool of keys. Its fallback key is replaced only once the waiting letters are read: the
    /// account keeps one earlier fallback key, and after a restore of the cluster the letters may need that one.
    async fn pool(&self, account: &Olm) -> Result<PublishKeysResponse, Error> {
        let pool = self.client.publish_keys(question()).await?;
        let fallback_used = pool.fallback_used && self.client.read_mailbox(account.read, 0).await?.mail.is_empty();
        Ok(PublishKeysResponse { fallback_used, ..pool })
    }

    async fn note_published(&self, stock: &Stock) -> Result<(), Error> {
        self.change(|records| {
            let mut olm = Olm::load(records, self.client.identity())?;
            // Otherwise another program has published the same keys, or has made more and will publish all.
            if olm.stock() == *stock {
                olm.published();
                olm.save(records);
            }
            Ok(())
        })
        .await
    }

    /// Makes the keys that `pool` lacks, and saves them first: a published key whose secret half is lost would open
    /// nothing. `before` is the account's stock before the pool was read.
    fn make_keys(
        &self,
        records: &mut Records<'_, P>,
        before: &Stock,
        pool: &PublishKeysResponse,
        doubt: &Doubt,
    ) -> Result<Made, Error> {
        let identity = self.client.identity();
        let mut olm = Olm::load(records, identity)?;
        if olm.stock() != *before {
            return Ok(Made::ByAnother);
        }

        let is_spoilt = olm.is_behind(pool) || matches!(doubt, Doubt::Refused(stock) if stock == before);
        if is_spoilt || *doubt == Doubt::SetBack {
            self.retire_ratchets(records)?;
            // If another program has just made a new account, a second one would reuse the ids of its keys.
            if is_spoilt || !olm.is_replacing() {
                olm = olm.anew(identity, pool);
            }
        }

        let Some(request) = olm.unpublished(identity, self.client.cluster_id(), pool) else { return Ok(Made::Nothing) };
        olm.save(records);
        Ok(Made::Keys(request, olm.stock()))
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

    /// Stops sending with every ratchet that may have advanced elsewhere: with an old one, two messages would be sealed
    /// alike. All that decrypts stays.
    fn retire_ratchets(&self, records: &mut Records<'_, P>) -> Result<(), Error> {
        sessions::retire_all(records)?;
        for place in records.names(OutboundSession::PLACES)? {
            records.remove(&place);
        }
        self.client.core.events.emit(ClientEvent::KeysSetBack);
        Ok(())
    }

    /// Compares the outbound session of a room with the state of the nodes, once, before it is used.
    pub(in crate::e2e) async fn compare(&self, state: &mut State, room: RoomId) -> Result<(), Error> {
        if !state.compared.contains(&room) {
            // A room without a session gets a new one, which needs no check.
            let has_session = self.read(|records| OutboundSession::load(records, room)).await?.is_some();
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
        self.read(|records| {
            let Some(sealing) = OutboundSession::load(records, room)? else { return Ok(false) };
            Ok(match &last.session_id[..] {
                [] => false,
                same if same == sealing.id() => last.index >= sealing.next_index(),
                other => records.get::<InboundSession>(&InboundSession::place(other))?.is_none(),
            })
        })
        .await
    }

    /// Looks for requests for keys every few seconds and answers them. A failure does not keep this device from
    /// publishing.
    pub(in crate::e2e) async fn attend(&self, state: &mut State) {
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
