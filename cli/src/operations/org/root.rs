//! Protects the root of trust's user during `apply`. It stays a user and a spare admin, whether or not the file lists
//! it.

use unibus_client::Client;

use super::file::{MemberRole, Org, Role, get};
use crate::base::exit::Result;
use crate::session::During;

const STEP: &str = "look up the root";

/// Makes sure that `apply` keeps the user who holds the cluster's root key (the root of trust), by adding that user and
/// its room memberships to `wanted`. Returns a message for each part of the file that conflicts with this.
pub async fn keep_root_user(client: &Client, present: &Org, wanted: &mut Org) -> Result<Vec<String>> {
    let mut unresolved = Vec::new();
    if client.find_root().await.during(STEP)?.is_none() {
        return Ok(unresolved);
    }
    let root = client.root_certificate().await.during(STEP)?;
    let name = root.user.as_str();

    // The key in the file does not count, because the export of another cluster has that cluster's root.
    if let Some((users, known)) = wanted.users.as_mut().zip(get(&present.users, name))
        && let Some(listed) = users.insert(name.into(), known.clone())
        && (listed.revoked || listed.role == Some(Role::Member))
    {
        unresolved.push(format!("user {name} is the root, and stays an admin until: unibusctl trust init --replace"));
    }

    for (subject, room) in wanted.rooms.iter_mut().flatten() {
        let listed = get(&room.members, name).copied();
        let Some(known) = get(&present.rooms, subject) else {
            // A room whose file gives the root a lesser role must not begin with the root as an admin.
            room.private |= listed.is_some_and(|role| role != MemberRole::Admin);
            if root.is_spare_admin && subject.parse().is_ok_and(|it| room.settings().takes_spare_admin(&it)) {
                room.members.get_or_insert_default().insert(name.into(), MemberRole::Admin);
            }
            continue;
        };
        let Some(role) = get(&known.members, name).filter(|_| listed.is_none()) else { continue };
        if let Some(members) = &mut room.members {
            members.insert(name.into(), *role);
        }
        if room.private {
            unresolved.push(format!(
                "room {subject} is private in the file, but has the member {name}; run: unibusctl room member remove \
                 {subject} {name}"
            ));
        }
    }
    Ok(unresolved)
}
