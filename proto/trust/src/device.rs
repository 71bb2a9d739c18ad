//! Verifies that a device belongs to a user key. A device's *bundle* holds its public keys, and is signed by the device
//! key and the user key.

use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{invalid, parse, parse_hash, reject, require, require_at_most};
use unibus_proto::id::{ClusterId, DeviceId, Handle};
use unibus_proto::limits::DEVICE_BUNDLE_BYTES_MAX;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{DeviceBundle, DeviceKind, Reject, Signed};

use crate::signatures::{self, parse_public_key};

/// Maximum number of encryption algorithms that a device may list with its signed public keys.
const ALGORITHMS_MAX: usize = 16;
/// Maximum length of an algorithm's name in a device bundle, in bytes.
const ALGORITHM_BYTES_MAX: usize = 64;

/// A device whose bundle (its signed public keys) has been verified.
#[derive(Clone, Debug, PartialEq)]
pub struct VerifiedDevice {
    /// The device id, which matches its keys.
    pub id: DeviceId,
    /// SHA-256 of the bundle's payload. Device lists refer to the bundle by this hash.
    pub hash: [u8; 32],
    /// The decoded bundle, with the device's public keys.
    pub bundle: DeviceBundle,
}

impl VerifiedDevice {
    /// Refuses a device that has expired at `now_ms`.
    pub fn check_live(&self, now_ms: u64) -> Result<(), Reject> {
        let expires = self.bundle.expires_ms;
        require(expires == 0 || now_ms < expires, || {
            let message = format!(
                "device {} expired at {expires} ms and can no longer be used (the current Unix time is {now_ms} ms); \
                 renew its bundle (its signed keys), or use another device",
                self.id
            );
            reject(ErrorCode::Forbidden, message)
        })
    }
}

/// Checks that a bundle is signed by the device and the user, names this user, and has an id that matches its
/// keys.
pub fn verify_bundle(
    cluster: ClusterId,
    signed: &Signed,
    user: &Handle,
    user_key: &[u8],
) -> Result<VerifiedDevice, Reject> {
    require_at_most(signed.encoded_len(), DEVICE_BUNDLE_BYTES_MAX, "bytes of a device bundle")?;
    let bundle: DeviceBundle = signed.decode_unverified().map_err(invalid)?;
    let key = parse_public_key(&bundle.ed25519_key, "device key")?;
    require(bundle.user == user.as_str(), || {
        invalid(format!("device bundle: it is of user {:?}, expected {user}", bundle.user))
    })?;
    require(bundle.user_key_fingerprint == sha256(user_key)[..], || {
        let what = "it was made with another key than the user has; use the identity file that was made last. If a \
                    restore has lost that key, another admin or the root must repeat `unibusctl user rekey`";
        invalid(format!("device bundle of {user}: {what}"))
    })?;
    signatures::verify_cached::<DeviceBundle>(cluster, signed, &[&key, user_key]).map_err(invalid)?;
    let curve = parse_hash(&bundle.curve25519_key, "curve25519 key")?;
    let id = DeviceId::of_keys(&key, &curve);
    require(bundle.device_id == id.0[..], || invalid(format!("device bundle: its keys belong to device id {id}")))?;
    validate_bundle_fields(&bundle)?;
    Ok(VerifiedDevice { id, hash: signed.payload_hash(), bundle })
}

fn validate_bundle_fields(bundle: &DeviceBundle) -> Result<(), Reject> {
    match DeviceKind::try_from(bundle.kind).unwrap_or_default() {
        DeviceKind::Unspecified => return Err(invalid("device kind: found none, expected service, agent or person")),
        DeviceKind::Agent => drop(parse::<Handle>(&bundle.owner)?),
        DeviceKind::Service | DeviceKind::Person => {
            require(bundle.owner.is_empty(), || invalid("device bundle: only an agent's device has an owner"))?;
        }
    }
    require(bundle.expires_ms == 0 || bundle.expires_ms > bundle.created_ms, || {
        invalid("device bundle: it expires before it was created")
    })?;
    require_at_most(bundle.algorithms.len(), ALGORITHMS_MAX, "algorithms of a device")?;
    bundle
        .algorithms
        .iter()
        .try_for_each(|name| require_at_most(name.len(), ALGORITHM_BYTES_MAX, "bytes of an algorithm's name"))
}
