//! The `room` commands, which create, list, change and remove rooms.

use serde_json::{Value, json};
use unibus_client::Client;
use unibus_client::e2e::Sealer;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{Room, RoomUsage};

use super::delete::report_deletion;
use super::member;
use super::own_role::{self, AdminWarning};
use crate::base::exit::{Failure, Result};
use crate::base::output::{Column, FIELD_VALUE_COLUMNS, Output, bytes, count, hex, thousands};
use crate::base::time::{exact_duration, rfc3339};
use crate::operations::Context;
use crate::operations::cluster::node::fetch_node_name;
use crate::operations::people::succession;
use crate::operations::rooms::settings::{self, NewRoom, RetentionChange, RoomUpdate};
use crate::operations::rooms::{
    RoomPage, delete, describe_retention, id_window_ms, kind_of_keys, page, role_name, room_id, usage,
};
use crate::session::{During, Global, sealer};
use crate::terminal::args::{RetainArgs, RoomCommand};
use crate::terminal::context;

const COLUMNS: [Column<'_>; 7] =
    [("subject", 0), ("your role", 2), ("head", 1), ("members", 4), ("size", 1), ("shard", 5), ("policy", 3)];

/// Runs a `room` subcommand, which creates, lists, changes or removes rooms, or manages their members.
pub async fn run(command: &RoomCommand, global: &Global, out: Output) -> Result<()> {
    let open = || context(global, out);
    match *command {
        RoomCommand::Create {
            ref subject,
            plaintext,
            sign,
            ephemeral,
            share_history,
            forward_secret,
            guests,
            private,
            retain,
        } => {
            let subject = subject.clone();
            let retain = retain.into();
            let input =
                NewRoom { subject, plaintext, sign, ephemeral, share_history, forward_secret, guests, private, retain };
            let created = Box::pin(settings::create(&open()?, input)).await?;
            out.report("room", || room_json(&created.room), &created.summary())
        }
        RoomCommand::Update { ref subject, share_history, keyrings, forward_secret, guests, retain } => {
            let input = RoomUpdate { share_history, keyrings, forward_secret, guests, retain: retain.into() };
            input.check()?;
            let updated = settings::update(&open()?, subject, input).await?;
            out.report("room", || room_json(&updated.room), &updated.summary())
        }
        RoomCommand::List { ref filter, limit, all } => {
            list_rooms(&open()?, filter.as_ref(), limit.unwrap_or(u32::MAX), all, out).await
        }
        RoomCommand::Info { ref subject } => print_room_info(&open()?.client, subject, out).await,
        RoomCommand::AcceptRestore { ref subject } => accept_restore(&open()?, subject, out).await,
        RoomCommand::AcceptPlaintext { ref subject } => accept_plaintext(&open()?, subject, out).await,
        RoomCommand::AcceptNew { ref subject } => Box::pin(accept_recreated_room(&open()?, subject, out)).await,
        RoomCommand::Remove { ref subject, force, wipe } => {
            let cx = open()?;
            report_deletion(&cx.client, delete::remove(&cx, subject, force).await?, wipe.wait, out).await
        }
        RoomCommand::Erase { ref subject, sequence, wipe } => {
            let cx = open()?;
            report_deletion(&cx.client, delete::erase(&cx, subject, sequence).await?, wipe.wait, out).await
        }
        RoomCommand::Purge { ref subject, before, wipe } => {
            let cx = open()?;
            report_deletion(&cx.client, delete::purge(&cx, subject, before).await?, wipe.wait, out).await
        }
        RoomCommand::Member(ref command) => Box::pin(member::run(&open()?, command, out)).await,
    }
}

impl From<RetainArgs> for RetentionChange {
    fn from(args: RetainArgs) -> Self {
        Self {
            work: args.retain_work,
            age_ms: args.retain_age,
            bytes: args.retain_bytes,
            messages: args.retain_messages,
            id_window: args.id_window,
        }
    }
}

async fn accept_restore(cx: &Context, subject: &Subject, out: Output) -> Result<()> {
    let sealer = sealer(cx.client.clone())?;
    let step = format!("accept the restore of room {subject}");
    let words = match sealer.restored_roster(subject).await.during(&step)? {
        Some(roster) => {
            let members: Vec<_> = roster.members.iter().map(ToString::to_string).collect();
            let readers = format!(
                "{} can read what this device publishes to {subject}, except those who have lost their access",
                members.join(", ")
            );
            cx.confirm_loss(&format!("with the restored roster, {readers}"), subject.as_str())?;
            sealer.accept_restored(&roster).await.during(&step)?;
            check_saved(&sealer, &step).await?;
            Some(format!("accepted: {readers}"))
        }
        None => None,
    };
    let value = json!({ "subject": subject.as_str(), "changed": words.is_some() });
    let unchanged = || {
        format!(
            "nothing to accept: room {subject} has not lost any change to its members or settings that this device \
             has seen"
        )
    };
    out.json_or_text("restore_accepted", || value, || words.unwrap_or_else(unchanged))
}

async fn accept_recreated_room(cx: &Context, subject: &Subject, out: Output) -> Result<()> {
    let sealer = sealer(cx.client.clone())?;
    let step = format!("accept the new room {subject}");
    let found = sealer.replacement(subject).await.during(&step)?;
    let value = json!({ "subject": subject.as_str(), "changed": found.is_some() });
    let Some(room) = found else {
        return out.json_or_text(
            "room_accepted",
            || value,
            || format!("nothing to accept: this key store pins no other room {subject}"),
        );
    };

    let mut words = format!("{subject} is a new, {} room", if room.is_encrypted { "encrypted" } else { "plaintext" });
    for member in &room.members {
        words += &format!("\n  {} {} with key {}", role_name(member.role()), member.user, hex(&member.key_fingerprint));
    }
    cx.confirm_loss(&words, subject.as_str())?;
    sealer.accept_replacement(room).await.during(&step)?;
    check_saved(&sealer, &step).await?;
    out.json_or_text("room_accepted", || value, || format!("accepted: {words}"))
}

async fn accept_plaintext(cx: &Context, subject: &Subject, out: Output) -> Result<()> {
    let sealer = sealer(cx.client.clone())?;
    let readers = format!("the nodes and the new room's readers can read what this device sends to {subject}");
    cx.confirm_loss(&format!("in plaintext, {readers}"), subject.as_str())?;

    let step = format!("accept the plaintext room {subject}");
    let changed = sealer.accept_plaintext(subject).await.during(&step)?;
    if changed {
        check_saved(&sealer, &step).await?;
    }
    let words = || match changed {
        true => format!("accepted: {readers}"),
        false => format!("nothing to accept: this key store refuses no plaintext room {subject}"),
    };
    out.json_or_text("plaintext_accepted", || json!({ "subject": subject.as_str(), "changed": changed }), words)
}

/// Fails if what the user has accepted is kept only in memory, and so ends with this command.
async fn check_saved(sealer: &Sealer, step: &str) -> Result<()> {
    if sealer.is_lasting().await.during(step)? {
        return Ok(());
    }
    let failure = Failure::local(format!("{step}: the key store cannot be written, so nothing has changed"));
    Err(failure.remedy("make the key store writable, and run the same command again"))
}

async fn list_rooms(cx: &Context, filter: Option<&SubjectFilter>, limit: u32, all: bool, out: Output) -> Result<()> {
    let client = &cx.client;
    if all && let Some((rooms, has_more)) = usage::list(client, filter, limit as usize).await.during("list rooms")? {
        return print_rooms_of_all_users(client, &rooms, has_more, out).await;
    }
    let RoomPage { rooms, token, left_out } = page(client, filter, String::new(), limit, all).await?;
    succession::warn_of_earlier_key(cx).await;
    let marks = own_role::admin_warnings(client, &rooms).await;
    let marked = rooms.iter().zip(marks.iter().copied());
    if out.json {
        let list: Vec<_> = marked.map(|(room, mark)| room_json_with_warnings(room, mark)).collect();
        return out.object("room_list", json!({ "rooms": list, "more": !token.is_empty(), "left_out": left_out }));
    }
    out.table(&COLUMNS, &marked.map(|(room, mark)| room_row(room, mark, out)).collect::<Vec<_>>())?;
    own_role::warn_if_only_admin(&rooms, &marks, out);
    if left_out > 0 {
        out.hint(format!(
            "not shown: {} created by `unibusctl check` or `unibusctl bench`; use --all to include such test rooms",
            count(left_out as u64, "room")
        ));
    }
    print_list_footer(rooms.len(), !token.is_empty(), out);
    Ok(())
}

/// Prints the rooms of all users for an admin of the cluster.
async fn print_rooms_of_all_users(client: &Client, usages: &[RoomUsage], has_more: bool, out: Output) -> Result<()> {
    let rooms: Vec<Room> = usages.iter().map(|usage| usage.room.clone().unwrap_or_default()).collect();
    let marks = own_role::admin_warnings(client, &rooms).await;
    let found = rooms.iter().zip(marks.iter().copied()).zip(usages);
    if out.json {
        let list = found.map(|((room, mark), usage)| {
            let mut value = room_json_with_warnings(room, mark);
            value["admins"] = json!(usage.admins);
            value["creator"] = json!(Some(&usage.creator).filter(|creator| !creator.is_empty()));
            value
        });
        return out.object("room_list", json!({ "rooms": list.collect::<Vec<_>>(), "more": has_more, "left_out": 0 }));
    }
    let rows: Vec<_> =
        found.map(|((room, mark), usage)| [room_row(room, mark, out), vec![usage.admins.join(",")]].concat()).collect();
    out.table(&[&COLUMNS[..], &[("admins", 1)]].concat(), &rows)?;
    own_role::warn_if_only_admin(&rooms, &marks, out);
    print_list_footer(rows.len(), has_more, out);
    Ok(())
}

fn room_json_with_warnings(room: &Room, mark: Option<AdminWarning>) -> Value {
    let mut value = room_json(room);
    value["only_admin"] = (mark == Some(AdminWarning::OnlyAdmin)).into();
    value["admin_key_replaced"] = (mark == Some(AdminWarning::ReplacedKey)).into();
    value
}

fn room_row(room: &Room, mark: Option<AdminWarning>, out: Output) -> Vec<String> {
    vec![
        room.subject.clone(),
        own_role::role_text(room, mark, out),
        room.head.to_string(),
        room.members.to_string(),
        bytes(room.size_bytes),
        format!("s{}", room.shard),
        format_room_policy(room),
    ]
}

fn print_list_footer(shown: usize, has_more: bool, out: Output) {
    if shown == 0 {
        out.notify("no rooms that you may read\nnext: unibusctl room create SUBJECT");
    } else if has_more {
        out.notify(format!("showing only {}; raise --limit to see more", thousands(shown as u64)));
    }
}

async fn print_room_info(client: &Client, subject: &Subject, out: Output) -> Result<()> {
    let found = futures::try_join!(usage::find(client, subject), client.quotas());
    let ((room, admins), quotas) = found.during(format!("room {subject}"))?;
    let quota = quotas.of_room(subject.as_str());
    let is_full = quotas.limit(subject.as_str(), room.policy).is_some_and(|limit| room.size_bytes > limit);
    let mark = own_role::admin_warning(client, &room).await;
    if out.json {
        let mut value = room_json_with_warnings(&room, mark);
        value["quota"] =
            quota.map(|it| json!({ "filter": it.filter, "room_bytes": it.size_bytes, "full": is_full })).into();
        if let Some(admins) = admins {
            value["admins"] = admins.into();
        }
        return out.object("room", value);
    }
    let leader = if room.leader == 0 { "none".into() } else { fetch_node_name(client, room.leader).await };
    let row = |name: &str, value: String| vec![name.to_owned(), value];
    let mut rows = vec![
        row("subject", room.subject.clone()),
        row("id", room_id(&room)),
        row("policy", format_room_policy(&room)),
        row("your role", own_role::role_text(&room, mark, out)),
        row("kept", describe_retention(&room.policy.unwrap_or_default(), room.until_acked)),
        row("floor", room.floor.to_string()),
        row("head", room.head.to_string()),
        row("size", bytes(room.size_bytes)),
        row("members", room.members.to_string()),
        row("roster height", room.roster_height.to_string()),
        row("shard", format!("s{}", room.shard)),
        row("leader", leader),
        row("created", rfc3339(room.created_ms)),
    ];
    let state = if is_full { "; the room is full, and publishers wait" } else { "" };
    rows.extend(quota.map(|it| row("quota", format!("{}, set for {}{state}", bytes(it.size_bytes), it.filter))));
    rows.extend(id_window_ms(&room).map(|ms| row("id window", exact_duration(ms))));
    rows.extend(admins.map(|admins| row("admins", admins.join(", "))));
    rows.extend(kind_of_keys(&room).map(|kind| row("keys", kind.into())));
    out.table(&FIELD_VALUE_COLUMNS, &rows)
}

/// Converts a room's settings and state to the JSON object that `--json` prints.
pub(super) fn room_json(room: &Room) -> Value {
    let policy = room.policy.unwrap_or_default();
    let retention = policy.retention.unwrap_or_default();
    json!({
        "id": room_id(room),
        "subject": room.subject,
        "policy": {
            "encrypt": policy.encrypt,
            "persist": policy.persist,
            "sign": policy.sign,
            "share_history": policy.share_history,
            "retention": {
                "max_age_ms": retention.max_age_ms,
                "max_bytes": retention.max_bytes,
                "max_messages": retention.max_messages,
                "until_acked": room.until_acked,
            },
        },
        "keys": kind_of_keys(room),
        "guests": room.guests,
        "id_window_ms": id_window_ms(room),
        "shard": room.shard,
        "floor": room.floor,
        "head": room.head,
        "roster_height": room.roster_height,
        "roster_hash": hex(&room.roster_hash),
        "members": room.members,
        "epoch": room.epoch,
        "created": rfc3339(room.created_ms),
        "size_bytes": room.size_bytes,
        "own_role": role_name(room.own_role()),
        "leader_node": room.leader,
    })
}

fn format_room_policy(room: &Room) -> String {
    let policy = room.policy.unwrap_or_default();
    let words = [
        if policy.encrypt { "encrypted" } else { "plaintext" },
        if policy.persist { "stored" } else { "ephemeral" },
        if policy.sign { "signed" } else { "" },
        if policy.share_history { "history shared" } else { "" },
        if room.guests { "guests" } else { "" },
    ];
    words.into_iter().filter(|word| !word.is_empty()).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use unibus_proto::v1::{RoomPolicy, RoomRole};

    use super::*;

    #[test]
    fn room_shape() {
        let room = Room {
            room_id: vec![0xab; 16].into(),
            subject: "ops.dpkg".into(),
            policy: Some(RoomPolicy { persist: true, ..RoomPolicy::default() }),
            head: 4711,
            own_role: RoomRole::Reader.into(),
            ..Room::default()
        };
        let value = room_json(&room);
        assert_eq!(value["id"], "ab".repeat(16));
        assert_eq!(value["head"], 4711);
        assert_eq!(value["own_role"], "reader");
        assert_eq!(value["created"], "1970-01-01T00:00:00.000Z");
        assert_eq!(format_room_policy(&room), "plaintext,stored");
        assert_eq!(value["policy"]["retention"]["max_bytes"], 0);
    }
}
