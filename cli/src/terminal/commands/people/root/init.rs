//! The command `trust init`, which creates or replaces the cluster's root of trust.
//!
//! The root's bundle is saved before the cluster hears of it. A repeated run therefore finds the bundle, and continues
//! with the same key.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde_json::json;
use unibus_client::{Client, Ending, ErrorCode};
use unibus_host::files::{CredentialBundle, Identity, Root};
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{DeviceKind, RoomRole, User, UserStatus};

use super::existing::{Existing, Outcome, sign_earlier_ends};
use super::{rooms, takeover};
use crate::base::exit::{Exit, Failure, Happened, Result};
use crate::base::output::Output;
use crate::base::random::fill;
use crate::base::time::now_ms;
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::operations::people::bundle::record_addresses;
use crate::operations::people::ending::follow_up_as;
use crate::operations::people::root::{REPLACE_ROOT_ADVICE, remove_replaced_root, save_beside};
use crate::operations::people::service::shares_certificate;
use crate::operations::people::succession::try_list;
use crate::session::During;
use crate::terminal::args::{Global, TrustInitArgs};
use crate::terminal::confirm_loss;
use crate::terminal::context;

const STEP: &str = "set up the root";
const ROOT_USER_NAME: &str = "recovery";

/// Runs `trust init`, which creates or replaces the cluster's root of trust, and adds to the access log the users
/// whom it lacks.
pub async fn init(args: &TrustInitArgs, global: &Global, out: Output) -> Result<Exit> {
    let cx = &context(global, out)?;
    let client = &cx.client;
    // Only admins may list the users, so anybody else stops here.
    let users = client.list_users().await.during(STEP)?;
    match Box::pin(client.migrate_certificates()).await {
        Ok(true) => out.hint("began the access log from the certificates of the cluster's root"),
        Ok(false) => {}
        // An admin without a certificate can still take over.
        Err(error) if args.replace && error.code == ErrorCode::Forbidden => {}
        Err(error) => return Err(error).during(STEP),
    }
    let own_root = client.find_root().await.during(STEP)?;
    let reported_root = client.cluster_root().await.during(STEP)?;
    let reported_root = reported_root.and_then(|root| root.fingerprint[..].try_into().ok()).map(Root);

    let default = if args.replace { "new-recovery.credentials" } else { "recovery.credentials" };
    let bundle_file = args.out.clone().unwrap_or_else(|| PathBuf::from(default));
    let marker = unfinished_marker(&bundle_file);
    let is_first_root = match args.replace {
        true => own_root.is_none(),
        false => reported_root.is_none() || (marker.exists() && bundle_file.exists()),
    };
    let existing = match is_first_root {
        true => Some(Box::pin(Existing::read_with_rooms(client, &users, out)).await?),
        false => None,
    };

    let (root, file) = match own_root.filter(|own| reported_root == Some(*own) && !args.replace && !is_first_root) {
        Some(root) => (root, None),
        None => {
            let existing = existing.as_ref();
            let creation =
                RootCreation { cx, args, file: &bundle_file, users: &users, own_root, reported_root, existing };
            (Box::pin(creation.run(global, out)).await?, Some(bundle_file.display().to_string()))
        }
    };
    let bus = super::bus_trusting_root(cx, root)?;
    let certificate = bus.client().root_certificate().await.during(STEP)?;
    let removal = remove_replaced_root(cx, &super::bus_for_removal(cx, root)?, own_root, None).await?;
    match super::identity_file(cx) {
        Some(_) if client.identity().root() == Some(root) => {}
        Some(identity) => save_beside(&identity, Some(root)).map_err(Failure::partly)?,
        None if own_root.is_none_or(|own| own == root) => {}
        None => out.warn(
            WarningCode::RootMismatch
                .with(format!("your credentials have the earlier root until you set UNIBUS_TRUST_ROOT={root}")),
        ),
    }
    // The creation of a root has already described it.
    if file.is_none() {
        out.hint(super::describe_root(&certificate));
    }

    let certified = match existing {
        Some(existing) => existing.sign(bus.client(), out).await,
        None => Box::pin(offer_missing_users(bus.client(), &users, global, out)).await,
    };
    let certified = certified.map_err(Failure::partly)?;
    Box::pin(sign_earlier_ends(bus.client(), &users)).await.map_err(Failure::partly)?;
    for user in holders(&users, &other_roots([own_root, reported_root], root)) {
        follow_up_as(cx, &bus, &[], &user, Ending::Access).await;
    }
    // The question about the first root has covered the spare admin.
    let consent = Global { yes: global.yes || is_first_root, ..global.clone() };
    let offered = match args.no_spare_admin {
        true => rooms::SpareAdminOutcome::default(),
        false => rooms::offer_spare_admin(&bus, &certificate, &removal.rooms, &consent, out)
            .await
            .map_err(Failure::partly)?,
    };
    if is_first_root {
        fs::remove_file(&marker).map_err(|error| file_failure(&marker, &error).partly())?;
    }

    let value = json!({
        "root": root.to_string(),
        "user": certificate.user.as_str(),
        "spare_admin": certificate.is_spare_admin,
        "credentials_file": file,
        "certified": certified.users,
        "uncertified": certified.left_out,
        "certified_rooms": certified.rooms,
        "rooms": offered.added,
    });
    out.json_or_text("trust_init", || value, || root.to_string())?;
    if args.no_spare_admin && certificate.is_spare_admin {
        out.warn_of_undone(
            WarningCode::KeptExisting
                .with("this root stays a spare admin of new rooms; to end that, also give --replace"),
        );
    }
    if let Some(file) = file {
        let others = match own_root.is_some_and(|own| own != root) {
            true => format!(
                ". Services need `unibusctl service refresh`, and people and agents run: unibusctl trust root {root} \
                 --replace"
            ),
            false => String::new(),
        };
        out.hint(format!("next: move {file} off this machine{others}"));
    }
    let is_complete = !removal.has_failed && certified.left_out.is_empty() && !offered.has_failed;
    Ok(if is_complete { Exit::Done } else { Exit::Partly })
}

