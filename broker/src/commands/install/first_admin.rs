//! The steps of `install` that only a new cluster has: its admin, plan and profile before the nodes start, and its root
//! afterwards.

use std::fs;
use std::path::{Path, PathBuf};

use jiff::{SignedDuration, Timestamp};
use unibus_host::files::{self, Identity, PUBLIC_MODE, Profile, PublicCard, rewrite};
use unibus_proto::id::Handle;
use unibus_proto::v1::DeviceKind;
use unibus_raft_store::env::{Clock, Rng};

use super::list_client_addresses;
use crate::commands::args::Install;
use crate::commands::ctl::{self, Ctl};
use crate::commands::plan::print_firewall_ports;
use crate::env::{SystemClock, SystemRng};
use crate::setup::bundle;
use crate::setup::config::read_text;
use crate::setup::plan::{self, HostList, Ledger, Tuning};

/// Name of the root's credential bundle in the plan.
pub(in crate::commands) const ROOT_FILE: &str = "recovery.credentials";
/// Name of the file that `unibusctl trust init` keeps beside [`ROOT_FILE`] until the access log has the cluster's users.
pub(in crate::commands) const ROOT_UNFINISHED_FILE: &str = "recovery.credentials.unfinished";
/// Name of a file that a plan has from its creation by `install` until the first installation is complete. It holds the
/// first admin's handle. No other plan lets blank nodes form a cluster, because that would hide the loss of all disks.
const UNFINISHED_FILE: &str = "unfinished";

/// Returns true if `install` has created the plan in `out`, and has not completed since.
pub(super) fn is_unfinished(out: &Path) -> bool {
    out.join(UNFINISHED_FILE).exists()
}

/// Returns the time until which blank nodes may form the cluster of the plan in `out`; `None` if it has formed before.
pub(super) fn permission_to_form(out: &Path) -> Option<String> {
    let is_new = is_unfinished(out) && !out.join(ROOT_FILE).exists();
    is_new.then(|| format!("{:.0}", Timestamp::now() + SignedDuration::from_hours(1)))
}

/// Creates the admin's identity, the plan and the admin's profile, as far as they do not exist. `ledger` is that of the
/// plan, if there is one. Returns the admin's public key.
pub(super) fn prepare(args: &Install, list: &HostList, ledger: Option<&Ledger>) -> Result<PublicCard, String> {
    let out = &args.out;
    let handle = choose_handle(args)?;
    let identity = std::path::absolute(format!("{handle}.identity")).map_err(|error| error.to_string())?;
    let config = files::config_dir().ok_or("write the admin's profile: neither XDG_CONFIG_HOME nor HOME is set")?;
    let profile = files::profile_path(&config, handle.as_str());
    ctl::find_program().ok_or("found no unibusctl beside this program or on the PATH")?;
    if let Some(other) = Profile::load(&profile).ok().filter(|other| other.identity != identity) {
        return Err(format!(
            "--admin: the profile {handle} exists, and signs in with {}; nothing was changed. Run this command in that \
             file's directory, choose another name, or run `unibusctl profile rm {handle}`",
            other.identity.display()
        ));
    }
    if ledger.is_none() && files::root_path(&identity).exists() {
        return Err(format!(
            "{} belongs to an installed cluster, but there is no plan in {}; nothing was changed. Pass that cluster's \
             plan with --out or, for another cluster, choose another name with --admin",
            identity.display(),
            out.display()
        ));
    }
    let planned_key = ledger.and_then(|ledger| ledger.admin.as_ref()).map(|admin| &*admin.user_key);
    let card = load_or_create_identity(&identity, &handle, planned_key)?;

    if ledger.is_none() {
        create_plan(list, &handle, out)?;
    }
    let nodes = list_client_addresses(list, out)?;
    let ca = copy_authority(&identity, out)?;
    Profile::new(identity, ca, nodes).save(&profile).map_err(|error| error.to_string())?;
    Ok(card)
}

