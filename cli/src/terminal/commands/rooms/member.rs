//! The `room member` commands, which list and change the members of a room.

use serde_json::{Value, json};
use unibus_client::Client;
use unibus_client::e2e::GivenHistory;
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;
use unibus_proto::v1::RoomMember;

use crate::base::exit::Result;
use crate::base::output::{Output, hex};
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::operations::rooms::member::{self, ChangedMember, Member, sharing_step};
use crate::operations::rooms::role_name;
use crate::session::{During, bus};
use crate::terminal::args::MemberCommand;

/// Runs a `room member` subcommand, which lists or changes a room's members, or shares earlier messages with one.
pub async fn run(cx: &Context, command: &MemberCommand, out: Output) -> Result<()> {
    let named = |subject: &Subject, user: &Handle| Member { subject: subject.clone(), user: user.clone() };
    match command {
        MemberCommand::List { subject } => list_members(&cx.client, subject, out).await,
        MemberCommand::Add { subject, user, role } => {
            print_member_change(member::add(cx, named(subject, user), (*role).into()).await?, out)
        }
        MemberCommand::Role { subject, user, role } => {
            print_member_change(member::set_role(cx, named(subject, user), (*role).into()).await?, out)
        }
        MemberCommand::Remove { subject, user } => {
            print_member_change(member::remove(cx, named(subject, user)).await?, out)
        }
        MemberCommand::Share { subject, user, all_history: true, .. } => {
            share_all_history(&cx.client, subject, user, out).await
        }
        MemberCommand::Share { subject, user, earlier_key, .. } => {
            let shared = member::share(cx, named(subject, user), *earlier_key).await?;
            let GivenHistory { keys, devices, missed } = shared.given;
            let value = json!({
                "subject": subject.as_str(),
                "user": user.as_str(),
                "keys": keys,
                "devices": devices,
                "missed": missed,
            });
            out.report("history", || value, &shared.summary())
        }
    }
}

fn print_member_change(changed: ChangedMember, out: Output) -> Result<()> {
    let value = json!({
        "subject": changed.member.subject.as_str(),
        "user": changed.member.user.as_str(),
        "role": role_name(changed.role),
        "sequence": changed.sequence,
        "closed_messages": changed.closed_messages,
    });
    out.report("member_change", || value, &changed.summary())?;
    changed.history.map(drop)
}

/// Runs `room member share --all-history`, which gives `user` the keys of all of the room's earlier messages.
async fn share_all_history(client: &Client, subject: &Subject, user: &Handle, out: Output) -> Result<()> {
    let keys = bus(client.clone())?.keys();
    let is_complete = Box::pin(keys.share_all_history(subject, user)).await.during(sharing_step(subject, user))?;
    let value = || json!({ "subject": subject.as_str(), "user": user.as_str(), "complete": is_complete });
    out.json_or_text("history", value, || format!("{user}\t{}", if is_complete { "all" } else { "some" }))?;
    if !is_complete {
        out.warn_of_undone(WarningCode::KeysNotShared.with(
            "this device could not pass on the keys of some messages. Unless the room is forward-secret, an admin \
             who reads them can repeat the command",
        ));
    }
    out.hint(format!("the consumers of {user} now deliver the jobs that they had set aside, and repeat no other"));
    Ok(())
}

async fn list_members(client: &Client, subject: &Subject, out: Output) -> Result<()> {
    let members = bus(client.clone())?.members(subject.as_str()).await.during(format!("members of room {subject}"))?;
    if out.json {
        let list: Vec<_> = members.iter().map(member_json).collect();
        return out.object("member_list", json!({ "subject": subject.as_str(), "members": list }));
    }
    let row = |member: &RoomMember| {
        let fingerprint = hex(&member.key_fingerprint);
        vec![member.user.clone(), role_name(member.role()).into(), member.since_sequence.to_string(), fingerprint]
    };
    out.table(
        &[("user", 0), ("role", 0), ("since", 1), ("key fingerprint", 2)],
        &members.iter().map(row).collect::<Vec<_>>(),
    )
}

fn member_json(member: &RoomMember) -> Value {
    json!({
        "user": member.user,
        "role": role_name(member.role()),
        "since_sequence": member.since_sequence,
        "key_fingerprint": hex(&member.key_fingerprint),
    })
}
