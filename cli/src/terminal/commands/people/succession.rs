//! The commands `user revoke`, `hand-over`, `reinstate`, `rekey` and `readmit`, which end or restore a user's access,
//! or move it to another user or key.

use std::path::Path;

use serde_json::{Value, json};
use unibus_client::e2e::KeyStore;
use unibus_client::{Client, Ending, Error, ErrorCode, Handover, Unibus};
use unibus_host::files::{Identity, PublicCard};
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::subject::{Subject, matches};
use unibus_proto::v1::{Dependency, RoomRole, UserRole, UserStatus};

use super::user::{load_public_key_file, print_changed_user};
use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::{Output, count};
use crate::operations::Summary;
use crate::operations::people::succession::{
    self, ask_admins_advice, describe_dependencies, has_work, list, needs_successor, schedule_names,
};
use crate::operations::people::user::{KeyChanges, pin_key, record};
use crate::operations::people::{root, with_confirmation_status};
use crate::operations::rooms::role_name;
use crate::session::{During, bus, passphrase, sealer};
use crate::terminal::args::{Global, HandOverArgs, RekeyArgs};
use crate::terminal::context;

/// Runs `user revoke`, which ends a user's access. With `dry_run`, it only lists the rooms that would be affected.
pub async fn revoke(user: &Handle, dry_run: bool, global: &Global, out: Output) -> Result<u8> {
    let cx = &context(global, out)?;
    let client = &cx.client;
    if dry_run {
        return print_dry_run(user, &list(client, user).await?, out);
    }
    let revoked = succession::revoke(cx, user).await?;
    let more = json!({ "missing": revoked.missing, "rooms": revoked.rooms.as_deref().map(dependent_rooms_json) });
    print_changed_user(client, &revoked.user, more, &revoked.summary(), out).await
}

/// Runs `user hand-over`, which lets a successor take a user's place in that user's rooms.
pub async fn hand_over(args: &HandOverArgs, global: &Global, out: Output) -> Result<u8> {
    let HandOverArgs { handle: user, to, .. } = args;
    let cx = &context(global, out)?;
    let client = &cx.client;
    let caller = &client.identity().handle;
    let step = format!("hand over the rooms of {user}");
    client.user(to).await.during(&step)?;
    let mut rooms = list(client, user).await?;
    rooms.retain(|room| {
        let is_selected = args.room.as_ref().is_none_or(|filter| matches(filter.as_str(), &room.subject));
        // The caller's own rooms are visited again, because an interrupted run may not have given the keys.
        let is_done = is_other_admin(room, to) && !has_work(room) && !is_other_admin(room, caller) && caller != user;
        is_selected && needs_successor(room) && !is_done
    });
    if client.user(caller).await.during(&step)?.role() != UserRole::Admin {
        out.hint(format!("note: you see only your own rooms; an admin of the cluster sees all that depend on {user}"));
    }
    let outside = Box::pin(find_rooms_with_unreadable_jobs(client, &rooms, user, to)).await?;
    for room in outside.iter().filter(|_| args.dry_run || args.all_history) {
        out.notify(format!("note: the jobs of {room} need --all-history, with which {to} reads all its messages"));
    }
    if args.dry_run {
        return print_dry_run(user, &rooms, out);
    }

    let consequence = format!("{to} will take the place of {user} in these rooms, and can read all that {user} could:");
    cx.confirm(&(consequence + &describe_dependencies(&rooms)), to.as_str())?;
    let subjects = rooms.iter().filter_map(|room| room.subject.parse::<Subject>().ok());
    let (subjects, postponed): (Vec<_>, Vec<_>) =
        subjects.partition(|room| args.all_history || !outside.contains(room));
    let done = bus(client.clone())?.hand_over_with_history(user, to, &subjects, &outside).await;
    let mut done = with_retry_remedy(done, &step)?;
    for room in postponed {
        let message = format!(
            "{to} could not read the unfinished jobs from outside the membership of {user}, so the room is unchanged. To let \
             {to} read all its messages, repeat the command with --all-history; `consumer skip` and `consumer dead` give \
             jobs up instead"
        );
        done.left.push((room, Error::new(ErrorCode::Invalid, message)));
    }

    for (subject, error) in &mut done.left {
        let is_refused = matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::Forbidden);
        let room = rooms.iter().find(|room| room.subject == subject.as_str() && !is_other_admin(room, caller));
        if let Some(room) = room.filter(|_| is_refused) {
            error.message = ask_admins_advice(room, user, &format!("unibusctl user hand-over {user} --to {to}"));
        }
    }
    if !done.schedules.is_empty() && caller != to {
        out.hint(format!(
            "the schedules now publish as {caller}; to become their author, {to} runs: unibusctl schedule resume SUBJECT NAME"
        ));
    }
    print_handover(&done, out).map(|()| Exit::Done.number())
}