/// Returns the path of the empty file that lies beside the bundle of a cluster's first root until the existing users and
/// rooms are certified. Only a run that finds it may certify rooms whatever their creators' rights.
fn unfinished_marker(bundle: &Path) -> PathBuf {
    let mut path = bundle.as_os_str().to_owned();
    path.push(".unfinished");
    path.into()
}

fn file_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::local(format!("{STEP}: {}: {error}", path.display()))
}

/// Adds the users whom the access log lacks, if the caller agrees. `all` are all users of the cluster.
async fn offer_missing_users(client: &Client, all: &[User], global: &Global, out: Output) -> Result<Outcome> {
    let missing = Existing::read_users(client, all, out).await?;
    if !missing.is_empty() {
        client.check_can_certify("certify users").await?;
        out.notify(missing.describe().join("\n"));
        if let Err(failure) = confirm_loss(global, out, "only the nodes report these keys and rights", "certify") {
            out.notify(format!("{}\nfirst revoke the users who do not belong there", failure.message));
            return Ok(missing.decline());
        }
    }
    missing.sign(client, out).await
}

/// Returns those of the `known` roots that are not `current`.
fn other_roots(known: [Option<Root>; 2], current: Root) -> Vec<Root> {
    known.into_iter().flatten().filter(|root| *root != current).collect()
}

/// Returns the names of the `users` whose keys are among `roots`.
fn holders(users: &[User], roots: &[Root]) -> Vec<Handle> {
    let holders = users.iter().filter(|user| roots.contains(&Root(sha256(&user.user_key))));
    holders.filter_map(|user| user.handle.parse().ok()).collect()
}

/// The inputs for creating a root of trust, or for finishing an interrupted creation.
struct RootCreation<'a> {
    cx: &'a Context,
    args: &'a TrustInitArgs,
    file: &'a Path,
    users: &'a [User],
    /// The root that the caller trusts so far.
    own_root: Option<Root>,
    /// The cluster's current root of trust as a node reports it, unverified. `None` if the node reports none.
    reported_root: Option<Root>,
    /// The users and rooms that the cluster's first root takes over. `None` for a replacement.
    existing: Option<&'a Existing>,
}

