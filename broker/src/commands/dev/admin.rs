//! The first admin of a `dev` cluster, and the profile through which `unibusctl` finds it.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use unibus_host::files::{self, FileError, Identity, Profile};
use unibus_proto::id::{ClusterId, Handle};
use unibus_proto::v1::{DeviceKind, User};
use unibus_raft_store::env::{Clock, Rng};

use super::child::Child;
use crate::commands::{admin_add, ctl};
use crate::env::{SystemClock, SystemRng};

const ADMIN_HANDLE: &str = "admin";
const PROFILE_NAME: &str = "dev";
const IDENTITY_FILE: &str = "admin.identity";
/// Maximum number of `dev` profiles per system user, named `dev`, `dev-2` and so on.
const PROFILES_MAX: usize = 1_000;

/// The admin user of a `dev` cluster, and the `unibusctl` profile that signs in as that user.
pub(super) struct Admin {
    pub handle: String,
    /// The admin's user key in the cluster.
    pub user_key: Bytes,
    /// True if this start has added the admin to the cluster.
    pub is_new: bool,
    /// The nodes' addresses for clients, as written in the profile.
    pub nodes: Vec<String>,
    /// Path of the admin's identity file, as written in the profile.
    pub identity: PathBuf,
    /// Path of the cluster's CA certificate, as written in the profile.
    pub ca: PathBuf,
    pub profile_name: String,
    pub profile_path: PathBuf,
    /// True if `unibusctl` uses this profile when no `--profile` is given.
    pub is_default: bool,
    /// A warning to print if the identity file in the cluster's directory can no longer sign in.
    pub note: Option<String>,
}

/// Creates the admin user if it does not exist, and writes its profile. An existing admin is not changed, even if it
/// has more devices or a different key than the identity file in `dir`.
pub(super) async fn ensure_admin_and_profile(dir: &Path, children: &[&Child]) -> Result<Admin, String> {
    let first = children.first().ok_or("no nodes")?;
    let path = dir.join(IDENTITY_FILE);
    let handle = match files::whose(&path) {
        Ok(handle) => handle,
        Err(FileError::Io { .. }) if !path.exists() => ADMIN_HANDLE.parse().map_err(|error| format!("{error}"))?,
        Err(error) => return Err(error.to_string()),
    };
    let known = admin_add::find_user(&first.socket(), &handle).await?;
    let is_new = known.is_none();
    let user = match known {
        Some(user) => user,
        None => add_admin_user(first, &path, handle.clone()).await?,
    };

    let nodes: Vec<String> = children.iter().map(|child| child.file.listen.client.clone()).collect();
    let ca = first.folder.join(&first.file.tls.client_ca);
    let config = files::config_dir().ok_or("write the profile \"dev\": neither XDG_CONFIG_HOME nor HOME is set")?;
    let (profile_name, old) = choose_profile(&config, dir)
        .ok_or("write a profile: too many profiles with names that begin with \"dev\" exist already; remove some")?;
    // The user may have replaced the admin's identity there.
    let identity = old.map(|old| old.identity).filter(|path| !is_new && path.exists()).unwrap_or(path.clone());
    if !identity.exists() {
        copy_identity_from_profile(&config, &user.user_key, &identity)?;
    }
    let note = stale_identity_warning(&path, &user.user_key).filter(|_| identity.starts_with(dir));
    let profile_path = files::profile_path(&config, &profile_name);
    Profile::new(identity.clone(), ca.clone(), nodes.clone()).save(&profile_path).map_err(|error| error.to_string())?;
    let is_default = profile_name == ctl::read_current_profile(&config).as_deref().unwrap_or(PROFILE_NAME);
    Ok(Admin {
        handle: handle.to_string(),
        user_key: user.user_key,
        is_new,
        nodes,
        identity,
        ca,
        profile_name,
        profile_path,
        is_default,
        note,
    })
}

async fn add_admin_user(node: &Child, path: &Path, handle: Handle) -> Result<User, String> {
    let identity = load_or_create_identity(path, handle)?;
    let cluster: ClusterId = node.file.cluster.id.parse().map_err(|error| format!("cluster.id: {error}"))?;
    let added = admin_add::add_admin(&node.socket(), &identity.public_card(), identity.device_list(cluster)).await?;
    Ok(added.user.unwrap_or_default())
}