/// Returns the encrypted `rooms` in which the user `to` could not decrypt some unfinished jobs of the user `from` after
/// taking them over. Only rooms that the caller administers are examined.
async fn find_rooms_with_unreadable_jobs(
    client: &Client,
    rooms: &[Dependency],
    from: &Handle,
    to: &Handle,
) -> Result<Vec<Subject>> {
    let caller = &client.identity().handle;
    let mut found = Vec::new();
    for room in rooms.iter().filter(|room| room.is_encrypted && !room.consumers.is_empty()) {
        let manages = is_other_admin(room, caller) || (caller == from && room.role() == RoomRole::Admin);
        let Some(subject) = room.subject.parse::<Subject>().ok().filter(|_| manages) else { continue };
        let keys = sealer(client.clone())?;
        match Box::pin(keys.has_outside_jobs(&subject, from, to)).await {
            // Passing on the room's keys fails in the same way, and reports it.
            Err(error) if !error.is_transient() => {}
            answer => found.extend(answer.during(format!("look at the jobs of {subject}"))?.then_some(subject)),
        }
    }
    Ok(found)
}

/// Finds the `rooms` in which `user` has unfinished jobs that the user's new key cannot decrypt, and records them in
/// `done` as rooms that need further action.
pub async fn record_unreadable_jobs(
    client: &Client,
    rooms: &[Dependency],
    user: &Handle,
    done: &mut Handover,
) -> Result<()> {
    for room in Box::pin(find_rooms_with_unreadable_jobs(client, rooms, user, user)).await? {
        let message = format!(
            "{user} has unfinished jobs from outside its membership, which a new key cannot read. Before its workers start, \
             let it read all messages of the room, unless you just did: unibusctl room member share {room} {user} --all-history"
        );
        done.left.push((room, Error::new(ErrorCode::Forbidden, message)));
    }
    Ok(())
}

/// Runs `user reinstate`, which gives a revoked user access again.
pub async fn reinstate(user: &Handle, global: &Global, out: Output) -> Result<u8> {
    let cx = &context(global, out)?;
    let done = succession::reinstate(cx, user).await?;
    let left: Value =
        done.left.iter().map(|(subject, message)| json!({ "subject": subject, "message": message })).collect();
    let more = json!({ "missing": done.missing, "shared": done.shared, "left": left });
    print_changed_user(&cx.client, &done.user, more, &done.summary(), out).await
}

/// Runs `user rekey`, which replaces a user's key, so that all of the user's earlier devices lose access.
pub async fn rekey(args: &RekeyArgs, global: &Global, out: Output) -> Result<u8> {
    let user = &args.handle;
    let identity = args.identity.as_deref().map(|file| load_identity(user, file)).transpose()?;
    let card = args.key.as_deref().map(|file| load_public_key_file("rekey", user, file)).transpose()?;
    let card = card.or(identity.as_ref().map(Identity::public_card));
    let cx = &context(global, out)?;
    let client = &cx.client;
    let Some(card) = card.filter(|_| !args.dry_run) else {
        return print_dry_run(user, &list(client, user).await?, out);
    };

    let readmits = args.readmit || identity.is_some();
    let mut consequence =
        format!("all devices of {user} will permanently lose access; {user} can then sign in only with the new key");
    if readmits {
        consequence += &format!(", which takes over:{}", describe_dependencies(&list(client, user).await?));
    }
    cx.confirm(&consequence, user.as_str())?;
    let step = format!("rekey user {user}");
    refuse_current_key(client, &card, readmits, &step).await?;
    let answer = Box::pin(client.rekey_user(&card)).await.during(step)?;
    pin_key(cx, &card).await?;

    let mut done = if readmits {
        readmit_with_new_key(client, &card).await.map_err(Failure::partly)?
    } else {
        Handover::default()
    };
    if let Some((identity, file)) = identity.zip(args.identity.as_deref()) {
        Box::pin(resume_schedules_as(client, identity, file, &mut done)).await.map_err(Failure::partly)?;
    }

    let rooms = succession::list_and_follow_up(cx, user, Ending::Reported).await?;
    let more = json!({
        "missing": answer.missing,
        "rooms": rooms.as_deref().map(dependent_rooms_json),
        "handover": readmits.then(|| handover_json(&done)),
    });
    let changed = answer.user;
    let mut summary =
        Summary::line(record(&changed)).hint(format!("{user} now signs in only with the key {}", card.fingerprint()));
    if let Some(rooms) = rooms.filter(|rooms| !readmits && !rooms.is_empty()) {
        summary = summary.hint(format!("these rooms depend on {user}:{}", describe_dependencies(&rooms)));
    }
    let next = match (&args.identity, readmits) {
        (Some(file), _) => {
            format!("unibusctl profile add {user} --identity {} --ca FILE --node HOST:PORT", file.display())
        }
        (None, true) => format!("ask {user} to run: unibusctl schedule resume"),
        (None, false) => format!(
            "another admin of each room runs `unibusctl user readmit {user} --key {user}.pub`, and then {user} runs \
             `unibusctl schedule resume`"
        ),
    };
    let exit =
        print_changed_user(client, &changed, more, &with_confirmation_status(summary, &answer.missing, &next), out)
            .await?;
    print_handover_summary(&done, out).map(|()| exit)
}

