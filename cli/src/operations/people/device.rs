//! Lists, verifies, retires and revokes devices, and explains why a user's key is trusted.

use unibus_client::e2e::{Acquaintance, ReplacedKey};
use unibus_client::{Client, Ending, ErrorCode};
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{DeviceBundle, DeviceEnd, DeviceKind, DeviceList};

use super::ending::follow_up;
use super::with_confirmation_status;
use crate::base::exit::{Failure, Result};
use crate::base::output::hex;
use crate::base::time::{now_ms, rfc3339};
use crate::operations::{Context, Summary};
use crate::session::{During, bus, sealer};

/// Returns the devices of `user`, and what this device knows about that user's key.
pub async fn look_up<'a>(client: &Client, user: &'a Handle) -> Result<(Vec<Device>, KeyTrust<'a>)> {
    let step = format!("list the devices of {user}");
    let sealer = sealer(client.clone())?;
    let known = sealer.known(user).await.during(&step)?;
    let has_root = client.find_root().await.during(&step)?.is_some();
    let replaced = if has_root { sealer.replaced_key(user).await.during(&step)? } else { None };
    let (found, fingerprint) = devices(client, user, &step).await?;
    let is_own = *user == client.identity().handle;
    let is_certified = has_root && client.certified(user, fingerprint).await.during(&step)?.is_some();
    Ok((found, KeyTrust { user, fingerprint, is_own, is_certified, known, replaced }))
}

/// A device of a user, which may be live, expired, retired or revoked.
pub struct Device {
    /// The device's id.
    pub id: DeviceId,
    /// The device's state: `live`, `expired`, `retired` or `revoked`.
    pub state: &'static str,
    /// The device's signed description. `None` for a retired or revoked device.
    pub bundle: Option<DeviceBundle>,
}

impl Device {
    /// Returns whether the device can still sign in, because it is not expired, retired or revoked.
    pub fn is_live(&self) -> bool {
        self.state == "live"
    }
}

/// What this device knows about whether a user's public key is genuine.
pub struct KeyTrust<'a> {
    /// The user whose key is assessed.
    pub user: &'a Handle,
    /// SHA-256 of the key that a node reports.
    pub fingerprint: [u8; 32],
    is_own: bool,
    is_certified: bool,
    known: Option<Acquaintance>,
    /// The key change that an admin has signed, if the user's key replaces an earlier one.
    replaced: Option<ReplacedKey>,
}

impl KeyTrust<'_> {
    /// Returns the trust status of the key, such as `verified` or `contradicted`, and a sentence that explains it.
    pub fn reason(&self) -> (&'static str, String) {
        let known = self.known.as_ref();
        let change = self.replaced.as_ref().map(describe_key_change);
        let is_replaced = change.is_some();
        let change = change.unwrap_or_default();
        match known.map(|known| (known.fingerprint == self.fingerprint, known.since_ms, known.verified_ms)) {
            _ if self.is_own => ("own", "it is your own".into()),
            Some((false, ..)) if is_replaced => (
                "replaced",
                format!(
                    "the user has a new key, which replaced the key that this device knew before ({change}); \
                     {VERIFY_ADVICE}"
                ),
            ),
            Some((false, 0, _)) => (
                "contradicted",
                "DO NOT BELIEVE IT: a trust file, an invitation or a key file names a different key".into(),
            ),
            Some((false, since, _)) => {
                ("contradicted", format!("DO NOT BELIEVE IT: a different key was seen first, on {}", rfc3339(since)))
            }
            Some((true, _, Some(at))) => ("verified", format!("verified: you compared a device id on {}", rfc3339(at))),
            _ if self.is_certified => ("certified", "trusted because the access log of your root names it".into()),
            Some((true, _, None)) if is_replaced => {
                ("seen", format!("trusted because it replaced an earlier key ({change}); {VERIFY_ADVICE}"))
            }
            Some((true, 0, None)) => {
                ("seen", "trusted because a trust file, an invitation or a key file names this key".into())
            }
            Some((true, since, None)) => (
                "seen",
                format!(
                    "trusted because it is the first key that this device saw for the user; it was seen first on \
                     {}; to verify the key, use `unibusctl device verify`",
                    rfc3339(since)
                ),
            ),
            None => {
                ("unknown", "reported by a node and not verified; this device has never encrypted for this user".into())
            }
        }
    }
}

/// The advice on how to verify a user's key that has not been verified yet.
const VERIFY_ADVICE: &str = "to verify it, run `unibusctl device verify ID USER` with the id that `unibusctl whoami` \
                       prints on that user's machine";

fn describe_key_change(key: &ReplacedKey) -> String {
    format!("{} signed the change on {}", key.by, rfc3339(key.at_ms))
}

/// The devices of a user, and SHA-256 of the user's key.
pub async fn devices(client: &Client, user: &Handle, step: &str) -> Result<(Vec<Device>, [u8; 32])> {
    let answer = client.device_list(user).await.during(step)?;
    let fingerprint = sha256(&answer.user_key);
    let Some(signed) = answer.device_list else { return Ok((Vec::new(), fingerprint)) };
    let damaged = |error: String| Failure::of_code(ErrorCode::Invalid, format!("{step}: {error}"));
    let list: DeviceList =
        signed.verify(client.cluster_id(), &[&answer.user_key]).map_err(|error| damaged(error.to_string()))?;
    let now = now_ms();
    let live = answer.bundles.iter().map(|signed| {
        let bundle: DeviceBundle = signed.decode_unverified().map_err(|error| damaged(error.to_string()))?;
        let id = DeviceId::from_bytes(&bundle.device_id).map_err(|error| damaged(error.to_string()))?;
        let state = if bundle.expires_ms != 0 && bundle.expires_ms <= now { "expired" } else { "live" };
        Ok(Device { id, state, bundle: Some(bundle) })
    });
    let ended = list.ended.iter().map(|ended| {
        let id = DeviceId::from_bytes(&ended.device_id).map_err(|error| damaged(error.to_string()))?;
        let state = if ended.reason() == DeviceEnd::Retired { "retired" } else { "revoked" };
        Ok(Device { id, state, bundle: None })
    });
    Ok((live.chain(ended).collect::<Result<_>>()?, fingerprint))
}

