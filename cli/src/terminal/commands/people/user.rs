//! The `user` commands, which add, list and change users, and the command `whoami`.

use std::path::Path;

use serde_json::{Value, json};
use unibus_client::Client;
use unibus_client::e2e::ReplacedKey;
use unibus_host::files::PublicCard;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::Handle;
use unibus_proto::principal::Principal;
use unibus_proto::v1::{User, UserRole, UserStatus};

use super::{grant, invitation, succession};
use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::{Column, FIELD_VALUE_COLUMNS, Output, hex, thousands};
use crate::base::time::rfc3339;
use crate::base::warning::WarningCode;
use crate::operations::Summary;
use crate::operations::cluster::node::fetch_node_name;
use crate::operations::people::invitation::refuse_invited_name;
use crate::operations::people::root;
use crate::operations::people::user::{KeyChanges, fingerprint, pin_key, role_name, set_role, status_name};
use crate::session::{During, Session, sealer};
use crate::terminal::args::{Global, UserAddArgs, UserCommand};
use crate::terminal::context;

const COLUMNS: [Column<'_>; 6] =
    [("handle", 0), ("role", 0), ("status", 0), ("added", 1), ("key fingerprint", 3), ("key replaced", 2)];

/// Runs a `user` command, and returns the exit code.
pub async fn run(command: &UserCommand, global: &Global, out: Output) -> Result<u8> {
    match command {
        UserCommand::Role { handle, role } => {
            let cx = &context(global, out)?;
            let changed = set_role(cx, handle, *role).await?;
            print_changed_user(
                &cx.client,
                &changed.user,
                json!({ "missing": changed.missing }),
                &changed.summary(),
                out,
            )
            .await
        }
        UserCommand::Revoke { handle, dry_run } => succession::revoke(handle, *dry_run, global, out).await,
        UserCommand::HandOver(args) => Box::pin(succession::hand_over(args, global, out)).await,
        UserCommand::Reinstate { handle } => Box::pin(succession::reinstate(handle, global, out)).await,
        UserCommand::Rekey(args) => Box::pin(succession::rekey(args, global, out)).await,
        UserCommand::Readmit { handle, key } => Box::pin(succession::readmit(handle, key, global, out)).await,
        UserCommand::Invite(args) => invitation::invite(args, global, out).await.map(|()| Exit::Done.number()),
        UserCommand::Invitation(command) => invitation::run(command, global, out).await.map(|()| Exit::Done.number()),
        _ => add_list_or_show_user(command, global, out).await.map(|()| Exit::Done.number()),
    }
}

async fn add_list_or_show_user(command: &UserCommand, global: &Global, out: Output) -> Result<()> {
    if let UserCommand::Add(args) = command {
        return add_user(args, global, out).await;
    }
    let client = Session::open(global, out)?.client;
    match command {
        UserCommand::List { limit } => list_users(&client, limit.unwrap_or(usize::MAX), out).await,
        UserCommand::Info { handle } => {
            let user = client.user(handle).await.during(format!("user {handle}"))?;
            print_user(&user, KeyChanges::for_display(&client).await.of(&user), out)
        }
        _ => Ok(()),
    }
}

/// Parses a public key from hexadecimal `digits`, and pairs it with the user name `handle`.
fn parse_public_key(handle: &Handle, digits: &str) -> Result<PublicCard> {
    let mut user_key = [0; 32];
    // The value is not repeated, as it may be a secret key that was given by mistake.
    ::hex::decode_to_slice(digits.trim(), &mut user_key).map_err(|_| {
        Failure::usage(format!(
            "add user {handle}: --sign-pub: found {} characters that are not a public key, expected 64 hexadecimal \
             digits",
            digits.trim().chars().count()
        ))
    })?;
    Ok(PublicCard { handle: handle.clone(), user_key })
}

/// Loads the public key file `key`, and checks that it belongs to `handle`. `verb` names the `user` command in errors.
pub(super) fn load_public_key_file(verb: &str, handle: &Handle, key: &Path) -> Result<PublicCard> {
    let card = PublicCard::load(key).map_err(|error| {
        Failure::local(format!("{verb} user {handle}: --key {error}"))
            .remedy(format!("ask the user to run `unibusctl identity new {handle}` and send you {handle}.pub"))
    })?;
    if card.handle != *handle {
        let message = format!("{verb} user {handle}: {} is the public key file of {}", key.display(), card.handle);
        return Err(Failure::local(message).remedy(format!(
            "unibusctl user {verb} {} --key {}",
            card.handle,
            key.display()
        )));
    }
    Ok(card)
}

async fn add_user(args: &UserAddArgs, global: &Global, out: Output) -> Result<()> {
    let key = args.key.as_deref().unwrap_or(Path::new("FILE"));
    let card = match &args.sign_pub {
        Some(digits) => parse_public_key(&args.handle, digits)?,
        None => load_public_key_file("add", &args.handle, key)?,
    };
    let cx = &context(global, out)?;
    let client = &cx.client;
    let role = args.role.map_or(UserRole::Member, UserRole::from);
    let step = format!("add user {}", args.handle);
    refuse_invited_name(client, &args.handle).await.map_err(|failure| failure.during(&step))?;
    let answer = client.add_user(&card, role).await.during(&step).map_err(|failure| {
        match failure.code == ErrorCode::AlreadyExists.as_str() {
            true => failure.remedy(format!(
                "to see the user's current key, run `unibusctl user info {0}`; if that key was lost or stolen, \
                 replace it with: unibusctl user rekey {0} --key {1}",
                args.handle,
                key.display()
            )),
            false => failure,
        }
    })?;
    let user = answer.user.unwrap_or_default();
    if args.role.is_some() && user.role() != role {
        let [found, wanted] = [user.role(), role].map(role_name);
        let message =
            format!("add user {}: the user exists as {found}, expected {wanted}; nothing was changed", args.handle);
        return Err(Failure::local(message).remedy(format!("unibusctl user role {} {wanted}", args.handle)));
    }
    if user.status() == UserStatus::Revoked {
        let message = format!("add user {}: the user exists and is revoked; nothing was changed", args.handle);
        return Err(Failure::local(message).remedy(format!("unibusctl user reinstate {}", args.handle)));
    }
    pin_key(cx, &card).await?;
    let change = KeyChanges::for_display(client).await.of(&user);
    out.json_or_text(
        "user_add",
        || {
            let mut value = user_json(&user, change);
            value["created_now"] = answer.created.into();
            value
        },
        || card.fingerprint(),
    )?;
    let what = if answer.created { "added" } else { "was there already" };
    out.hint(format!(
        "{} {what} as {}\nnext: unibusctl room member add SUBJECT {0} --role reader",
        args.handle,
        role_name(user.role()),
    ));
    Ok(())
}

async fn list_users(client: &Client, limit: usize, out: Output) -> Result<()> {
    let mut users = client.list_users().await.during("list users")?;
    let total = users.len();
    users.truncate(limit);
    let changes = KeyChanges::for_display(client).await;
    if out.json {
        let list: Vec<_> = users.iter().map(|user| user_json(user, changes.of(user))).collect();
        return out.object("user_list", json!({ "users": list, "more": total > limit }));
    }
    let row = |user: &User| {
        vec![
            user.handle.clone(),
            role_name(user.role()).into(),
            status_name(user.status()).into(),
            rfc3339(user.created_ms),
            fingerprint(user),
            changes.of(user).map_or_else(|| "-".into(), |change| key_change_text(&change)),
        ]
    };
    out.table(&COLUMNS, &users.iter().map(row).collect::<Vec<_>>())?;
    if total > limit {
        out.notify(format!(
            "showing {} of {}; raise --limit to see more",
            thousands(limit as u64),
            thousands(total as u64)
        ));
    }
    Ok(())
}

fn print_user(user: &User, change: Option<ReplacedKey>, out: Output) -> Result<()> {
    if out.json {
        return out.object("user", user_json(user, change));
    }
    let row = |name: &str, value: String| vec![name.to_owned(), value];
    let mut rows = vec![
        row("handle", user.handle.clone()),
        row("role", role_name(user.role()).into()),
        row("status", status_name(user.status()).into()),
        row("added", rfc3339(user.created_ms)),
        row("key fingerprint", fingerprint(user)),
    ];
    rows.extend(change.map(|change| row("key replaced", key_change_text(&change))));
    out.table(&FIELD_VALUE_COLUMNS, &rows)
}

fn key_change_text(change: &ReplacedKey) -> String {
    format!("{} by {}", rfc3339(change.at_ms), change.by)
}

/// Prints a user after a change, and returns the exit code. JSON output also includes the fields of the object `more`.
pub(super) async fn print_changed_user(
    client: &Client,
    user: &User,
    more: Value,
    summary: &Summary,
    out: Output,
) -> Result<u8> {
    let mut value = user_json(user, KeyChanges::for_display(client).await.of(user));
    for (name, field) in more.as_object().into_iter().flatten() {
        value[name] = field.clone();
    }
    out.report("user", || value, summary).map(|()| summary.exit)
}

async fn publish_one_time_keys(client: &Client) -> Result<()> {
    sealer(client.clone())?.be_ready().await.during("publish one-time keys")
}

/// Runs `whoami`, which prints the signed-in user, device and profile.
pub async fn whoami(global: &Global, out: Output) -> Result<()> {
    let cx = &context(global, out)?;
    let me = cx.client.who_am_i().await.during("whoami")?;
    // Publish one-time keys now, so that the user can be sent the keys of a forward-secret room right after joining it.
    if let Err(failure) = publish_one_time_keys(&cx.client).await {
        out.warn(WarningCode::StepFailed.with(format!(
            "this device cannot receive the keys of forward-secret rooms yet, because it could not publish its own \
             public keys; run `unibusctl whoami` again to retry. The cause was: {}",
            failure.message
        )));
    }
    let others = sealer(cx.client.clone())?.replaced_keys().await.unwrap_or_else(|error| {
        out.warn(
            WarningCode::StepFailed.with(format!("cannot list the users whose keys were replaced: {}", error.message)),
        );
        Vec::new()
    });
    root::warn_if_replaced(cx).await;
    // The steps above have reported a key store that cannot be read.
    let root = cx.client.find_root().await.ok().flatten().map(|root| root.to_string());
    let chosen = cx.chosen;
    let identity = cx.client.identity();
    let fingerprint = identity.public_card().fingerprint();
    let user = cx.client.user(&identity.handle).await.during("whoami")?;
    let key_change = KeyChanges::for_display(&cx.client).await.of(&user);
    let device_expires = (identity.expires_ms != 0).then(|| rfc3339(identity.expires_ms));
    let grants = match global.verbose {
        true => cx.client.list_grants(Some(&Principal::User(identity.handle.clone()))).await.during("whoami")?,
        false => Vec::new(),
    };
    let grants: Vec<String> = grants.iter().flat_map(|of| &of.grants).map(grant::format_grant).collect();
    if out.json {
        return out.object(
            "whoami",
            json!({
                "user": me.user,
                "device": hex(&me.device_id),
                "key_fingerprint": fingerprint,
                "key_replaced": key_change.as_ref().map(|change| rfc3339(change.at_ms)),
                "key_replaced_by": key_change.as_ref().map(|change| &change.by),
                "role": me.role,
                "root": root,
                "keys_to_compare": others.iter().map(|(user, _)| user.as_str()).collect::<Vec<_>>(),
                "grants": global.verbose.then_some(grants),
                "device_expires": device_expires,
                "token_expires": rfc3339(me.expires_ms),
                "node_id": me.node_id,
                "cluster_id": cx.client.cluster_id().to_string(),
                "profile": chosen.map(|chosen| &chosen.name),
                "profile_source": chosen.map_or("environment", |chosen| chosen.source.as_str()),
                "identity_file": chosen.map(|chosen| chosen.profile.identity.display().to_string()),
                "credentials": cx.credentials.source(),
            }),
        );
    }
    let node = fetch_node_name(&cx.client, me.node_id).await;
    let row = |name: &str, value: String| vec![name.to_owned(), value];
    let mut rows = vec![
        row("user", me.user),
        row("key fingerprint", fingerprint),
        row("role", me.role),
        row("device", hex(&me.device_id)),
        row("device expires", device_expires.unwrap_or_else(|| "never".into())),
        row("cluster", cx.client.cluster_id().to_string()),
        row("answered by", node),
        row("token expires", rfc3339(me.expires_ms)),
    ];
    match chosen {
        Some(chosen) => rows.extend([
            row("profile", format!("{} (by {})", chosen.name, chosen.source.as_str())),
            row("identity", chosen.profile.identity.display().to_string()),
        ]),
        None => rows.push(row("credentials", cx.credentials.source().into())),
    }
    rows.extend(root.map(|root| row("root", root)));
    rows.extend(key_change.map(|change| row("key replaced", key_change_text(&change))));
    rows.extend(others.iter().map(|(user, key)| {
        let since = format!("{user} has another key now; {} signed the change on {}", key.by, rfc3339(key.at_ms));
        row(
            "compare",
            format!(
                "{since}; to verify the new key, ask {user} for their device id and run: unibusctl device verify ID \
                 {user}"
            ),
        )
    }));
    rows.extend(grants.into_iter().map(|grant| row("granted", grant)));
    out.table(&FIELD_VALUE_COLUMNS, &rows)
}

/// Converts a user's name, role, status and key details to the JSON object that `--json` prints.
fn user_json(user: &User, change: Option<ReplacedKey>) -> Value {
    json!({
        "handle": user.handle,
        "role": role_name(user.role()),
        "status": status_name(user.status()),
        "created": rfc3339(user.created_ms),
        "key_fingerprint": fingerprint(user),
        "key_replaced": change.as_ref().map(|change| rfc3339(change.at_ms)),
        "key_replaced_by": change.as_ref().map(|change| &change.by),
    })
}

#[cfg(test)]
mod tests {
    use unibus_host::files::Identity;
    use unibus_proto::v1::DeviceKind;

    use super::*;
    use crate::operations::people::user::RoleArg;

    #[test]
    fn card_of_somebody_else_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("bob.pub");
        let bob = Identity::generate("bob".parse().unwrap(), DeviceKind::Person, 1, |bytes| bytes.fill(3));
        bob.public_card().save(&key).unwrap();
        assert_eq!(load_public_key_file("add", &bob.handle, &key).unwrap(), bob.public_card());
        let rob = "rob".parse().unwrap();
        let failure = load_public_key_file("add", &rob, &key).unwrap_err();
        assert!(failure.message.contains("the public key file of bob"), "{}", failure.message);
        assert!(failure.remedy.is_some_and(|remedy| remedy.starts_with("unibusctl user add bob --key")));
        let none = dir.path().join("none.pub");
        assert!(
            load_public_key_file("rekey", &rob, &none)
                .unwrap_err()
                .remedy
                .is_some_and(|remedy| remedy.contains("identity new rob"))
        );
    }

    #[test]
    fn user_shape_has_the_fingerprint_that_the_card_shows() {
        let bob = Identity::generate("bob".parse().unwrap(), DeviceKind::Person, 1, |bytes| bytes.fill(3));
        let user = User {
            handle: "bob".into(),
            user_key: bob.public_card().user_key.to_vec().into(),
            role: UserRole::from(RoleArg::Admin).into(),
            status: UserStatus::Active.into(),
            ..User::default()
        };
        let value = user_json(&user, None);
        assert_eq!(value["key_fingerprint"], bob.public_card().fingerprint());
        assert_eq!((value["role"].as_str(), value["status"].as_str()), (Some("admin"), Some("active")));
    }
}