/// Fails if the key on `card` is the user's already, because an admin who gives the stolen key's file by mistake must
/// not be told of a success. With `may_continue`, a key that has replaced another one is accepted, so that an
/// interrupted run can be repeated.
async fn refuse_current_key(client: &Client, card: &PublicCard, may_continue: bool, step: &str) -> Result<()> {
    let user = &card.handle;
    let before = client.user(user).await.during(step)?;
    if before.user_key != card.user_key[..] {
        return Ok(());
    }
    let is_revoked = before.status() == UserStatus::Revoked;
    let is_certified = client.certified(user, sha256(&card.user_key)).await.during(step)?.is_some();
    let is_replaced = KeyChanges::read(client).await?.of(&before).is_some();
    // Nodes revoke a user while they replace the key, so only the log tells an interrupted run from a revocation.
    if is_replaced && is_certified && (may_continue || is_revoked) {
        return Ok(());
    }

    let mut remedy = format!("after a theft, give the file of a new identity: unibusctl identity new {user}");
    if is_revoked {
        remedy += &format!("; to give this key access again: unibusctl user reinstate {user}");
    }
    let message = format!("{step}: {user} has this key already; nothing was changed");
    Err(Failure::of_code(ErrorCode::AlreadyExists, message).remedy(remedy))
}

fn load_identity(user: &Handle, file: &Path) -> Result<Identity> {
    let step = format!("rekey user {user}: --identity");
    let identity = Identity::load_with(file, || passphrase::read_existing(file))
        .map_err(|error| Failure::local(format!("{step} {error}")).remedy(passphrase::remedy(&error)))?;
    if identity.handle != *user {
        let message = format!("{step} {} belongs to {}", file.display(), identity.handle);
        return Err(Failure::local(message).remedy(format!("unibusctl identity new {user}")));
    }
    Ok(identity)
}

/// Signs a user's schedules again with the user's new `identity`, so that they keep firing. It first saves the caller's
/// root of trust next to the identity's `file`.
async fn resume_schedules_as(client: &Client, identity: Identity, file: &Path, done: &mut Handover) -> Result<()> {
    root::save_beside(file, client.find_root().await.during("look up the root")?)?;
    root::pass_head_on(client, file).await?;
    let bus = Unibus::with_store(client.as_user(identity), KeyStore::in_memory());
    let mut resumed = with_retry_remedy(bus.resume_schedules().await, "resume schedules")?;
    resumed.left.retain(|(room, _)| done.left.iter().all(|(other, _)| other != room));
    done.schedules = resumed.schedules;
    done.left.extend(resumed.left);
    Ok(())
}

/// Runs `user readmit`, which adds a user whose key was replaced to the caller's rooms again.
pub async fn readmit(user: &Handle, key: &Path, global: &Global, out: Output) -> Result<u8> {
    let card = load_public_key_file("readmit", user, key)?;
    let cx = &context(global, out)?;
    let client = &cx.client;
    let step = format!("readmit {user}");
    if client.user(user).await.during(&step)?.user_key != card.user_key[..] {
        let message = format!("{step}: {} is not the user's current key; nothing was changed", key.display());
        return Err(Failure::local(message).remedy("use the public key file that was given to `user rekey`"));
    }
    let consequence = format!("the key {} will read all that {user} could read in your rooms", card.fingerprint());
    cx.confirm(&consequence, user.as_str())?;
    pin_key(cx, &card).await?;
    print_handover(&readmit_with_new_key(client, &card).await?, out)?;
    out.hint(format!("next: ask {user} to run: unibusctl schedule resume"));
    Ok(Exit::Done.number())
}

