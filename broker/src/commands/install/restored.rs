//! The steps of `install` that only a restored or recovered cluster has: a profile for new certificate authorities, and
//! the opening.

use std::fs;
use std::io;
use std::path::Path;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use unibus_host::files::{self, CredentialBundle, PUBLIC_MODE, Profile, read_credential_text, rewrite};
use unibus_proto::restore::marked_in;

use super::list_client_addresses;
use crate::commands::args::Install;
use crate::commands::ctl::{self, Completion, Ctl};
use crate::setup::plan::{self, HostList};
use crate::setup::{bundle, tls};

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
    let copied = bundle::read(&source).and_then(|pem| rewrite(&ca, &pem, PUBLIC_MODE));
    copied.map_err(|error| format!("copy {} to {}: {error}", source.display(), ca.display()))?;
    let identity = former.identity.with_file_name(format!("{name}.identity"));
    let linked = link_identity(&former.identity, &identity);
    linked.map_err(|error| format!("link {} to {}: {error}", identity.display(), former.identity.display()))?;
    let profile = Profile::new(identity, ca, nodes);
    profile.save(&files::profile_path(&config, &name)).map_err(|error| error.to_string())?;
    eprintln!(
        "added the profile {name}, with the identity of {former_name} and the new certificate authority. Unless this \
         is a rehearsal, select it: unibusctl profile use {name}"
    );
    Ok(())
}

/// Makes `link` a second name of the identity file `original` in the same folder, with its own copies of the files beside
/// it. A root that is replaced in a rehearsal then stays unchanged for the live cluster.
fn link_identity(original: &Path, link: &Path) -> io::Result<()> {
    let target = Path::new(original.file_name().unwrap_or_default());
    // An earlier rehearsal may have left the link.
    if fs::read_link(link).ok().as_deref() != Some(target) {
        std::os::unix::fs::symlink(target, link)?;
    }
    for path_beside in [files::root_path, files::trust_path, files::head_path] {
        fs::remove_file(path_beside(link)).ok();
        if path_beside(original).exists() {
            fs::copy(path_beside(original), path_beside(link))?;
        }
    }
    Ok(())
}

/// Returns whether a restore has given the cluster another certificate authority than `bundle` has.
pub(super) fn has_other_authority(bundle: &CredentialBundle, ctl: &Ctl) -> bool {
    let last_restore = |pem: &str| {
        CertificateDer::pem_slice_iter(pem.as_bytes())
            .flatten()
            .filter_map(|authority| marked_in(&authority).pop())
            .max()
    };
    read_credential_text(&ctl.profile.ca).is_ok_and(|trusted| last_restore(&trusted) != last_restore(&bundle.ca))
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
