//! Renews the certificates of an existing plan, and replaces its certificate authorities in three steps. After each
//! step the files are copied to the hosts, and the running nodes reload them (`renewal.rs`).
//!
//! Each replacement creates a new generation of authorities. The nodes' folders trust all existing generations, and
//! their certificates come from the generation that the ledger names. A new authority is therefore trusted everywhere
//! before it issues anything.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use clap::ValueEnum;
use rcgen::KeyPair;
use unibus_broker_core::certificates::bundle::{self, Bundle};
use unibus_broker_core::certificates::certs::Authority;
use unibus_broker_core::certificates::tls;
use unibus_proto::id::{ClusterId, NodeId};

use super::error::{PlanError, invalid_value_error};
use super::folder::{certify_host, create_dir, generate_host_keys_and_certificates, replace_file, write_file};
use super::hosts::Host;
use super::ledger::Ledger;
use super::staging;
use super::staging::Staging;
use crate::setup::config;

/// The names of a cluster's two certificate authorities: one for the peer ports, and one for the client ports.
const AUTHORITY_NAMES: [&str; 2] = ["peer", "client"];

/// The action of `plan --renew`: issue new certificates, or take one step in replacing the certificate authorities.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Renewal {
    /// Issue new certificates for all nodes. After `--renew authorities`, the new certificate authorities sign them;
    /// this is step 2 of replacing the authorities
    Certificates,
    /// Step 1 of replacing the certificate authorities: create new ones, which are trusted alongside the old ones but
    /// sign no certificates yet
    Authorities,
    /// Step 3 of replacing the certificate authorities: stop trusting the old ones, once all nodes have certificates
    /// from the new ones
    Retire,
}

/// Carries out one renewal step on the plan in `out`. Returns the folders whose files must be copied to their hosts.
pub fn renew(out: &Path, what: Renewal) -> Result<Vec<PathBuf>, PlanError> {
    let staging = Staging::within(out)?;
    let mut ledger = Ledger::load(out)?;
    let cluster = ledger.cluster_id(out)?;
    let ca = copy_authorities(out, staging.dir())?;
    let generations = list_authority_generations(&ca);
    let newest = generations.last().copied().unwrap_or(1);
    #[allow(clippy::disallowed_methods)] // A tool for operators; simulations do not mint certificates.
    let now = SystemTime::now();
    match what {
        Renewal::Authorities if generations.len() > 1 => {
            let expected =
                "one; finish the current replacement first, with --renew certificates and then --renew retire";
            return invalid_value_error("--renew authorities", format!("{} generations", generations.len()), expected);
        }
        Renewal::Authorities => {
            // Devices find their key store by the mark.
            let [_, client] = load_authorities(cluster, &ca, ledger.authority)?;
            create_authority_generation(cluster, &ca, newest + 1, now, &client.restores())?;
        }
        Renewal::Certificates => {
            ledger.authority = newest;
            ledger.save(staging.dir())?;
        }
        // The step keeps the generation that has issued the nodes' certificates, which is still the old one.
        Renewal::Retire if ledger.authority != newest => {
            let found = "node certificates from the old authorities".to_owned();
            let expected = "certificates from the new ones; nothing was changed. First run --renew certificates, and \
                            install its files on all nodes";
            return invalid_value_error("--renew retire", found, expected);
        }
        Renewal::Retire => {
            for old in generations.iter().filter(|generation| **generation != ledger.authority) {
                remove_authority_generation(&ca, *old)?;
            }
        }
    }
    let authorities = load_authorities(cluster, &ca, ledger.authority)?;
    for (name, id, host) in ledger.hosts() {
        let folder = staging.dir().join(name);
        create_dir(&folder)?;
        let files =
            generate_host_keys_and_certificates(cluster, NodeId(id), host, &ledger.also_known_as, &authorities, now)?;
        let wanted = files.iter().filter(|(name, _)| what == Renewal::Certificates || name.ends_with("-ca.crt"));
        wanted.into_iter().try_for_each(|(name, bytes)| write_file(&folder.join(name), bytes))?;
        if what == Renewal::Certificates {
            ledger.spares_of(name).try_for_each(|spare| spare.certify(cluster, &folder, &authorities, now))?;
        }
    }
    // The hosts' files first: if this is interrupted, the same command completes it.
    let folders = ledger.hosts().map(|(name, ..)| staging.move_files(name, out)).collect::<Result<Vec<_>, _>>()?;
    let retired = staging::list_file_names(&out.join("ca"))?.into_iter().filter(|name| !ca.join(name).exists());
    let retired: Vec<PathBuf> = retired.map(|name| out.join("ca").join(name)).collect();
    staging.move_files("ca", out)?;
    retired
        .into_iter()
        .try_for_each(|path| fs::remove_file(&path).map_err(|cause| PlanError::Write { path, cause }))?;
    Ok(folders)
}

