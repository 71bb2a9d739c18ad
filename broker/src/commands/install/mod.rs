//! `unibus-node install`: gives the nodes of `cluster.toml` their bundle, and does whatever else it takes until they
//! run as that file says. The first run creates the cluster. Later ones carry out changes of the file or of the plan.
//!
//! Each step finds out from the plan, the hosts or the cluster whether it is due, so the command can be interrupted
//! anywhere and repeated.
//!
//! - `changes` compares the list with the plan and the cluster, and updates the plan;
//! - `hosts` is the part that needs ssh, with the scripts of `data_dir`;
//! - `wait` limits and explains every wait, and `readiness` says what the nodes are waited for;
//! - `first_admin` has the steps of a new cluster, and `restored` those after a restore or a recovery.
#![allow(clippy::disallowed_methods)] // A tool for operators: files and time.

mod changes;
mod data_dir;
mod first_admin;
mod hosts;
mod readiness;
mod restored;
mod wait;

use std::collections::BTreeMap;
use std::path::Path;

use unibus_host::files::{CredentialBundle, PUBLIC_MODE, read_credential_text, rewrite, warn_if_exposed};
use unibus_host::input::address;
use unibus_proto::reason::Reason;

use self::changes::Changes;
pub(super) use self::first_admin::{ROOT_FILE, ROOT_UNFINISHED_FILE};
use self::hosts::Hosts;
use self::readiness::{describe_unready_nodes, wait_until_running, wait_until_safe_to_restart};
use self::wait::wait;
use super::args::Install;
use super::ctl::{ClusterView, Completion, Ctl, PARTIAL_EXIT_CODE};
use super::write_bundle::{self, BundleSource};
use crate::env::SystemRng;
use crate::setup::bundle::{self, Bundle};
use crate::setup::plan::{self, EDITION_FILE, HostList, Ledger, PackOptions};

/// The edition of the bundle that each node is to run from, by the node's name.
type Editions = BTreeMap<String, String>;

/// Runs `install`. If it has succeeded but leaves steps to the operator, the process exits as `unibusctl` does then.
pub(super) fn run(args: &Install) -> Result<(), String> {
    let mut left = Vec::new();
    let outcome = install(args, &mut left);
    left.iter().for_each(|step| eprintln!("left to do: {step}"));
    if outcome.is_ok() && !left.is_empty() {
        std::process::exit(PARTIAL_EXIT_CODE);
    }
    outcome
}

/// Takes all steps that are due, and adds those that only the operator can take to `left`.
fn install(args: &Install, left: &mut Vec<String>) -> Result<(), String> {
    let out = &args.out;
    let list = HostList::read(&args.cluster).map_err(|error| error.to_string())?;
    let ledger = plan::is_plan(out).then(|| Ledger::load(out)).transpose().map_err(|error| error.to_string())?;
    if let Some(bundle) = &args.bundle {
        let source = ledger.as_ref().map_or(BundleSource::New, BundleSource::Plan);
        write_bundle::check_bundle_destination(bundle, out, source)?;
    }
    let is_first = ledger.is_none() || first_admin::is_unfinished(out);
    let mut hosts = match args.bundle {
        Some(_) => Hosts::default(),
        None => Hosts::inspect(&list, ledger.as_ref(), out, is_first)?,
    };

    let admin = is_first.then(|| first_admin::prepare(args, &list, ledger.as_ref())).transpose()?;
    restored::add_missing_profile(&list, out)?;
    let ctl = Ctl::for_plan(out)?;
    let view = if is_first { None } else { ctl.follow_view(open_and_view(&ctl, args, left)?)? };
    // The plan may only now have learnt that the node on a host was removed.
    hosts.check_again(out)?;
    let changes = Changes::find(&list, view.as_ref(), out)?;
    hosts.require_reached(&changes.names())?;
    changes.confirm(args)?;
    ctl.update_profile(&changes.new_client_addresses(), &[])?;
    changes.update_plan(&list, out)?;
    update_trusted_authorities(&ctl, out)?;

    let holders = view.iter().flat_map(|view| &view.members).filter(|member| member.keeps_its_name());
    let spares_from = holders.map(|member| (member.name.clone(), member.spares_from)).collect();
    let packing = PackOptions { admin, spares_from, ..PackOptions::default() };
    let is_plan_current = is_first || view.is_some() || args.cluster_is_down;
    let Some(mut editions) = deploy(args, &mut hosts, &packing, is_plan_current)? else { return Ok(()) };
    hosts.restart_unready_nodes()?;
    let view = wait_for_cluster(&ctl, &hosts, args, left)?;
    hosts.withdraw_permission_to_form()?;

    // Only the cluster knows which moves it has yet to record, as after an interrupted run.
    plan::follow_cluster(&view.members, out).map_err(|error| error.to_string())?;
    let confirmed = changes;
    let changes = Changes::find(&list, Some(&view), out)?;
    if !confirmed.include(&changes) {
        changes.confirm(args)?;
    }
    changes.update_plan(&list, out)?;
    ctl.register_spares(&view)?;
    if changes.move_nodes(&ctl, &hosts)? {
        let Some(renewed) = deploy(args, &mut hosts, &packing, true)? else { return Ok(()) };
        editions = renewed;
    }
    changes.add_nodes(&ctl, &hosts)?;

    let view = wait_until_running(&ctl, &hosts, &editions)?;
    if !ctl.register_spares(&view)? {
        eprintln!("note: no spares were registered; to let nodes heal a lost disk, run `unibusctl node spares`");
    }
    hosts.restart_for_new_settings(&view.statuses, |name| wait_until_safe_to_restart(&ctl, &hosts, name))?;
    let view = wait_until_running(&ctl, &hosts, &editions)?;
    left.extend(refresh_root_bundle(&ctl, &view, args).err());
    hosts.report_unreached()?;
    if is_first {
        first_admin::finish(&ctl, out)?;
    } else if view.lacks_root || out.join(ROOT_UNFINISHED_FILE).exists() {
        complete_access_log(&ctl, args, left)?;
    }
    let unready = Vec::from_iter(describe_unready_nodes(&view.statuses, &editions));
    let ready = editions.len() - unready.len();
    left.extend(unready);
    println!("{ready} of {} nodes are ready", list.cluster.node.len());
    Ok(())
}