fn choose_handle(args: &Install) -> Result<Handle, String> {
    let begun = read_text(&args.out.join(UNFINISHED_FILE)).ok().and_then(|text| text.trim().parse().ok());
    match (begun, args.admin.clone()) {
        (Some(begun), Some(asked)) if begun != asked => {
            Err(format!("--admin: found {asked}, expected {begun}, with whom this installation has begun"))
        }
        (Some(handle), _) | (None, Some(handle)) => Ok(handle),
        (None, None) => Err(format!(
            "there is no plan in {}; pass your cluster's plan with --out, or --admin NAME to install a new cluster",
            args.out.display()
        )),
    }
}

/// Returns the public key of the identity at `path`, and first creates that file if the plan has no key yet.
fn load_or_create_identity(path: &Path, handle: &Handle, planned_key: Option<&str>) -> Result<PublicCard, String> {
    if !path.exists() && planned_key.is_none() {
        let rng = SystemRng::default();
        let identity = Identity::generate(handle.clone(), DeviceKind::Person, SystemClock.now_ms(), |it| rng.fill(it));
        identity.save(path).map_err(|error| error.to_string())?;
        eprintln!("wrote {handle}.identity");
    }
    // An identity with a passphrase has its public key beside it.
    let card = Identity::load(path).map(|identity| identity.public_card());
    let card = card.or_else(|error| PublicCard::load(&path.with_extension("pub")).map_err(|_| error.to_string()))?;
    if card.handle != *handle || planned_key.is_some_and(|key| key != hex::encode(card.user_key)) {
        return Err(format!("{}: found another identity, expected that of the first admin, {handle}", path.display()));
    }
    Ok(card)
}

fn create_plan(list: &HostList, admin: &Handle, out: &Path) -> Result<(), String> {
    list.cluster.warnings().iter().for_each(|warning| eprintln!("warning: {warning}"));
    let create = || {
        let draft = plan::draft_with_restores(list, out, &SystemRng::default(), &Tuning::default(), None, &[])?;
        draft.add_file(UNFINISHED_FILE, format!("{admin}\n").as_bytes())?;
        draft.finish()
    };
    let plan = create().map_err(|error| error.to_string())?;
    eprintln!("wrote {}, with the keys of cluster {}", out.display(), plan.cluster);
    print_firewall_ports(&plan.nodes);
    Ok(())
}

/// Copies the clients' authority beside the identity, because the plan goes offline. Returns the copy's path.
fn copy_authority(identity: &Path, out: &Path) -> Result<PathBuf, String> {
    let source = plan::client_ca_file(out).map_err(|error| error.to_string())?;
    let path = identity.with_extension("ca.crt");
    let copied = bundle::read(&source).and_then(|pem| rewrite(&path, &pem, PUBLIC_MODE));
    copied.map_err(|error| format!("copy {} to {}: {error}", source.display(), path.display()))?;
    Ok(path)
}

/// Creates the root of the running cluster, and makes the admin's profile the default.
pub(super) fn finish(ctl: &Ctl, out: &Path) -> Result<(), String> {
    eprintln!("creating the root of trust");
    let root = out.join(ROOT_FILE);
    let commands: [&[&str]; 2] =
        [&["trust", "init", "--out", &root.to_string_lossy()], &["profile", "use", &ctl.profile_name]];
    for command in commands {
        ctl.run(command).map_err(|why| format!("{why}\nrun this command again to finish the installation"))?;
    }
    let unfinished = out.join(UNFINISHED_FILE);
    fs::remove_file(&unfinished).map_err(|error| format!("remove {}: {error}", unfinished.display()))?;

    eprintln!(
        "unibusctl now signs in as {}. Keep {} safe, and move {} offline: it holds the nodes' keys and the root, \
         which can read new rooms as their spare admin.\n\
         next: unibusctl service new NAME --new-room SUBJECT",
        ctl.profile_name,
        ctl.profile.identity.display(),
        out.display()
    );
    Ok(())
}