/// Issues a new certificate for the client port of each node whose certificate lacks a name. The names are the node's
/// host in the plan in `out`, its host in `hosts`, to which it is about to move, and `also_known_as`.
pub(crate) fn certify_names(hosts: &[Host], out: &Path) -> Result<(), PlanError> {
    let _staging = Staging::within(out)?;
    let ledger = Ledger::load(out)?;
    let cluster = ledger.cluster_id(out)?;
    for (name, id, host) in ledger.hosts().filter(|(name, ..)| out.join(name).join("client.crt").exists()) {
        let [certificate, key] = ["client.crt", "client.key"].map(|file| out.join(name).join(file));
        let unreadable = |path: &Path, cause: String| PlanError::Ledger { path: path.into(), cause };
        let mut names = ledger.also_known_as.clone();
        names.extend(hosts.iter().filter(|listed| listed.name == name).map(|listed| listed.host.clone()));
        let chain = tls::load_chain(&certificate).map_err(|error| unreadable(&certificate, error.to_string()))?;
        if tls::is_valid_for(&chain[0], host) && names.iter().all(|name| tls::is_valid_for(&chain[0], name)) {
            continue;
        }

        let pem = tls::read_private_text(&key).map_err(|error| unreadable(&key, error.to_string()))?;
        let pair = KeyPair::from_pem(&pem).map_err(|error| unreadable(&key, error.to_string()))?;
        let authorities = load_authorities(cluster, &out.join("ca"), ledger.authority)?;
        #[allow(clippy::disallowed_methods)] // A tool for operators; simulations do not mint certificates.
        let now = SystemTime::now();
        let [.., (_, issued)] = certify_host(cluster, NodeId(id), host, &names, &authorities, now, [&pair, &pair])?;
        replace_file(&certificate, issued.as_bytes())?;
    }
    Ok(())
}

/// Copies the `ca` folder of the plan in `out` into `to`, and returns the path of the copy.
fn copy_authorities(out: &Path, to: &Path) -> Result<PathBuf, PlanError> {
    let (from, to) = (out.join("ca"), to.join("ca"));
    create_dir(&to)?;
    for name in staging::list_file_names(&from)? {
        let path = from.join(&name);
        let bytes = bundle::read(&path).map_err(|error| PlanError::Ledger { path, cause: error.to_string() })?;
        write_file(&to.join(&name), &bytes)?;
    }
    Ok(to)
}

/// Returns true if `bundle`, which was read from `path`, has a client authority of the folder `ca`.
pub(crate) fn shares_client_authority(ca: &Path, path: &Path, bundle: &Bundle) -> bool {
    let load = |file: PathBuf| tls::load_chain(&file).unwrap_or_default();
    let bundled = bundle.names().into_iter().flat_map(|name| load(path.join(name).join("client-ca.crt")));
    let bundled = Vec::from_iter(bundled);
    let own = |generation| load(authority_file_path(ca, "client", generation, "crt"));
    list_authority_generations(ca).into_iter().flat_map(own).any(|authority| bundled.contains(&authority))
}

fn authority_file_path(ca: &Path, purpose: &str, generation: u32, ending: &str) -> PathBuf {
    match generation {
        1 => ca.join(format!("{purpose}-ca.{ending}")),
        _ => ca.join(format!("{purpose}-ca.{generation}.{ending}")),
    }
}

