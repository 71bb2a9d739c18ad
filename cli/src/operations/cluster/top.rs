//! Samples of the activity of nodes, rooms, consumers and users, and the rates between two of them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use unibus_client::Client;
use unibus_client::internal::list_up_to;
use unibus_proto::code::ErrorCode;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{ConnectedUser, Consumer, GetStatusResponse, NodeStatus, Room};

use super::status::headline;
use crate::base::exit::Result;
use crate::base::output::thousands;
use crate::operations::rooms::usage;
use crate::session::During;

/// Maximum number of rooms that `top` fetches for one screen. To see other rooms, the user must give a filter.
const ROOMS_MAX: usize = 5_000;
/// Timeout for asking a node for its connected users.
const USER_LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The order of rooms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum TopOrder {
    /// Highest message rate first
    Rate,
    /// Largest first
    Size,
}

/// A snapshot of the cluster's nodes, users, rooms and consumers, as `top` collects it.
pub struct Sample {
    /// The time at which the sample was taken.
    pub at: Instant,
    /// The state of the nodes.
    pub status: GetStatusResponse,
    /// The connected users of each node that reported them, by node name. `None` if the caller is not an admin, or the
    /// nodes' version is too old.
    pub users: Option<BTreeMap<String, Vec<ConnectedUser>>>,
    /// The rooms in the sample.
    pub rooms: Vec<Room>,
    /// True if more rooms exist than the sample contains.
    pub has_more_rooms: bool,
    /// The consumers of the selected rooms. `None` if the node's version is too old to list the consumers of all rooms.
    pub consumers: Option<Vec<Consumer>>,
}

impl Sample {
    /// Takes a sample of the cluster. `filter` selects its rooms and consumers.
    pub async fn take(client: &Client, filter: Option<&SubjectFilter>) -> Result<Self> {
        Self::take_with_rooms(client, filter, fetch_rooms(client, filter)).await
    }

    /// Takes a sample like [`take`](Self::take), but includes the rooms of all users if the caller is a cluster admin.
    pub async fn take_all(client: &Client, filter: Option<&SubjectFilter>) -> Result<Self> {
        let all = async {
            match usage::list(client, filter, ROOMS_MAX).await.during("top, list rooms")? {
                Some((all, has_more)) => Ok((all.into_iter().filter_map(|usage| usage.room).collect(), has_more)),
                None => fetch_rooms(client, filter).await,
            }
        };
        Self::take_with_rooms(client, filter, all).await
    }

    async fn take_with_rooms(
        client: &Client,
        filter: Option<&SubjectFilter>,
        rooms: impl Future<Output = Result<(Vec<Room>, bool)>>,
    ) -> Result<Self> {
        let at = Instant::now();
        let (status, rooms, consumers) = futures::join!(client.status(None), rooms, client.list_consumers(None, true));
        let (status, (rooms, has_more_rooms)) = (status.during("top")?, rooms?);
        let consumers = match consumers {
            Ok(found) => Some(found.consumers),
            Err(error) if error.code == ErrorCode::Invalid => None,
            Err(error) => return Err(error).during("top, list consumers"),
        };
        let selects = |it: &Consumer| {
            filter.is_none_or(|filter| it.subject.parse().is_ok_and(|subject| filter.matches(&subject)))
        };
        let consumers = consumers.map(|found| found.into_iter().filter(selects).collect());
        let users = fetch_connected_users(client, &status).await;
        Ok(Self { at, status, users, rooms, has_more_rooms, consumers })
    }
}

async fn fetch_rooms(client: &Client, filter: Option<&SubjectFilter>) -> Result<(Vec<Room>, bool)> {
    let fetch = |token: String, size| async move { client.list_rooms_page(filter, size, &token).await };
    let (rooms, next) = list_up_to(ROOMS_MAX, String::new(), fetch).await.during("top, list rooms")?;
    Ok((rooms, !next.is_empty()))
}