/// Asks the cluster for its nodes, and first opens it if it is closed. The outer error says why it stays closed, and the
/// inner one why it does not answer.
fn open_and_view(ctl: &Ctl, args: &Install, left: &mut Vec<String>) -> Result<Result<ClusterView, String>, String> {
    match ctl.view() {
        Err(why) if Reason::Closed.is_in(&why) => {}
        answer => return Ok(answer),
    }
    if restored::open(ctl, args)? == Completion::Partial {
        left.push(
            "the steps that `unibusctl trust open` has named above. The cluster is open, so another run of this \
             command neither takes nor shows them"
                .into(),
        );
    }
    Ok(ctl.view())
}

/// Returns the addresses at which clients reach the cluster of the plan in `out`.
fn list_client_addresses(list: &HostList, out: &Path) -> Result<Vec<String>, String> {
    let plan = Ledger::load(out).and_then(|ledger| ledger.plan(out)).map_err(|error| error.to_string())?;
    let nodes = plan.nodes.into_iter().map(|node| node.client_address);
    let aliases = list.aliases.iter().map(|alias| address::join(alias, list.cluster.node[0].client_port));
    Ok(nodes.chain(aliases).collect())
}

/// Begins the access log of a cluster that is already in use, with a new root if it has none, or adds the users that the
/// log lacks. That vouches for those users, so `trust init` asks its questions.
fn complete_access_log(ctl: &Ctl, args: &Install, left: &mut Vec<String>) -> Result<(), String> {
    eprintln!("completing the root of trust with `unibusctl trust init`");
    let file = args.out.join(ROOT_FILE);
    let completion = ctl.run_in_terminal(&["trust", "init", "--out", &file.to_string_lossy()], args.yes);
    let completion = completion.map_err(|why| format!("the nodes are ready, but their root of trust is not: {why}"))?;
    if completion == Completion::Partial {
        left.push("the steps that `unibusctl trust init` has named above".into());
    }
    Ok(())
}