impl RootCreation<'_> {
    async fn run(&self, global: &Global, out: Output) -> Result<Root> {
        let client = &self.cx.client;
        let file = self.file.display();
        let saved = self.load_saved_bundle()?;
        let is_new = saved.is_none();
        let bundle = saved.unwrap_or_else(|| self.generate_root_bundle());
        let name = &bundle.identity.handle;
        let root = Root::of(&bundle.identity);
        let earlier = other_roots([self.own_root, self.reported_root], root);
        self.validate_new_root(root, &earlier)?;

        let revoked = holders(self.users, &earlier);
        for user in &revoked {
            Box::pin(warn_of_last_admin(self.cx, user)).await;
        }
        if self.reported_root == Some(root) {
            out.notify(format!("note: {file} has the cluster's root already, so no other root is created"));
        }
        if self.reported_root != Some(root) || self.existing.is_some() {
            out.notify(self.describe_consequences(name, &revoked));
            if let Some(reported) = self.reported_root.filter(|reported| *reported != root) {
                Box::pin(takeover::describe(client, self.own_root, reported))
                    .await?
                    .iter()
                    .for_each(|line| out.notify(line));
            }
            confirm_loss(global, out, &format!("the key of {name} will be the cluster's root"), name.as_str())?;
        }

        let marker = unfinished_marker(self.file);
        if self.existing.is_some() {
            fs::write(&marker, "").map_err(|error| file_failure(&marker, &error))?;
        }
        if is_new {
            bundle.save(self.file).map_err(|error| Failure::local(format!("{STEP}: {error}")))?;
        }
        let again = format!("keep {file}, and run the same command again to finish");
        let replaced = self.reported_root.filter(|reported_root| *reported_root != root);
        if let Err(failure) =
            client.create_root(&bundle.identity, !self.args.no_spare_admin, replaced).await.during(STEP)
        {
            if is_new && failure.happened == Happened::No && is_identity_unregistered(client, &bundle.identity).await {
                fs::remove_file(self.file).ok();
                fs::remove_file(&marker).ok();
                return Err(failure);
            }
            return Err(failure.partly().remedy(again));
        }
        let recorded = record_addresses(client, &bundle.identity, &bundle.nodes).await;
        recorded.map_err(|failure| failure.partly().remedy(again))?;
        out.hint(format!("the root is the key of user {name}, in {file} (secret: it cannot be recovered)"));
        revoked.iter().for_each(|user| out.hint(format!("{user} has no access any more")));
        Ok(root)
    }

    /// Fails unless `root` may become the cluster's root of trust. For example, replacing one of the `earlier` roots
    /// requires `--replace`, and a revoked root cannot be used again.
    fn validate_new_root(&self, root: Root, earlier: &[Root]) -> Result<()> {
        let client = &self.cx.client;
        let is_revoked = |user: &User| sha256(&user.user_key) == root.0 && user.status() == UserStatus::Revoked;
        let (found, remedy) = match (self.own_root, self.reported_root) {
            _ if self.users.iter().any(is_revoked) => (
                format!("{} has an earlier root, whose user is revoked", self.file.display()),
                "move that file away, and run the same command again".into(),
            ),
            _ if earlier.contains(&Root::of(client.identity())) => (
                "you are signed in with the root that would be replaced".into(),
                "run this command as another admin; `unibusctl user add NAME --key FILE --role admin` adds one".into(),
            ),
            (Some(own), Some(_)) if self.args.replace && earlier.is_empty() => (
                format!("{} has the current root {own}, which cannot replace itself", self.file.display()),
                "name a file for the next root with --out FILE; to finish an interrupted replacement, run: unibusctl trust \
                 init"
                    .into(),
            ),
            _ if earlier.is_empty() || self.args.replace => return Ok(()),
            (None, _) => ("another admin has just created a root".into(), "run the same command again".into()),
            (Some(own), None) => (
                format!("your credentials have the root {own}, but the cluster reports none"),
                "after a restore, give that root's bundle with --out FILE; if the bundle is lost, add --replace".into(),
            ),
            (Some(own), Some(_)) => (
                format!("your credentials have the root {own}, but the cluster reports another"),
                format!(
                    "{REPLACE_ROOT_ADVICE}   (if a restore has lost your root, add --replace \
                     --out ITS_BUNDLE instead)"
                ),
            ),
        };
        Err(Failure::local(format!("{STEP}: {found}; nothing was changed")).remedy(remedy))
    }

    fn describe_consequences(&self, name: &Handle, revoked: &[Handle]) -> String {
        let mut lines = vec![match self.args.no_spare_admin {
            true => format!(
                "{name} becomes an admin of the cluster.\nRooms get no spare admin: if a room's admins lose their \
                 keys, nobody can change its members."
            ),
            false => format!(
                "{name} becomes an admin of the cluster, and a spare admin of new rooms, which then outlive their \
                 creators' keys.\nWhoever has {} can read those rooms, also from backups. To decline this, add \
                 --no-spare-admin.",
                self.file.display()
            ),
        }];
        if self.existing.is_some() && !self.args.no_spare_admin {
            lines.push("It also joins the rooms that you administer, and can read their earlier messages.".into());
        }
        lines.extend(self.existing.iter().flat_map(|existing| existing.describe()));
        lines.extend(revoked.iter().map(|user| {
            format!("The earlier root, {user}, will be revoked. People and services must be given the new one.")
        }));
        lines.join("\n")
    }

    /// Loads the root's credential bundle that an earlier run has written. Returns `None` if the file does not exist.
    fn load_saved_bundle(&self) -> Result<Option<CredentialBundle>> {
        // Creating the directory of an unmounted stick would leave the root on the local disk.
        if let Some(folder) = self.file.parent().filter(|folder| *folder != Path::new("") && !folder.is_dir()) {
            let message = format!("{STEP}: the directory {} does not exist; nothing was changed", folder.display());
            return Err(Failure::local(message).remedy("mount or create it, or choose another file with --out"));
        }
        if self.file.symlink_metadata().is_err() {
            return Ok(None);
        }
        let found = match CredentialBundle::load(self.file) {
            Ok(bundle) if bundle.identity.root() != Some(Root::of(&bundle.identity)) => {
                format!("it is the bundle of {}, who is no root", bundle.identity.handle)
            }
            Ok(bundle) if bundle.identity.root() == self.own_root => return Ok(Some(bundle)),
            Ok(bundle) if shares_certificate(&bundle.ca, self.cx.credentials.ca()) => return Ok(Some(bundle)),
            Ok(_) => "it is the root of another cluster".into(),
            Err(error) => error.to_string(),
        };
        let message = format!("{STEP}: {} exists already and was not overwritten ({found})", self.file.display());
        Err(Failure::local(message).remedy("choose another file with --out, or move the existing file away"))
    }

    /// Generates the credentials of a new root of trust. Its user gets the first unused name of `recovery`,
    /// `recovery-2` and so on. The credentials include no room membership histories, because they may lie unused for
    /// years.
    fn generate_root_bundle(&self) -> CredentialBundle {
        let mut name = ROOT_USER_NAME.to_owned();
        let mut number = 1;
        while self.users.iter().any(|user| user.handle == name) {
            number += 1;
            name = format!("{ROOT_USER_NAME}-{number}");
        }
        let identity = Identity::generate(name.parse().expect("a handle"), DeviceKind::Person, now_ms(), fill);
        let root = Root::of(&identity);

        let Context { client, credentials, .. } = self.cx;
        let mut nodes = credentials.nodes().to_vec();
        nodes.extend(client.node_addresses().into_iter().filter(|node| !credentials.nodes().contains(node)));
        CredentialBundle::new(identity.with_root(Some(root)), credentials.ca().into(), nodes)
    }
}

