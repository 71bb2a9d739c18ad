//! The node addresses in each user's newest credential bundle. A program can start only while one of them answers, so
//! the cluster keeps the last of those nodes.
//!
//! The record has addresses instead of node ids, because a healed node keeps its address and a moved node keeps its id.
//! Other names in a bundle do not count: the cluster cannot tell a load balancer from another name of the leaving node.

use unibus_proto::code::ErrorCode;
use unibus_proto::fields::{parse, reject, require, require_at_most};
use unibus_proto::limits::NODES_MAX;
use unibus_proto::log::{AddressesPut, PlannedNode};
use unibus_proto::row::{AddressesRow, NodeRow};
use unibus_proto::v1::{Reject, UserStatus};

use crate::invariants::{self, check_each_row, ensure};
use crate::key::{Key, ordinal, range_of_kind};
use crate::meta::{node, user};
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// Maximum number of users that a refusal names.
const USERS_NAMED_MAX: usize = 10;

pub(crate) fn put_addresses(step: &mut Step<'_>, put: AddressesPut) -> Result<CommandReply, Reject> {
    let user_key = user::require_user(step.rows, &parse(&put.user)?)?.user_key;
    require_at_most(put.addresses.len(), NODES_MAX, "addresses of a credential bundle")?;

    let key = Key::Addresses(&put.user);
    if put.addresses.is_empty() {
        rows::delete(step.rows, &key);
    } else {
        rows::put(step.rows, &key, &AddressesRow { user_key, addresses: put.addresses });
    }
    Ok(done())
}

/// Refuses to let a node leave if the credential bundle of an active user knows neither another member nor the node's
/// `successor`.
pub(crate) fn check_bundles_know_another_node(
    rows: &dyn Rows,
    leaving: &NodeRow,
    successor: Option<&PlannedNode>,
) -> Result<(), Reject> {
    // The departure of a node that is no member any more was checked when it began.
    let Some(leaving) = leaving.node.as_ref().filter(|_| node::is_wanted_member(leaving)) else { return Ok(()) };
    let members = node::read_all_nodes(rows).into_iter().filter(node::is_wanted_member).filter_map(|row| row.node);
    let staying = members.filter(|member| member.node_id != leaving.node_id).chain(successor.cloned());
    let staying: Vec<String> = staying.map(|member| member.client_address).collect();

    let stranded = find_active_users(rows, |addresses| {
        addresses.contains(&leaving.client_address) && !addresses.iter().any(|address| staying.contains(address))
    });
    require(stranded.is_empty(), || {
        let PlannedNode { name, client_address, .. } = leaving;
        let mut users = stranded[..stranded.len().min(USERS_NAMED_MAX)].join(", ");
        if stranded.len() > USERS_NAMED_MAX {
            users += &format!(" and {} more", stranded.len() - USERS_NAMED_MAX);
        }
        let add_first = successor.map(|new| format!("`unibusctl node add {}`, then ", new.name)).unwrap_or_default();
        let message = format!(
            "{name} ({client_address}) is the last node that the credential bundles of these users know: {users}; nothing \
             was changed. Run {add_first}`unibusctl service refresh FILE` for each bundle, deploy them, and then remove \
             {name}. If they reach the cluster through a load balancer, or can be refreshed only later, run `unibusctl \
             node remove {name} --force`"
        );
        reject(ErrorCode::Forbidden, message)
    })
}

/// Returns the active users whose recorded addresses `is_selected` accepts, unless their key was replaced since.
fn find_active_users(rows: &dyn Rows, is_selected: impl Fn(&[String]) -> bool) -> Vec<String> {
    let (from, to) = range_of_kind(ordinal::ADDRESSES);
    let mut found = Vec::new();
    for (key, value) in rows.scan(&from, &to, usize::MAX) {
        let row: AddressesRow = rows::decode(&key, value);
        if is_selected(&row.addresses)
            && let Some(Key::Addresses(name)) = Key::parse(&key)
            && let Some(user) = user::find_user(rows, name)
            && user.status() == UserStatus::Active
            && user.user_key == row.user_key
        {
            found.push(user.handle);
        }
    }
    found
}

/// Checks that each record belongs to a user, and has a bounded number of addresses.
pub(crate) fn check_invariants(rows: &dyn Rows) -> invariants::Result {
    check_each_row::<AddressesRow>(rows, &[ordinal::ADDRESSES], |key, row| {
        let Key::Addresses(name) = key else { return Ok(()) };
        let count = row.addresses.len();
        ensure(user::find_user(rows, name).is_some(), || "its user is unknown".into())?;
        ensure((1..=NODES_MAX).contains(&count), || format!("{count} addresses"))
    })
}
