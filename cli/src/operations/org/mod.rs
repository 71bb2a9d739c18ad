//! `export` and `apply`, which describe a cluster's users, grants, quotas, rooms, members, schedules and consumers in
//! one TOML file, the organisation file.

mod apply;
mod check;
mod creators;
mod file;
mod filters;
mod harm;
mod ignored;
mod plan;
mod plan_id;
mod quotas;
mod read;
mod rehearsal;
mod root;
mod schedules;
mod size;

use std::collections::VecDeque;
use std::io;

use unibus_host::input::text;
use unibus_proto::id::Handle;

use crate::base::exit::{Exit, Failure, Happened, Result};
use crate::base::output::count;
use crate::base::summary::Remark;
use crate::base::warning::WarningCode;
use crate::operations::people::invitation::refuse_invited_names;
use crate::operations::people::root::{former_root_warning, warn_if_replaced};
use crate::operations::{Context, Summary};
use crate::session::During;
use apply::UnpinnedUsers;
use file::Org;
use plan::Plan;
use rehearsal::DryRun;

pub use plan::Removal;

/// The remedy for a file that exceeds a limit.
const SPLIT_REMEDY: &str = "split the file, and apply each part without --remove";

/// The options of `export`, which add parts that are omitted by default.
#[derive(Clone, Copy, Default)]
pub struct ExportOptions {
    /// If true, settings are exported even if they have their default value.
    pub all_settings: bool,
    /// Includes the bodies of encrypted schedules.
    pub with_bodies: bool,
}

/// The result of `export`: the cluster's users, grants, quotas and rooms, as far as the exporting user can see them.
pub struct Exported {
    /// The exported users, grants, quotas, consumers and rooms.
    pub org: Org,
    user: Handle,
    /// The parts of rooms that the user could not read or verify, such as `the members of room ops`.
    unread: Vec<String>,
}

impl Exported {
    /// Formats the export as TOML, without a final newline.
    pub fn to_toml(&self) -> Result<String> {
        let Self { org, user, unread } = self;
        let text = toml::to_string(org).map_err(|error| Failure::local(error.to_string()))?;
        let mut header = vec![format!("# Rooms that {user} may read, and the consumers of {user}.")];
        header.extend(
            unread.iter().map(|part| format!("# Left out, because {user} cannot read or verify them: {part}.")),
        );
        Ok(format!("{}\n\n{}", header.join("\n"), text.trim_end()))
    }
}

/// Reads the cluster's users, grants, quotas, rooms and consumers in the form of an organisation file.
pub async fn export(cx: &Context, ExportOptions { all_settings, with_bodies }: ExportOptions) -> Result<Exported> {
    let (mut org, _) = read::read_present_state(cx, None).await?;
    warn_if_replaced(cx).await;
    let mut unread = Vec::new();
    for (subject, room) in file::entries(&org.rooms) {
        unread.extend(room.members.is_none().then(|| format!("the members of room {subject}")));
        unread.extend(room.schedules.is_none().then(|| format!("the schedules of room {subject}")));
    }

    if !all_settings {
        org.rooms.iter_mut().flatten().for_each(|(_, room)| room.omit_defaults());
        filters::omit_inherited_consumers(&mut org);
    }
    if !with_bodies {
        schedules::omit_secret_bodies(&mut org);
    }
    if let omitted @ 1.. = schedules::count_without_body(&org) {
        let reason = if with_bodies { "this device cannot read them" } else { "to include them, add --with-bodies" };
        cx.notify(format!(
            "note: the file omits the encrypted bodies of {}; {reason}",
            count(omitted as u64, "schedule")
        ));
    }
    Ok(Exported { org, user: cx.client.identity().handle.clone(), unread })
}

/// A validated organisation file for `apply`, with the revoked users in it who should get their access back.
pub struct OrgFile {
    name: String,
    org: Org,
    /// The file as raw TOML, which distinguishes a field that is turned off from one that is omitted.
    written: toml::Table,
    reinstate: Vec<Handle>,
}

