//! The steps of `install` that only a restored or recovered cluster has: a profile for new certificate authorities, and
//! the opening.

use std::fs;
use std::path::Path;

use unibus_host::files::{self, PUBLIC_MODE, Profile, rewrite};
use unibus_proto::restore::marked_in;

use super::list_client_addresses;
use crate::commands::args::Install;
use crate::commands::ctl::{self, Completion, Ctl};
use crate::setup::plan::{self, HostList};
use crate::setup::tls;

/// Adds a profile for a plan whose authorities a restore has created, if no profile trusts them yet. It has the identity
/// of an existing profile. That profile stays as it is, because the restore may be a rehearsal.
pub(super) fn add_missing_profile(list: &HostList, out: &Path) -> Result<(), String> {
    let source = plan::client_ca_file(out).map_err(|error| error.to_string())?;
    let authorities = tls::load_chain(&source).map_err(|error| error.to_string())?;
    if authorities.iter().all(|authority| marked_in(authority).is_empty()) || Ctl::for_plan(out).is_ok() {
        return Ok(());
    }

    let nodes = list_client_addresses(list, out)?;
    let config = files::config_dir().unwrap_or_default();
    let profiles = ctl::load_profiles(&config);
    let has_address = |(_, profile): &&(String, Profile)| profile.nodes.iter().any(|node| nodes.contains(node));
    // Without any profile, the caller's error says how to add one.
    let Some((former_name, former)) = profiles.iter().find(has_address).or(profiles.first()) else { return Ok(()) };
    let mut name = format!("{former_name}-restored");
    for number in 2.. {
        if !files::profile_path(&config, &name).exists() {
            break;
        }
        name = format!("{former_name}-restored-{number}");
    }

    let ca = former.identity.with_file_name(format!("{name}.ca.crt"));
    let copied = fs::read(&source).and_then(|pem| rewrite(&ca, &pem, PUBLIC_MODE));
    copied.map_err(|error| format!("copy {} to {}: {error}", source.display(), ca.display()))?;
    let profile = Profile::new(former.identity.clone(), ca, nodes);
    profile.save(&files::profile_path(&config, &name)).map_err(|error| error.to_string())?;
    eprintln!(
        "added the profile {name}, with the identity of {former_name} and the new certificate authority. Unless this \
         is a rehearsal, select it: unibusctl profile use {name}"
    );
    Ok(())
}

/// Opens the closed cluster with `unibusctl trust open`, which asks the operator.
pub(super) fn open(ctl: &Ctl, args: &Install) -> Result<Completion, String> {
    eprintln!("the cluster was restored or recovered, and is still closed; opening it with `unibusctl trust open`");
    let opened = ctl.run_in_terminal(&["trust", "open", "--plan", &args.out.to_string_lossy()], args.yes);
    opened.map_err(|why| {
        format!(
            "the nodes run, but the cluster stays closed: {why}; to open it, run this command again on a terminal, or \
             with --yes"
        )
    })
}
