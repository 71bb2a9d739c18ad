//! The requests that nodes send each other, over any network.

pub mod exchange;
pub mod link;

/// If a peer has been silent for this long while another node still hears it, the link counts as broken and the peer as
/// running. Before that, the other node may not have noticed the peer's death.
pub(crate) const BROKEN_LINK_SILENCE: std::time::Duration = std::time::Duration::from_secs(5);

/// Describes a broken link between two running nodes, each given by its name and peer address.
pub(crate) fn describe_broken_link(one: (&str, &str), other: (&str, &str)) -> String {
    let (first, first_address) = one.min(other);
    let (second, second_address) = one.max(other);
    let mut ports =
        [first_address, second_address].map(|address| address.rsplit(':').next().unwrap_or(address)).to_vec();
    ports.dedup();
    format!(
        "{first} and {second} cannot reach each other on UDP {}; let the firewalls pass UDP between {first_address} \
         and {second_address} in both directions",
        ports.join(" and ")
    )
}