/// Gives the root's credential bundle the cluster's addresses and authorities, if the plan has that file and it lacks
/// them. The file is needed when all else is lost, and nothing would show before then that it has become useless.
/// The error is the step that remains.
fn refresh_root_bundle(ctl: &Ctl, view: &ClusterView, args: &Install) -> Result<(), String> {
    let file = args.out.join(ROOT_FILE);
    let bundle = CredentialBundle::load(&file);
    let is_current = |bundle: &CredentialBundle| {
        let mut nodes = view.members.iter().filter(|member| member.is_present());
        nodes.all(|node| bundle.nodes.contains(&node.client_address))
            && read_credential_text(&ctl.profile.ca).is_ok_and(|trusted| trusted.trim() == bundle.ca.trim())
    };
    if !file.exists() || bundle.as_ref().is_ok_and(is_current) {
        return Ok(());
    }

    let file = file.to_string_lossy();
    let command = ["service", "refresh", &file];
    // The command asks before it rewrites a bundle from before a restore with new authorities.
    let refreshed = match bundle.is_ok_and(|bundle| restored::has_other_authority(&bundle, ctl)) {
        true => ctl.run_in_terminal(&command, args.yes).map(drop),
        false => ctl.run_unconfirmed(&command).map(drop),
    };
    refreshed.map_err(|why| {
        format!(
            "refresh the root's bundle: {why}\nonce that is mended, run `unibusctl service refresh {file}`. If the \
             root was replaced, put the new root's bundle there"
        )
    })?;
    eprintln!("{file} has the cluster's current addresses and certificate authorities");
    Ok(())
}

/// Writes the plan's current bundles, and returns their editions. Returns `None` if the operator must now deploy one.
///
/// Over ssh, the plan was compared with the hosts' bundles. A file is written only if `is_plan_current`, that is, if the
/// cluster or the operator has said so.
fn deploy(
    args: &Install,
    hosts: &mut Hosts,
    packing: &PackOptions,
    is_plan_current: bool,
) -> Result<Option<Editions>, String> {
    let Some(path) = &args.bundle else { return hosts.deploy(&args.out, packing).map(Some) };
    let bundle = pack(&args.out, packing)?;
    let edition = edition_of(&bundle);
    if Bundle::load(path).is_ok_and(|written| edition_of(&written) == edition) {
        return Ok(Some(bundle.names().into_iter().map(|name| (name.to_owned(), edition.clone())).collect()));
    }

    if !is_plan_current {
        return Err(write_bundle::describe_uncompared_plan(path, &args.out));
    }
    plan::replace_file(path, bundle.to_line().as_bytes()).map_err(|error| error.to_string())?;
    warn_if_exposed(path);
    println!("wrote {}, which is secret", path.display());
    match first_admin::permission_to_form(&args.out) {
        Some(until) => eprintln!(
            "next: start the nodes from it, this once with UNIBUS_NODE_FORM_UNTIL={until}, and run this command again"
        ),
        None => eprintln!("next: deploy it, and run this command again. Changed settings need a restart of each node"),
    }
    Ok(None)
}

fn pack(out: &Path, packing: &PackOptions) -> Result<Bundle, String> {
    plan::pack(out, packing, &SystemRng::default()).map_err(|error| error.to_string())
}

fn edition_of(bundle: &Bundle) -> String {
    bundle.get(Path::new(EDITION_FILE)).unwrap_or_default().into()
}

/// Makes the admin's profile trust the same authorities as the plan, which differ while they are being replaced.
fn update_trusted_authorities(ctl: &Ctl, out: &Path) -> Result<(), String> {
    let source = plan::client_ca_file(out).map_err(|error| error.to_string())?;
    let planned = bundle::read(&source).map_err(|error| format!("read {}: {error}", source.display()))?;
    let path = &ctl.profile.ca;
    if bundle::read(path).is_ok_and(|trusted| trusted == planned) {
        return Ok(());
    }
    rewrite(path, &planned, PUBLIC_MODE).map_err(|error| format!("write {}: {error}", path.display()))?;
    eprintln!("{} has the new certificate authorities; all other clients need that file too", path.display());
    Ok(())
}

/// Waits until the cluster answers, and opens it if it is closed. Fails at once if it stays closed or refuses the admin.
fn wait_for_cluster(ctl: &Ctl, hosts: &Hosts, args: &Install, left: &mut Vec<String>) -> Result<ClusterView, String> {
    let describe_refusal = |why: String| {
        let profile = &ctl.profile_name;
        format!("the nodes run, but refuse the profile {profile}: {why}; once that is mended, run this command again")
    };
    wait(hosts, "the cluster", || match open_and_view(ctl, args, left) {
        Ok(Ok(view)) => Ok(Ok(view)),
        Ok(Err(why)) => ctl.find_refusal().map(describe_refusal).map(Err).ok_or(why),
        Err(stays_closed) => Ok(Err(stays_closed)),
    })?
}