/// Asks every reachable node for its connected users, and returns them by node name. Returns `None` if the lists are
/// withheld from the caller. That is detected when the node that answered `status` lists nobody, although the caller is
/// connected to it.
async fn fetch_connected_users(
    client: &Client,
    status: &GetStatusResponse,
) -> Option<BTreeMap<String, Vec<ConnectedUser>>> {
    let own = status.nodes.iter().find(|node| node.node_id == status.node_id)?;
    if own.users.is_empty() {
        return None;
    }
    let others = status.nodes.iter().filter(|node| node.node_id != own.node_id && node.reachable);
    let asked = others.map(|node| async move {
        let answer = tokio::time::timeout(USER_LIST_TIMEOUT, client.status(Some(&node.client_address))).await;
        let nodes = answer.ok()?.ok()?.nodes;
        nodes.into_iter().find(|it| it.node_id == node.node_id).map(|it| (it.name, it.users))
    });
    let answered = futures::future::join_all(asked).await.into_iter().flatten();
    Some(answered.chain([(own.name.clone(), own.users.clone())]).collect())
}

/// One screen of `top`, with the rates computed from two consecutive samples.
pub struct Frame {
    /// The state of the cluster in one line.
    pub headline: String,
    /// The problems that the nodes report.
    pub problems: Vec<String>,
    /// The activity of each node.
    pub nodes: Vec<NodeRow>,
    /// The rooms with their messages per second, the busiest first.
    pub rooms: Vec<(Room, Option<f64>)>,
    /// True if more rooms exist than the sample contained.
    pub has_more_rooms: bool,
    /// The consumers of the selected rooms. `None` if the node's version is too old to list the consumers of all rooms.
    pub consumers: Option<Vec<Consumer>>,
    /// The connected users. `None` if the caller is not an admin, or the nodes are too old to list them.
    pub users: Option<Vec<UserRow>>,
    /// Notes that explain which figures are missing, and why.
    pub notes: Vec<String>,
}

/// The activity of a node.
pub struct NodeRow {
    /// The status that the node has reported about itself.
    pub status: NodeStatus,
    /// Messages published through this node per second.
    pub published: Option<f64>,
    /// Messages delivered by this node per second.
    pub delivered: Option<f64>,
    /// The number of connected users.
    pub users: Option<usize>,
}

/// The activity of a user.
#[derive(Default)]
pub struct UserRow {
    /// The user's handle.
    pub name: String,
    /// Number of the user's connections, over all nodes.
    pub connections: u32,
    /// Number of the user's subscriptions, over all nodes.
    pub subscriptions: u32,
    /// The names of the nodes to which the user is connected.
    pub nodes: Vec<String>,
}

/// Returns a counter's growth per second. `None` if a value is missing, the counter was reset, or no time has passed.
pub fn rate(now: Option<u64>, before: Option<u64>, time: Duration) -> Option<f64> {
    #[allow(clippy::cast_precision_loss, reason = "a rate is shown with few digits")]
    let growth = now?.checked_sub(before?)? as f64;
    (!time.is_zero()).then(|| growth / time.as_secs_f64())
}

impl Frame {
    /// Builds one screen of `top` from the sample `now`. Rates are computed against the previous sample `before`, and
    /// the rooms are sorted in the order `by`.
    pub fn of(now: &Sample, before: Option<&Sample>, by: TopOrder) -> Self {
        let time = before.map_or(Duration::ZERO, |before| now.at - before.at);
        let node = |status: &NodeStatus| {
            let earlier = before.and_then(|it| it.status.nodes.iter().find(|node| node.node_id == status.node_id));
            let users = now.users.as_ref().and_then(|users| users.get(&status.name)).map(Vec::len);
            NodeRow {
                published: rate(status.published, earlier.and_then(|it| it.published), time),
                delivered: rate(status.delivered, earlier.and_then(|it| it.delivered), time),
                users,
                status: status.clone(),
            }
        };
        let heads: BTreeMap<&[u8], u64> =
            before.iter().flat_map(|it| &it.rooms).map(|room| (&room.room_id[..], room.head)).collect();
        let with_rate = |room: &Room| {
            let is_stored = room.policy.is_some_and(|policy| policy.persist);
            let head = heads.get(&room.room_id[..]).copied();
            (room.clone(), rate(is_stored.then_some(room.head), head, time))
        };
        let mut rooms: Vec<_> = now.rooms.iter().map(with_rate).collect();
        rooms.sort_by(|(a, a_rate), (b, b_rate)| {
            let by_rate = b_rate.unwrap_or(0.0).total_cmp(&a_rate.unwrap_or(0.0));
            let by_size = b.size_bytes.cmp(&a.size_bytes);
            match by {
                TopOrder::Rate => by_rate.then(by_size),
                TopOrder::Size => by_size.then(by_rate),
            }
        });
        Self {
            headline: headline(&now.status),
            problems: now.status.problems.clone(),
            nodes: now.status.nodes.iter().map(node).collect(),
            rooms,
            has_more_rooms: now.has_more_rooms,
            consumers: now.consumers.clone(),
            users: now.users.as_ref().map(aggregate_by_user),
            notes: explain_missing_figures(now),
        }
    }