/// Warns about the rooms that will have no working admin once the user `root` is revoked. It never fails, because
/// nothing may delay the replacement of a leaked root key.
async fn warn_of_last_admin(cx: &Context, root: &Handle) {
    let mut rooms = try_list(cx, root).await.unwrap_or_default();
    rooms.retain(|room| room.role() == RoomRole::Admin && room.other_admins.is_empty());
    if rooms.is_empty() {
        return;
    }
    let subjects: Vec<_> = rooms.iter().map(|room| room.subject.escape_debug().to_string()).collect();
    cx.warn(WarningCode::LastAdmin.with(format!(
        "{root} is the only working admin of {}. To keep these rooms, first run: \
         UNIBUS_CREDENTIALS_FILE=ITS_BUNDLE unibusctl user hand-over {root} --to {} --room SUBJECT\n\
         After the replacement, that needs `user reinstate {root}` before it and `user revoke {root}` after it, \
         which is unsafe if the bundle has leaked. Without the bundle, `unibusctl room remove SUBJECT --force` \
         frees a subject.",
        subjects.join(", "),
        cx.client.identity().handle
    )));
}

/// Returns whether it is certain that the cluster has no user with this identity.
async fn is_identity_unregistered(client: &Client, identity: &Identity) -> bool {
    match client.user(&identity.handle).await {
        Ok(user) => user.user_key != identity.user_key.as_bytes()[..],
        Err(error) => error.code == ErrorCode::UserNotFound,
    }
}