/// Returns the generation numbers of the certificate authorities in the folder `ca`, in ascending order. Each
/// replacement of the authorities begins a new generation.
fn list_authority_generations(ca: &Path) -> Vec<u32> {
    let names = fs::read_dir(ca).into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let of = |name: String| match name.strip_prefix("client-ca.")?.strip_suffix("crt")? {
        "" => Some(1),
        number => number.strip_suffix('.')?.parse().ok(),
    };
    let mut found: Vec<u32> = names.filter_map(of).collect();
    found.sort_unstable();
    found
}

/// Creates both certificate authorities of a generation in the folder `ca`. The client authority is written last,
/// because its certificate marks the generation as complete.
pub(super) fn create_authority_generation(
    cluster: ClusterId,
    ca: &Path,
    generation: u32,
    now: SystemTime,
    restores: &[u64],
) -> Result<(), PlanError> {
    for purpose in AUTHORITY_NAMES {
        let issued = Authority::mint_marked(cluster, purpose, now, restores)?.issued();
        replace_file(&authority_file_path(ca, purpose, generation, "key"), issued.key_pem.as_bytes())?;
        replace_file(&authority_file_path(ca, purpose, generation, "crt"), issued.cert_pem.as_bytes())?;
    }
    Ok(())
}

fn remove_authority_generation(ca: &Path, generation: u32) -> Result<(), PlanError> {
    for purpose in AUTHORITY_NAMES.into_iter().rev() {
        for ending in ["crt", "key"] {
            let path = authority_file_path(ca, purpose, generation, ending);
            fs::remove_file(&path).map_err(|cause| PlanError::Write { path, cause })?;
        }
    }
    Ok(())
}

/// Loads the peer authority and the client authority of `generation`. Each also carries the certificates of all
/// generations that are still trusted.
pub(super) fn load_authorities(cluster: ClusterId, ca: &Path, generation: u32) -> Result<[Authority; 2], PlanError> {
    let load = |purpose| -> Result<Authority, PlanError> {
        let [cert, key] = ["crt", "key"].map(|ending| authority_file_path(ca, purpose, generation, ending));
        let unreadable = |path: &Path, cause: String| PlanError::Ledger { path: path.into(), cause };
        let read = |path: &Path| match config::read_text(path) {
            // The files are concatenated, so each must end its last line.
            Ok(text) => Ok(format!("{}\n", text.trim_end())),
            Err(error) => Err(unreadable(path, error.to_string())),
        };
        let key_pem = tls::read_private_text(&key).map_err(|error| unreadable(&key, error.to_string()))?;
        let authority = Authority::from_pem(cluster, purpose, read(&cert)?, &key_pem)?;
        let trusted = list_authority_generations(ca)
            .into_iter()
            .map(|generation| read(&authority_file_path(ca, purpose, generation, "crt")));
        Ok(authority.trusted_with(trusted.collect::<Result<Vec<_>, PlanError>>()?.concat()))
    };
    let [peer, client] = AUTHORITY_NAMES;
    Ok([load(peer)?, load(client)?])
}

/// Creates the first generation of certificate authorities for a new plan. If `earlier` gives an older `ca` folder and
/// its current generation, the client authority is copied from there. New authorities record `restores`, the ids of the
/// cluster's restores from backups.
pub(super) fn create_first_authorities(
    cluster: ClusterId,
    ca: &Path,
    now: SystemTime,
    earlier: Option<(&Path, u32)>,
    restores: &[u64],
) -> Result<[Authority; 2], PlanError> {
    create_dir(ca)?;
    create_authority_generation(cluster, ca, 1, now, restores)?;
    if let Some((earlier, generation)) = earlier {
        // Loading them first shows whether they are whole, and of this cluster.
        load_authorities(cluster, earlier, generation)?;
        for ending in ["key", "crt"] {
            let path = authority_file_path(earlier, AUTHORITY_NAMES[1], generation, ending);
            let bytes = bundle::read(&path).map_err(|error| PlanError::Ledger { path, cause: error.to_string() })?;
            replace_file(&authority_file_path(ca, AUTHORITY_NAMES[1], 1, ending), &bytes)?;
        }
    }
    load_authorities(cluster, ca, 1)
}
