//! Finds the fields of a valid organisation file that have no effect.

use toml::{Table, Value};
use unibus_host::files::Root;
use unibus_proto::signed::sha256;

use super::file::{Consumer, Org, entries, get};
use super::filters;

fn root_user(present: &Org, root: Option<Root>) -> Option<&str> {
    let found = entries(&present.users).find(|(_, user)| root.is_some_and(|root| root.0 == sha256(&user.key)));
    found.map(|(name, _)| name.as_str())
}

/// Describes each field of a consumer or a room that asks for something that `apply` cannot do. `written` is the file as
/// raw TOML.
pub fn list_unmet_fields(written: &Table, present: &Org, root: Option<Root>) -> Vec<String> {
    let root = root_user(present, root);
    let mut found = Vec::new();

    for (filter, named) in table_entries(written.get("consumers")) {
        for (name, table) in table_entries(Some(named)) {
            let place = format!("consumer {name} over {filter}");
            let known = filters::find_filter_consumer(present, filter, name);
            found.extend(ignored_consumer_fields(&place, table, known));
            if known.is_some_and(|known| sets_opposite_value(table, "from_earliest", known.starts_at_earliest())) {
                found.push(describe_immutable_field(&place, "from_earliest"));
            }
        }
    }

    for (subject, room) in table_entries(written.get("rooms")) {
        let known = get(&present.rooms, subject);
        // The cluster's value is read only for a room that lacks the root and could have it.
        let comparable = known.filter(|known| {
            let lacks_root = root.is_none_or(|root| get(&known.members, root).is_none());
            known.private || (lacks_root && subject.parse().is_ok_and(|it| known.settings().takes_spare_admin(&it)))
        });
        if comparable.is_some_and(|known| sets_opposite_value(room, "private", known.private)) {
            found.push(describe_immutable_field(&format!("room {subject}"), "private"));
        }
        for (name, table) in table_entries(room.get("consumers")) {
            let known = known.and_then(|room| get(&room.consumers, name));
            found.extend(ignored_consumer_fields(&format!("consumer {name} of room {subject}"), table, known));
        }
    }
    found
}

/// Describes each field of a user that does not matter, as in the export of another cluster.
pub fn list_needless_fields(wanted: &Org, present: &Org, root: Option<Root>) -> Vec<String> {
    let root = root_user(present, root);
    let warnings = entries(&wanted.users).filter_map(|(name, user)| {
        let what = match get(&present.users, name) {
            None if user.revoked => "the table has no effect, because a revoked user is not added",
            Some(known) if root == Some(name.as_str()) && known.key != user.key => {
                "`key` has no effect, because the user is the root of this cluster"
            }
            Some(known) if user.revoked && !known.revoked && user.role.is_some() && user.role != known.role => {
                "`role` has no effect, because the file also revokes the user"
            }
            _ => return None,
        };
        Some(format!("user {name}: {what}"))
    });
    warnings.collect()
}

fn ignored_consumer_fields(place: &str, table: &Value, known: Option<&Consumer>) -> Vec<String> {
    let mut found = Vec::new();
    for field in ["ack_wait", "retry", "deliveries_max", "unacked_max"] {
        if let Some(value) = table.get(field).filter(|it| it.as_integer() == Some(0) || it.as_str() == Some("none")) {
            found.push(format!(
                "{place}: `{field} = {value}` has no effect, because the setting cannot be turned off; give a positive \
                 value, or omit it"
            ));
        }
    }
    if table.get("key").and_then(Value::as_str) == Some("") && known.is_some_and(|known| !known.key.is_empty()) {
        found.push(describe_immutable_field(place, "key"));
    }
    found
}

fn table_entries(table: Option<&Value>) -> impl Iterator<Item = (&String, &Value)> {
    table.and_then(Value::as_table).into_iter().flatten()
}

/// Returns whether `table` sets the boolean `field` to the opposite of its `present` value.
fn sets_opposite_value(table: &Value, field: &str, present: bool) -> bool {
    table.get(field).and_then(Value::as_bool) == Some(!present)
}

fn describe_immutable_field(place: &str, field: &str) -> String {
    format!("{place}: `{field}` has no effect, because it was set otherwise at creation and cannot be changed; omit it")
}