impl OrgFile {
    /// Parses and validates `content`, without contacting the cluster. `name` is the file's name for error messages.
    pub fn parse(name: &str, content: &[u8], reinstate: Vec<Handle>) -> Result<Self> {
        let text = text::decode(content).map_err(|error| unreadable(name, error.into()))?;
        if text.trim().is_empty() {
            return Err(Failure::usage(format!(
                "{name}: the input is empty, expected a file in TOML; nothing was changed"
            ))
            .remedy("check the command that wrote it; `unibusctl export` prints an example"));
        }
        size::check_complexity(&text)
            .map_err(|why| Failure::local(format!("{name}: {why}; nothing was changed")).remedy(SPLIT_REMEDY))?;
        let invalid = |why: String| {
            Failure::usage(format!("{name}: {why}; nothing was changed"))
                .remedy("`unibusctl export` prints an example of the file format")
        };
        let org = Org::parse(&text).map_err(invalid)?;
        let written = file::from_toml(&text).map_err(invalid)?;

        let is_active = |user: &str| file::get(&org.users, user).is_some_and(|user| !user.revoked);
        if let Some(user) = reinstate.iter().find(|user| !is_active(user.as_str())) {
            let why = format!("--reinstate {user}: {name} does not list {user} as an active user; nothing was changed");
            return Err(Failure::usage(why).remedy("list the user in [users], without `revoked = true`"));
        }
        Ok(Self { name: name.into(), org, written, reinstate })
    }
}

/// The failure for a file that cannot be read as text.
pub fn unreadable(name: &str, error: io::Error) -> Failure {
    let failure = Failure::local(format!("read {name}: {error}; nothing was changed"));
    if error.kind() == io::ErrorKind::FileTooLarge { failure.remedy(SPLIT_REMEDY) } else { failure }
}

/// The input of `apply`, which updates the cluster to match an organisation file.
pub struct ApplyInput {
    /// The file that describes the wanted state.
    pub wanted: OrgFile,
    /// The kinds of object that are removed if the file does not list them.
    pub remove: Vec<Removal>,
    /// If true, nothing is changed, and the result lists what would be changed or refused.
    pub dry_run: bool,
    /// The hash of the planned changes that a dry run has printed. If it is set, `apply` fails unless it would make
    /// exactly those changes.
    pub plan: Option<String>,
}

/// Updates the cluster to match an organisation file. `on_change` gets a description of each change as soon as it is
/// made, so the caller learns of it even if a later change fails.
pub async fn apply(cx: &Context, input: ApplyInput, on_change: impl FnMut(&str) -> Result<()>) -> Result<Applied> {
    let client = &cx.client;
    let OrgFile { name, org: mut wanted, written, reinstate } = input.wanted;
    let (present, origins) = read::read_present_state(cx, Some(&wanted)).await?;
    read::refuse_unknown_users(&present, &wanted).map_err(|why| {
        Failure::local(format!("{name}: {why}; nothing was changed")).remedy("add them to [users], with their keys")
    })?;

    for user in &reinstate {
        if let Some(warning) = former_root_warning(client, user).await {
            cx.warn(warning);
        }
    }
    let trusted_root = client.find_root().await.during("look up the root")?;
    let needless = ignored::list_needless_fields(&wanted, &present, trusted_root);
    let unmet = ignored::list_unmet_fields(&written, &present, trusted_root);
    let me = client.identity().handle.as_str();
    let contradictions = root::keep_root_user(client, &present, &mut wanted).await?;
    let mut plan = Plan::of(&present, &wanted, &input.remove, &reinstate, me);
    refuse_invited_names(client, &plan.new_users()).await.map_err(|failure| failure.during(&name))?;
    plan.notes.extend(needless.into_iter().map(|text| Remark::Warning(WarningCode::SettingIgnored.with(text))));
    plan.unresolved.extend(unmet.into_iter().chain(contradictions));
    Box::pin(creators::refuse_unentitled_rooms(client, &present, &wanted, &mut plan)).await?;
    let access_changes = Box::pin(harm::review_room_updates(client, &mut plan, &input.remove)).await?;
    let id = origins.id_of(&plan.changes, &present, client.cluster_id());
    if let Some(expected) = input.plan.as_ref().filter(|expected| **expected != id) {
        let message = format!(
            "{name}: the cluster or the file has changed since the dry run: found plan {id}, expected {expected:?}; \
             nothing was changed"
        );
        return Err(Failure::named("CONDITION_FAILED", message).remedy("make a new dry run, and look at its changes"));
    }
    cx.warn_or_refuse(plan.notes.iter().filter_map(|note| match note {
        Remark::Warning(warning) => Some(warning.clone()),
        _ => None,
    }))?;
    if !input.dry_run && !access_changes.is_empty() {
        cx.confirm_loss(&access_changes.join("; "), "apply")?;
    }
    let rehearsal = match input.dry_run {
        true => {
            let policy = client.status(None).await?.policy.unwrap_or_default();
            Some(DryRun::new(read::with_admin_grants(client, present.clone()).await?, policy, me))
        }
        false => None,
    };
    let rerun_remedy = match input.plan {
        Some(_) => "make a new dry run; it lists only the remaining changes",
        None => "run the same command again; it applies only the remaining changes",
    };
    let mut unpinned = UnpinnedUsers::default();
    let made = make_changes(cx, &mut plan, rehearsal, &mut unpinned, rerun_remedy, on_change).await;
    unpinned.pin(cx).await?;
    Ok(Applied { done: made?, plan, id, dry_run: input.dry_run })
}

