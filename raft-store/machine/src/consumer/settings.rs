//! The settings of consumers: their defaults and limits.

use unibus_proto::fields::{invalid, parse, require, require_at_most};
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::limits::{
    ACK_WAIT_MS_MAX, ACK_WAIT_MS_MIN, DELIVERIES_MAX, RETRY_MS_MAX, SHARED_WITH_MAX, UNACKED_MAX,
};
use unibus_proto::v1::{ConsumerSettings, Rate, Reject, Sharing};

use super::names;
use crate::step::Step;

/// Builds the rejection for an attempt to change a consumer's ordering key header. The header cannot change, because
/// pending messages are already ordered by it.
pub(super) fn key_header_mismatch(name: &ConsumerName, known: &str, wanted: &str) -> Reject {
    if known.is_empty() {
        return invalid(format!(
            "cannot update consumer {name}: the request names the key header {wanted:?}, but the consumer was created without a \
             key header, and that setting cannot be changed; create another consumer",
        ));
    }
    invalid(format!(
        "cannot update consumer {name}: the request names the key header {wanted:?}, but the consumer was created with the key \
         header {known:?}, and that setting cannot be changed; create another consumer",
    ))
}

/// Merges a consumer's requested settings (`named`) with its current ones (`known`). A requested value of 0 keeps the
/// current value.
pub(super) fn merge_settings(named: ConsumerSettings, known: ConsumerSettings) -> ConsumerSettings {
    let either = |named: u64, known: u64| if named == 0 { known } else { named };
    ConsumerSettings {
        ack_wait_ms: either(named.ack_wait_ms, known.ack_wait_ms),
        deliveries_max: either(named.deliveries_max.into(), known.deliveries_max.into()) as u32,
        unacked_max: either(named.unacked_max.into(), known.unacked_max.into()) as u32,
        retry_ms: either(named.retry_ms, known.retry_ms),
    }
}

/// Returns a consumer's settings with defaults for the unset values. Fails if a value is outside its limits.
pub(super) fn validate_settings(step: &Step<'_>, settings: ConsumerSettings) -> Result<ConsumerSettings, Reject> {
    let within = |what: &str, found: u64, default: u64, (least, most): (u64, u64)| {
        let value = if found == 0 { default } else { found };
        let why = || invalid(format!("{what}: found {value}, expected {least} to {most}"));
        require((least..=most).contains(&value), why).map(|()| value)
    };
    let ConsumerSettings { ack_wait_ms, deliveries_max, unacked_max, retry_ms } = settings;
    // One worker's share is a full batch.
    let unacked_default = if names::are_unique(step) { 512 } else { 256 };
    Ok(ConsumerSettings {
        ack_wait_ms: within("ack wait in ms", ack_wait_ms, 30_000, (ACK_WAIT_MS_MIN, ACK_WAIT_MS_MAX))?,
        deliveries_max: within("deliveries at most", deliveries_max.into(), 20, (1, DELIVERIES_MAX.into()))? as u32,
        unacked_max: within("unacknowledged at most", unacked_max.into(), unacked_default, (1, UNACKED_MAX.into()))?
            as u32,
        retry_ms: within("retry pause in ms", retry_ms, 1_000, (1, RETRY_MS_MAX))?,
    })
}

pub(super) fn validate_sharing(sharing: &Sharing) -> Result<(), Reject> {
    require_at_most(sharing.users.len(), SHARED_WITH_MAX, "users who share a consumer")?;
    sharing.users.iter().try_for_each(|user| parse::<Handle>(user).map(drop))
}

pub(super) fn validate_rate(rate: Option<Rate>) -> Result<(), Reject> {
    rate.unwrap_or_default().check().map_err(invalid)
}
