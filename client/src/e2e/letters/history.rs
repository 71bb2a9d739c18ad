//! Shares a room's history with new members, if the room's policy allows it. An existing member passes on the session
//! keys that they have, each with the certificate of the session's owner. The keys are stored as a blob in the room, so
//! that one letter can refer to any number of them.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::v1::device_letter::Content;
use unibus_proto::v1::{DeviceLetter, Room, RoomHistory, SessionKey, SharedKey, SharedKeys};
use unibus_trust::Roster;

use super::{Letters, sessions};
use crate::e2e::backup::room_keys;
use crate::e2e::messages::inbound::{Hex, InboundSession};
use crate::e2e::messages::inbound_sessions::save_inbound_session;
use crate::key_store::Records;
use crate::trust::rooms::VerifiedRooms;
use crate::{Error, ErrorCode};

/// The name prefix of the key store's records for pending downloads. Each record points to the keys of a room's earlier
/// messages that another member has shared with this device.
const RECORD_PREFIX: &str = "history/";
/// The maximum size in bytes of the keys that another member shares for a room's earlier messages. It fits more than a
/// million session keys. A larger download is treated as an attempt to exhaust memory.
const SHARED_KEYS_BYTES_MAX: u64 = 1 << 30;

/// The result of sharing a room's history with a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GivenHistory {
    /// The number of keys that were shared. Each decrypts the messages that one device published in one session, or
    /// under one keyring.
    pub keys: usize,
    /// The number of the member's devices that were given the keys.
    pub devices: usize,
    /// The number of the member's devices that cannot be sent keys yet, because they have never been used with an
    /// encrypted room.
    pub missed: usize,
}

fn proof_record_name(session_id: &[u8]) -> String {
    format!("proof/{}", Hex(session_id))
}

/// Saves the proof of which device owns a session: the session's certificate and the sender's signed public keys. The
/// proof is passed on with the session key when the room's history is later shared with a new member.
pub(crate) fn save_ownership_proof(
    records: &mut Records<'_>,
    session_id: &[u8],
    letter: &DeviceLetter,
    key: &SessionKey,
) {
    let session = Some(SessionKey { cert: key.cert.clone(), ..SessionKey::default() });
    let proof = SharedKey { session, user_key: letter.user_key.clone(), bundle: letter.bundle.clone() };
    records.put(&proof_record_name(session_id), &to_base64(&proof));
}

/// Records that another member has offered this device the keys of a room's earlier messages. The keys are downloaded
/// after the device's mailbox has been read.
pub(crate) fn save_history_announcement(records: &mut Records<'_>, history: &RoomHistory) {
    let hash = history.keys.as_ref().map(|blob| blob.hash.clone()).unwrap_or_default();
    records.put(&format!("{RECORD_PREFIX}{}", Hex(&hash)), &to_base64(history));
}

/// Encodes a protobuf message as base64, because the key store's records are JSON, which has no type for bytes.
fn to_base64(message: &impl prost::Message) -> String {
    vodozemac::base64_encode(message.encode_to_vec())
}

fn from_base64<M: prost::Message + Default>(text: &str) -> M {
    let bytes = vodozemac::base64_decode(text).ok();
    bytes.and_then(|bytes| M::decode(&*bytes).ok()).unwrap_or_default()
}

impl Letters {
    /// Returns whether this device has a lasting key store with any session of `room`.
    pub(crate) async fn keeps_sessions_of(&self, room: RoomId) -> Result<bool, Error> {
        Ok(self.verifier.is_lasting().await? && self.verifier.read(|records| has_sessions(records, room)).await?)
    }

