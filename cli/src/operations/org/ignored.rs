//! Finds the fields of a valid organisation file that have no effect. Released versions accept such fields, so they
//! cause a warning and not an error.

use toml::{Table, Value};
use unibus_proto::files::Root;
use unibus_proto::signed::sha256;

use super::file::{Consumer, Org, entries, get};
use super::filters;

/// Returns a warning for each field that has no effect, except in schedules. `written` is the file as raw TOML, and
/// `wanted` is the same file after parsing.
pub fn list_ignored_fields(written: &Table, wanted: &Org, present: &Org, root: Option<Root>) -> Vec<String> {
    let root = entries(&present.users).find(|(_, user)| root.is_some_and(|root| root.0 == sha256(&user.key)));
    let root = root.map(|(name, _)| name.as_str());
    let mut found = ignored_user_fields(wanted, present, root);

    for (filter, named) in table_entries(written.get("consumers")) {
        for (name, table) in table_entries(Some(named)) {
            let place = format!("consumer {name} over {filter}");
            let known = filters::find_filter_consumer(present, filter, name);
            found.extend(ignored_consumer_fields(&place, table, known));
            if known.is_some_and(|known| sets_opposite_value(table, "from_earliest", known.from_earliest)) {
                found.push(immutable_field_warning(&place, "from_earliest"));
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
            found.push(immutable_field_warning(&format!("room {subject}"), "private"));
        }
        for (name, table) in table_entries(room.get("consumers")) {
            let known = known.and_then(|room| get(&room.consumers, name));
            found.extend(ignored_consumer_fields(&format!("consumer {name} of room {subject}"), table, known));
        }
    }
    found
}

fn ignored_user_fields(wanted: &Org, present: &Org, root: Option<&str>) -> Vec<String> {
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
        found.push(immutable_field_warning(place, "key"));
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

fn immutable_field_warning(place: &str, field: &str) -> String {
    format!("{place}: `{field}` has no effect, because it was set otherwise at creation and cannot be changed; omit it")
}
