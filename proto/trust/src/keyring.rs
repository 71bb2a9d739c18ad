//! Verifies who has made a keyring, and says which rooms use keyrings.

use prost::Message;
use unibus_proto::fields::{invalid, parse, parse_hash, require, require_at_most};
use unibus_proto::id::{ClusterId, Handle, RoomId};
use unibus_proto::limits::KEYRING_BYTES_MAX;
use unibus_proto::row::RoomRow;
use unibus_proto::v1::{ActorProof, Keyring, KeyringTerms, Reject, Signed};

use crate::device::{VerifiedDevice, verify_bundle};
use crate::signatures;

/// A keyring whose signature by the writing device has been verified.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct VerifiedKeyring {
    /// The keyring's id: the SHA-256 of its signed payload.
    pub id: [u8; 32],
    /// The room for which the keyring was made.
    pub room: RoomId,
    /// The user who made the keyring. The caller must still check that the user key that came with the keyring really
    /// belongs to this user.
    pub user: Handle,
    /// The device that made and signed the keyring.
    pub device: VerifiedDevice,
    /// The signed conditions under which the keyring is valid, such as the room's roster and epoch.
    pub terms: KeyringTerms,
    /// A check value with which a reader confirms that it has decrypted the right secret.
    pub check: [u8; 32],
}

/// Checks that a keyring is signed by the device that it names, and that the user key in `actor` has signed that
/// device's public keys.
pub fn verify_keyring(cluster: ClusterId, signed: &Signed, actor: &ActorProof) -> Result<VerifiedKeyring, Reject> {
    require_at_most(signed.encoded_len(), KEYRING_BYTES_MAX, "bytes of a keyring")?;
    let keyring: Keyring = signed.decode_unverified().map_err(invalid)?;
    let terms = keyring.terms.ok_or_else(|| invalid("keyring: it has no terms"))?;
    let user: Handle = parse(&terms.user)?;
    let bundle = actor.bundle.as_ref().ok_or_else(|| invalid("actor proof: no device bundle"))?;
    let device = verify_bundle(cluster, bundle, &user, &actor.user_key)?;
    require(terms.device_id == device.id.0[..], || {
        invalid(format!("keyring: it names another device than {}, whose bundle came with it", device.id))
    })?;
    signatures::verify_cached::<Keyring>(cluster, signed, &[&device.bundle.ed25519_key]).map_err(invalid)?;
    Ok(VerifiedKeyring {
        id: signed.payload_hash(),
        room: RoomId::from_bytes(&terms.room_id).map_err(invalid)?,
        check: parse_hash(&keyring.check, "check of a keyring")?,
        user,
        device,
        terms,
    })
}

/// Returns whether a room's writers distribute their encryption keys through keyrings, which the shard stores for all
/// readers.
pub fn uses_keyrings(room: &RoomRow) -> bool {
    room.keyrings && room.policy.is_some_and(|policy| policy.encrypt)
}

/// Returns whether a room can have a naming keyring, with which its publishers hash ids and headers.
pub fn uses_naming_key(room: &RoomRow) -> bool {
    room.policy.is_some_and(|policy| policy.encrypt && policy.persist)
}

/// Returns whether a room gives all its keyrings to a new member because it is a work queue. A queue stores only the
/// jobs that wait, and a worker who cannot read them would be of no use.
pub fn shares_waiting_jobs(room: &RoomRow) -> bool {
    room.until_acked && uses_keyrings(room)
}