    /// Sends a member's devices the room's session keys that this device has received directly from other devices.
    pub(crate) async fn share_sessions(
        &mut self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
        found: &Room,
        user: &Handle,
    ) -> Result<GivenHistory, Error> {
        self.collect().await?;
        let own = self.client.identity().device_id();
        let mut devices = self.verifier.fetch_member_devices(rooms, room, user.as_str()).await?;
        devices.retain(|to| to.device != own);
        let keys = self.verifier.read(|records| collect_shareable_keys(records, room, &rooms[room])).await?;
        let mut given = GivenHistory { keys: keys.keys.len(), devices: 0, missed: 0 };
        if keys.keys.is_empty() || devices.is_empty() {
            return Ok(given);
        }
        if found.until_acked {
            let subject = &found.subject;
            let message = format!(
                "{user} cannot be given the keys of earlier forward-secret messages: they travel as a file, but room \
                 {subject} is a work queue and would delete it; run `unibusctl room update {subject} --retain \
                 all`, and then `unibusctl room member share {subject} {user}`"
            );
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        let mut blob = self.client.write_blob(room, "history").await?;
        blob.write(&keys.encode_to_vec()).await?;
        let history = RoomHistory { room_id: room.to_bytes(), keys: Some(blob.finish().await?) };
        for device in devices {
            let is_stranger = !self.verifier.read(sessions::devices_with_session).await?.contains(&device.device);
            let content = Content::RoomHistory(history.clone());
            match self.send_letter(&device, content, is_stranger).await {
                Ok(true) => given.devices += 1,
                Ok(false) => given.missed += 1,
                // Its one-time key is malformed.
                Err(error) if error.code == ErrorCode::Invalid => given.missed += 1,
                Err(error) => return Err(error),
            }
        }
        Ok(given)
    }

    /// Downloads and saves the keys of earlier messages that other members have offered to this device. After a
    /// transient failure, the download is tried again when the device next reads its mailbox.
    pub(crate) async fn download_announced_histories(&self) -> Result<(), Error> {
        let told = self.verifier.read(|records| records.names(RECORD_PREFIX)).await?;
        for place in told {
            let Some(history) = self.verifier.read(|records| records.get::<String>(&place)).await? else { continue };
            let keys = match self.download_shared_keys(from_base64(&history)).await {
                Ok(keys) => keys,
                Err(error) => {
                    tracing::debug!(code = %error.code, "the history of a room is not there");
                    if error.is_transient() {
                        continue;
                    }
                    SharedKeys::default()
                }
            };
            self.verifier
                .change(|records| {
                    keys.keys.iter().try_for_each(|key| self.save_shared_key(records, key))?;
                    records.remove(&place);
                    Ok(())
                })
                .await?;
        }
        Ok(())
    }

    async fn download_shared_keys(&self, history: RoomHistory) -> Result<SharedKeys, Error> {
        let invalid = |error: String| Error::new(ErrorCode::Invalid, error);
        let room = RoomId::from_bytes(&history.room_id).map_err(|error| invalid(error.to_string()))?;
        let blob = history.keys.filter(|blob| blob.size <= SHARED_KEYS_BYTES_MAX);
        let mut parts = self.client.read_blob(room, blob.ok_or_else(|| invalid("too large".into()))?)?;
        let mut keys = BytesMut::new();
        while let Some(part) = parts.next().await? {
            keys.extend_from_slice(&part);
        }
        SharedKeys::decode(keys.freeze()).map_err(|error| invalid(error.to_string()))
    }

    /// Saves a key from a shared history if its owner's device has certified it. The certificate is saved too, so that
    /// the key can be shared again.
    fn save_shared_key(&self, records: &mut Records<'_>, key: &SharedKey) -> Result<(), Error> {
        let Some((id, opening)) = InboundSession::from_shared_key(key, self.client.cluster_id()) else { return Ok(()) };
        if save_inbound_session(records, &id, opening)? {
            room_keys::queue_for_backup(records, &InboundSession::record_name(&id))?;
            records.put(&proof_record_name(&id), &to_base64(&attach_exported_key(key.clone(), Bytes::new())));
        }
        Ok(())
    }
}

/// Returns the keys of a room's sessions that may be shared as history, each with the proof of its owner.
fn collect_shareable_keys(records: &Records<'_>, room: RoomId, roster: &Roster) -> Result<SharedKeys, Error> {
    let mut keys = SharedKeys::default();
    for place in records.names(InboundSession::RECORD_PREFIX)? {
        let opening = records.get::<InboundSession>(&place)?;
        let Some(opening) = opening.filter(|opening| opening.is_of(room) && opening.may_be_shared_as_history(roster))
        else {
            continue;
        };
        let proof: Option<String> = records.get(&proof_record_name(&InboundSession::session_id_of_record(&place)))?;
        keys.keys.extend(proof.map(|proof| attach_exported_key(from_base64(&proof), opening.export_key_bytes())));
    }
    Ok(keys)
}

/// Returns whether the key store has any inbound session of `room`.
fn has_sessions(records: &Records<'_>, room: RoomId) -> Result<bool, Error> {
    for place in records.names(InboundSession::RECORD_PREFIX)? {
        if records.get::<InboundSession>(&place)?.is_some_and(|opening| opening.is_of(room)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn attach_exported_key(mut proof: SharedKey, exported: Bytes) -> SharedKey {
    if let Some(session) = &mut proof.session {
        session.exported = exported;
    }
    proof
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::e2e::Refusal;
    use crate::e2e::tests::{CLUSTER, Scene, identity};

    /// Alice's session, as another member passes it on.
    fn pass_on(scene: &Scene, exported: Bytes) -> SharedKey {
        let (proof, cert) = (scene.alice().actor_proof(CLUSTER), scene.sealing.key().cert);
        let session = Some(SessionKey { cert, exported, ..SessionKey::default() });
        SharedKey { session, user_key: proof.user_key, bundle: proof.bundle }
    }

    #[test]
    fn p7_a_key_that_is_passed_on_stays_its_owners() {
        let mut scene = Scene::new();
        let message = scene.say("one", 5);
        let passed_on = pass_on(&scene, scene.opening.export_key_bytes());
        let bobs = identity("bob").actor_proof(CLUSTER);
        let as_bobs = SharedKey { user_key: bobs.user_key, bundle: bobs.bundle, ..passed_on.clone() };
        assert!(InboundSession::from_shared_key(&as_bobs, CLUSTER).is_none());
        let another = pass_on(&scene, Scene::new().opening.export_key_bytes());
        assert!(InboundSession::from_shared_key(&another, CLUSTER).is_none(), "alice did not certify it");
        scene.opening = InboundSession::from_shared_key(&passed_on, CLUSTER).expect("hers").1;
        assert_eq!(scene.read(&message), Ok(Bytes::from_static(b"one")));
    }

    #[test]
    fn p7_a_key_that_was_altered_on_the_way_gives_way_to_its_owners() {
        let mut scene = Scene::new();
        let (first, second) = (scene.say("one", 5), scene.say("two", 6));
        let mut altered = scene.opening.export_key_bytes().to_vec();
        altered[20] ^= 1;
        let passed_on = InboundSession::from_shared_key(&pass_on(&scene, altered.into()), CLUSTER);
        let hers = std::mem::replace(&mut scene.opening, passed_on.expect("nothing shows yet that the key is wrong").1);
        assert_eq!(scene.read(&first), Err(Refusal::Forged));
        assert!(scene.opening.extend(hers));
        assert_eq!(scene.read(&second), Ok(Bytes::from_static(b"two")));
    }
}