/// Readmits a user with a new key to the rooms that the caller administers. Rooms of other admins are reported as
/// unfinished.
async fn readmit_with_new_key(client: &Client, card: &PublicCard) -> Result<Handover> {
    let user = &card.handle;
    let readmitted = Box::pin(bus(client.clone())?.readmit(user, sha256(&card.user_key))).await;
    let mut done = with_retry_remedy(readmitted, &format!("readmit {user}"))?;
    let rooms = list(client, user).await?;
    for room in rooms.iter().filter(|room| room.has_earlier_key) {
        let subject = room.subject.parse::<Subject>().ok();
        if let Some(subject) = subject.filter(|subject| done.left.iter().all(|(other, _)| other != subject)) {
            let remedy = ask_admins_advice(room, user, &format!("unibusctl user readmit {user} --key {user}.pub"));
            done.left.push((subject, Error::new(ErrorCode::Forbidden, remedy)));
        }
    }
    record_unreadable_jobs(client, &rooms, user, &mut done).await?;
    Ok(done)
}

/// Converts the error of an operation on many rooms to a failure. After a transient error, the failure says that the
/// command is partly done and should be run again.
fn with_retry_remedy(done: std::result::Result<Handover, Error>, step: &str) -> Result<Handover> {
    match &done {
        Err(error) if error.is_transient() => done
            .during(step)
            .map_err(|failure| failure.partly().remedy("run the same command again, which does the rest")),
        _ => done.during(step),
    }
}

fn is_other_admin(room: &Dependency, user: &Handle) -> bool {
    room.other_admins.iter().any(|admin| admin == user.as_str())
}

fn dependent_rooms_json(rooms: &[Dependency]) -> Value {
    let describe = |room: &Dependency| {
        json!({
            "subject": room.subject,
            "role": role_name(room.role()),
            "earlier_key": room.has_earlier_key,
            "other_admins": room.other_admins,
            "schedules": room.schedules,
            "suspended": room.suspended,
            "schedule_names": room.schedule_names,
            "consumers": room.consumers,
        })
    };
    rooms.iter().map(describe).collect()
}

fn print_dry_run(user: &Handle, rooms: &[Dependency], out: Output) -> Result<u8> {
    let row = |room: &Dependency| {
        let role = role_name(room.role()).to_owned();
        let cells =
            [room.subject.clone(), role, room.other_admins.join(", "), schedule_names(room), room.consumers.join(", ")];
        cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell }).to_vec()
    };
    if out.json {
        out.object("user_rooms", json!({ "handle": user.as_str(), "rooms": dependent_rooms_json(rooms) }))?;
    } else {
        let head = [("room", 0), ("role", 0), ("other admins", 0), ("schedules", 0), ("consumers", 0)];
        out.table(&head, &rooms.iter().map(row).collect::<Vec<_>>())?;
    }
    out.hint(format!("found {}; nothing was changed", count(rooms.len() as u64, "room")));
    Ok(Exit::Done.number())
}

fn handover_json(done: &Handover) -> Value {
    let subjects = |rooms: &[Subject]| rooms.iter().map(Subject::to_string).collect::<Value>();
    let named = |(room, name): &(Subject, String)| json!({ "subject": room.as_str(), "name": name });
    let left = |(room, error): &(Subject, Error)| json!({ "subject": room.as_str(), "message": error.message });
    json!({
        "rooms": subjects(&done.rooms),
        "schedules": done.schedules.iter().map(named).collect::<Value>(),
        "consumers": done.consumers.iter().map(named).collect::<Value>(),
        "lacking_keys": subjects(&done.lacking_keys),
        "left": done.left.iter().map(left).collect::<Value>(),
    })
}

/// Prints the result of transferring a user's rooms to a successor or to a new key. Fails if some rooms are unfinished.
pub fn print_handover(done: &Handover, out: Output) -> Result<()> {
    if out.json {
        out.object("handover", handover_json(done))?;
    }
    print_handover_summary(done, out)
}

/// Prints the text summary of transferring a user's rooms, for commands that print their own JSON. Fails if some rooms
/// are unfinished.
fn print_handover_summary(done: &Handover, out: Output) -> Result<()> {
    out.summary(&succession::handover_summary(done))?;
    succession::check_none_left(done)
}