/// Makes the changes of a plan in the cluster, or else in the model of a dry run, and returns their descriptions. A
/// refused change is added to the plan's unresolved ones. An unavailable cluster ends the run, with `rerun_remedy`.
async fn make_changes(
    cx: &Context,
    plan: &mut Plan,
    mut rehearsal: Option<DryRun<'_>>,
    unpinned: &mut UnpinnedUsers,
    rerun_remedy: &str,
    mut on_change: impl FnMut(&str) -> Result<()>,
) -> Result<Vec<String>> {
    let mut done = Vec::new();
    let mut batches: VecDeque<_> = match rehearsal {
        Some(_) => plan.changes.chunks(1).collect(),
        None => apply::batches(&plan.changes).collect(),
    };
    while let Some(batch) = batches.pop_front() {
        let change = &batch[0];
        let made = match &mut rehearsal {
            Some(rehearsal) => rehearsal.make(change).map_err(Failure::local),
            None => apply::apply_batch(cx, batch, unpinned).await,
        };
        match made {
            Ok(()) => {
                for change in batch {
                    on_change(&change.to_string())?;
                    done.push(change.to_string());
                }
            }
            Err(failure) if matches!(failure.exit, Exit::Unavailable | Exit::Unknown) => {
                let step = format!("{change}, after {}", count(done.len() as u64, "change"));
                let is_partly = failure.happened == Happened::No && !done.is_empty();
                let failure = if is_partly { Failure { happened: Happened::Partly, ..failure } } else { failure };
                return Err(failure.during(step).remedy(rerun_remedy));
            }
            // One by one, the other changes get through, and each refusal has its own reason.
            Err(_) if batch.len() > 1 => batch.rchunks(1).for_each(|single| batches.push_front(single)),
            Err(failure) => {
                let step = format!("{change}: ");
                plan.unresolved.push(format!("{step}{}", failure.message.trim_start_matches(&step)));
            }
        }
    }
    Ok(done)
}

/// The result of [`apply()`].
pub struct Applied {
    /// The changes that were made, or that a dry run would make.
    pub done: Vec<String>,
    /// All differences between the file and the cluster, including those that were not resolved.
    pub plan: Plan,
    /// A hash of the planned changes, which `apply --plan` takes to make exactly those changes.
    pub id: String,
    dry_run: bool,
}

impl Applied {
    /// Summarises the result for the user. It omits the individual changes and the warnings, which were already
    /// reported.
    pub fn summary(&self) -> Summary {
        let Plan { unresolved, kept, missing_tables, notes, .. } = &self.plan;
        let exit = if unresolved.is_empty() { Exit::Done } else { Exit::Partly }.number();
        let mut summary = Summary { exit, plan: Some(self.id.clone()), ..Summary::default() };
        summary.remarks.extend(notes.iter().filter(|note| !matches!(note, Remark::Warning(_))).cloned());
        for why in unresolved {
            summary = summary.hint(format!("cannot: {why}"));
        }
        for (kind, what) in kept {
            summary = summary.hint(format!("kept: {what} (--remove {kind})"));
        }
        for table in missing_tables {
            summary = summary.hint(format!(
                "kept: all of {table}, because the file lacks that table; to remove them, add the line [{table}]"
            ));
        }

        summary.hint(match self.done.len() {
            0 if unresolved.is_empty() => "nothing to change".into(),
            made @ 1.. if !self.dry_run => format!("{} made", count(made as u64, "change")),
            _ => "nothing was changed".into(),
        })
    }
}