/// Describes the kind of a device for display. For an agent's device, the text also names the agent's owner.
pub fn kind(bundle: &DeviceBundle) -> String {
    match bundle.kind() {
        DeviceKind::Agent => format!("agent of {}", bundle.owner),
        kind => kind.as_str_name().trim_start_matches("DEVICE_KIND_").to_lowercase(),
    }
}

/// The caller's device whose id begins with `prefix`.
pub async fn own_device(client: &Client, prefix: &str, step: &str) -> Result<DeviceId> {
    let (own, _) = devices(client, &client.identity().handle, step).await?;
    find_device_by_prefix(&own, prefix, step)
}

/// The result of verifying a user's key through the id of one of their devices.
pub struct VerifiedDevice {
    /// The id of the verified device.
    pub device: DeviceId,
    /// The user to whom the device belongs.
    pub user: Handle,
    /// SHA-256 of the user's key, in hexadecimal.
    pub fingerprint: String,
}

impl VerifiedDevice {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let Self { device, user, fingerprint } = self;
        Summary::line(format!("{device} is {user}'s"))
            .hint(format!("from now on, this device adds {user} to rooms only with the key {fingerprint}"))
    }
}

/// Marks the user key that signed `device` as verified. From then on, this device accepts no other key for that user.
pub async fn verify(cx: &Context, device: DeviceId, user: Option<&Handle>) -> Result<VerifiedDevice> {
    let step = format!("verify device {device}");
    let verified = sealer(cx.client.clone())?.verify(device, user).await.during(&step);
    let (user, known) = verified.map_err(|failure| {
        let is_foreign = failure.code == ErrorCode::DeviceNotFound.as_str();
        if is_foreign {
            failure.remedy(
                "check every digit of the id with the device's owner, and give their user name: unibusctl device \
                 verify ID USER",
            )
        } else {
            failure
        }
    })?;
    Ok(VerifiedDevice { device, user, fingerprint: hex(&known.fingerprint) })
}

/// The result of retiring or revoking a device.
pub struct DisabledDevice {
    /// The id of the device, which can no longer sign in.
    pub device: DeviceId,
    /// The device's new state: `retired` or `revoked`.
    pub state: String,
    /// The nodes that have not confirmed the change.
    pub missing: Vec<String>,
}

impl DisabledDevice {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        with_confirmation_status(
            Summary::line(format!("{} is {}", self.device, self.state)),
            &self.missing,
            "unibusctl device list",
        )
    }
}

/// Retires or revokes the caller's device whose id begins with `prefix`, after a confirmation.
pub async fn end(cx: &Context, prefix: &str, reason: DeviceEnd) -> Result<DisabledDevice> {
    let client = &cx.client;
    let step = if reason == DeviceEnd::Retired { "retire" } else { "revoke" };
    let identity = client.identity();
    let device = own_device(client, prefix, step).await?;
    if device == identity.device_id() {
        let message = format!(
            "{step} device {device}: this is the device that you are signed in with, and a device cannot disable \
             itself"
        );
        return Err(Failure::local(message).remedy(format!(
            "to disable this device, ask an admin to revoke your user, which blocks all your devices: unibusctl user \
             revoke {}",
            identity.handle
        )));
    }
    let confirmation = &device.to_string()[..4];
    cx.confirm(&format!("device {device} will never sign in again"), confirmation)?;
    let ended = bus(client.clone())?.client().end_device(device, reason).await;
    // The device is disabled even if the key store could not save that.
    let is_disabled = ended.as_ref().err().is_none_or(|error| error.key_store_file().is_some());
    if is_disabled && reason == DeviceEnd::Revoked {
        follow_up(cx, &identity.handle, Ending::Devices(vec![device])).await?;
    }
    let missing = ended.during(format!("{step} device {device}"))?.missing;
    Ok(DisabledDevice { device, state: format!("{step}d"), missing })
}

/// Returns the id of the one device whose id begins with `prefix`. Fails if there is none, or more than one.
fn find_device_by_prefix(devices: &[Device], prefix: &str, step: &str) -> Result<DeviceId> {
    let mut found = devices.iter().map(|device| device.id).filter(|id| id.to_string().starts_with(prefix));
    let problem = match (found.next(), found.next()) {
        (Some(device), None) => return Ok(device),
        (Some(_), Some(_)) => "several of your devices have an id with this prefix; give more digits",
        (None, _) => "none of your devices has an id with this prefix",
    };
    Err(Failure::of_code(ErrorCode::DeviceNotFound, format!("{step} device {prefix:?}: {problem}"))
        .remedy("unibusctl device list"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_found_by_how_its_id_begins_if_that_is_clear() {
        let device = |first: u8| Device { id: DeviceId([first; 16]), state: "live", bundle: None };
        let devices = [device(0xa1), device(0xa2)];
        assert_eq!(find_device_by_prefix(&devices, "a2", "revoke").unwrap(), DeviceId([0xa2; 16]));
        for (prefix, says) in [("a", "several"), ("b", "none of your devices")] {
            let failure = find_device_by_prefix(&devices, prefix, "revoke").unwrap_err();
            assert!(failure.message.contains(says), "{}", failure.message);
        }
    }
}