    /// Returns a table row for each of the first `count` connected users, with name, connections, subscriptions and
    /// nodes.
    pub fn user_rows(&self, count: usize) -> Vec<Vec<String>> {
        let row = |it: &UserRow| {
            vec![it.name.clone(), it.connections.to_string(), it.subscriptions.to_string(), it.nodes.join(" ")]
        };
        self.users.iter().flatten().take(count).map(row).collect()
    }
}

/// Returns the number of a consumer's messages that are undelivered or waiting for a retry.
pub fn waiting_messages(consumer: &Consumer) -> u64 {
    consumer.undelivered + u64::from(consumer.waiting)
}

/// Formats a rate, with one decimal if it is below 10. An unknown rate is shown as a dash.
pub fn format_rate(rate: Option<f64>) -> String {
    match rate {
        None => "-".into(),
        Some(rate) if rate > 0.0 && rate < 10.0 => format!("{rate:.1}"),
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a rate is positive and small")]
        Some(rate) => thousands(rate.round() as u64),
    }
}

/// Sums each user's connections and subscriptions over all nodes. The users with the most subscriptions come first.
fn aggregate_by_user(nodes: &BTreeMap<String, Vec<ConnectedUser>>) -> Vec<UserRow> {
    let mut found: BTreeMap<&str, UserRow> = BTreeMap::new();
    for (node, users) in nodes {
        for user in users {
            let row = found.entry(&user.user).or_default();
            row.name.clone_from(&user.user);
            row.connections += user.connections;
            row.subscriptions += user.subscriptions;
            row.nodes.push(node.clone());
        }
    }
    let mut users: Vec<UserRow> = found.into_values().collect();
    users.sort_by_key(|user| std::cmp::Reverse((user.subscriptions, user.connections)));
    users
}

fn explain_missing_figures(sample: &Sample) -> Vec<String> {
    let old: Vec<&str> = sample
        .status
        .nodes
        .iter()
        .filter(|node| node.reachable && node.published.is_none())
        .map(|node| node.name.as_str())
        .collect();
    let old = (!old.is_empty()).then(|| format!("{}: its version is too old to report message rates", old.join(", ")));
    let users = sample
        .users
        .is_none()
        .then(|| "users: shown only to admins, and only for nodes whose version reports them".into());
    let consumers = sample
        .consumers
        .is_none()
        .then(|| "consumers: the node's version is too old to list the consumers of all rooms".into());
    let rooms = sample.has_more_rooms.then(|| {
        format!("rooms: only the first {} are shown; use a filter to see others", thousands(sample.rooms.len() as u64))
    });
    [old, users, consumers, rooms].into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_does_not_count_or_began_anew_has_no_rate() {
        let second = Duration::from_secs(1);
        assert_eq!(rate(Some(5), Some(3), second), Some(2.0));
        assert_eq!(rate(Some(2), Some(3), second), None);
        assert_eq!(rate(None, None, second), None);
        assert_eq!([None, Some(0.0), Some(1.25), Some(1_234.4)].map(format_rate), ["-", "0", "1.2", "1,234"]);
    }
}