fn load_or_create_identity(path: &Path, handle: Handle) -> Result<Identity, String> {
    if path.exists() {
        return Identity::load(path).map_err(|error| error.to_string());
    }
    let rng = SystemRng::default();
    let identity = Identity::generate(handle, DeviceKind::Person, SystemClock.now_ms(), |buffer| rng.fill(buffer));
    identity.save(path).map_err(|error| error.to_string())?;
    Ok(identity)
}

/// Copies the identity with `user_key` to `path`, if a profile has it. The directory that `restore` writes has no identity,
/// but the profile of the former cluster still names one.
fn copy_identity_from_profile(config: &Path, user_key: &[u8], path: &Path) -> Result<(), String> {
    let has_key = |file: &PathBuf| Identity::load(file).is_ok_and(|identity| identity.user_key.as_bytes() == user_key);
    let mut identities = ctl::load_profiles(config).into_iter().map(|(_, profile)| profile.identity);
    let Some(source) = identities.find(has_key) else { return Ok(()) };
    fs::copy(&source, path).map_err(|error| format!("copy {} to {}: {error}", source.display(), path.display()))?;
    eprintln!("copied the admin's identity from {}", source.display());
    Ok(())
}

/// Returns a warning if the identity file at `path` is missing or no longer holds `user_key`. A file with a passphrase
/// is not checked.
fn stale_identity_warning(path: &Path, user_key: &[u8]) -> Option<String> {
    let why = match Identity::load(path) {
        Ok(identity) if identity.user_key.as_bytes() != user_key => "holds a user key that has since been replaced",
        Err(FileError::Io { .. }) => "no longer exists",
        _ => return None,
    };
    Some(format!(
        "{} {why}; copy the admin's current identity file there and start `dev` again, or add another \
         admin with `unibus-node admin add`",
        path.display()
    ))
}

/// Chooses the profile name for the cluster in `dir`, and also returns the profile if it already exists. Never chooses
/// the profile of another cluster that still exists.
fn choose_profile(config: &Path, dir: &Path) -> Option<(String, Option<Profile>)> {
    let names =
        || (1..=PROFILES_MAX).map(|at| if at == 1 { PROFILE_NAME.into() } else { format!("{PROFILE_NAME}-{at}") });
    let load = |name: &String| Profile::load(&files::profile_path(config, name)).ok();
    let own = names().take_while(|name| *name == PROFILE_NAME || files::profile_path(config, name).exists()).find_map(
        |name| {
            let profile = load(&name).filter(|profile| profile.ca.starts_with(dir))?;
            Some((name, Some(profile)))
        },
    );
    // A profile whose cluster no longer exists can be reused.
    own.or_else(|| names().find(|name| load(name).is_none_or(|other| !other.ca.exists())).map(|name| (name, None)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_folder_has_a_profile_of_its_own() {
        let root = tempfile::tempdir().unwrap();
        let [one, two, config] = ["one", "two", "config"].map(|name| root.path().join(name));
        let name = |dir: &Path| choose_profile(&config, dir).map(|(name, old)| (name, old.is_some())).unwrap();
        let save = |dir: &Path, name: &str| {
            fs::create_dir_all(dir).unwrap();
            fs::write(dir.join("ca"), "").unwrap();
            let profile = Profile::new(dir.join("identity"), dir.join("ca"), vec!["n1:1".into()]);
            profile.save(&files::profile_path(&config, name)).unwrap();
        };
        assert_eq!(name(&one), ("dev".into(), false));
        save(&one, "dev");
        assert_eq!((name(&one), name(&two)), (("dev".into(), true), ("dev-2".into(), false)));
        save(&two, "dev-2");
        assert_eq!((name(&one), name(&two)), (("dev".into(), true), ("dev-2".into(), true)));
        fs::remove_dir_all(&one).unwrap();
        assert_eq!(name(&root.path().join("three")), ("dev".into(), false), "its cluster is gone");
        assert_eq!(name(&two), ("dev-2".into(), true));
    }
}
