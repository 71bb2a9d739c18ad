//! Reads and writes the profiles on disk, and selects the one to use.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use unibus_client::{ProfileChoice as Source, Profiles, learnt_path};
use unibus_host::files::{FileError, PUBLIC_MODE, Profile, config_dir, profile_path, rewrite};
use unibus_proto::id::ClusterId;

use crate::base::exit::{Failure, Result};

/// The directory that holds the profiles.
#[derive(Clone, Debug)]
pub struct ProfileStore {
    dir: PathBuf,
}

/// The profile that was selected for this command.
#[derive(Clone, Debug)]
pub struct SelectedProfile {
    /// The name of the profile.
    pub name: String,
    /// How the profile was selected, for example by name or as the only one.
    pub source: Source,
    /// The settings in the profile's file.
    pub profile: Profile,
}

impl ProfileStore {
    /// Returns the current user's profile store, in `$XDG_CONFIG_HOME/unibus` or else `~/.config/unibus`.
    pub fn of_user() -> Result<Self> {
        let dir = config_dir().ok_or_else(|| {
            Failure::local(
                "cannot locate the folder that holds the connection profiles: neither XDG_CONFIG_HOME nor HOME is set",
            )
            .remedy("export HOME=/path/to/your/home   (or, for a service, set UNIBUS_CREDENTIALS)")
        })?;
        Ok(Self { dir })
    }

    /// Returns a profile store in `dir`, for tests.
    #[cfg(test)]
    pub fn in_dir(dir: &Path) -> Self {
        Self { dir: dir.into() }
    }

    /// Returns the path of the file of the profile `name`.
    pub fn path(&self, name: &str) -> PathBuf {
        profile_path(&self.dir, name)
    }

    /// The folder for the identities that `join` creates for a cluster.
    pub fn folder_of(&self, cluster: ClusterId) -> PathBuf {
        self.dir.join("clusters").join(cluster.to_string())
    }

    /// The names of all profiles, sorted.
    pub fn names(&self) -> Result<Vec<String>> {
        self.profiles().names().map_err(|error| Failure::local(error.to_string()))
    }

    /// Returns the name of the profile that was selected with `profile use`, if any.
    pub fn current(&self) -> Result<Option<String>> {
        self.profiles().current().map_err(|error| Failure::local(error.to_string()))
    }

    /// Returns the name of the profile to use and how it was selected, without reading the profile. `asked` is the name
    /// that the user gave.
    pub fn choose_name(&self, asked: Option<&str>) -> Result<Option<(String, Source)>> {
        self.profiles().choose(asked).map_err(|error| Failure::local(error.to_string()))
    }

    /// Selects and reads the profile to use. `asked` is the name that the user gave.
    pub fn choose(&self, asked: Option<&str>) -> Result<SelectedProfile> {
        let (name, source) = self.choose_name(asked)?.ok_or_else(|| self.no_selection_error())?;
        Ok(SelectedProfile { profile: self.load(&name)?, name, source })
    }

    fn no_selection_error(&self) -> Failure {
        match self.names().unwrap_or_default() {
            names if names.is_empty() => Failure::local(format!("no profile: there is none in {}", self.dir.display()))
                .remedy(
                    "unibusctl profile add NAME --identity FILE --ca FILE --node HOST:PORT   \
                     (or set UNIBUS_CREDENTIALS, or start a cluster here: unibus-node dev)",
                ),
            names => {
                Failure::local(format!("no profile is selected; the available profiles are: {}", names.join(", ")))
                    .remedy("unibusctl profile use NAME   (or --profile NAME for one command)")
            }
        }
    }

    /// Reads the profile `name` from its file. Fails if there is no such profile.
    pub fn load(&self, name: &str) -> Result<Profile> {
        let path = self.path(name);
        Profile::load(&path).map_err(|error| match error {
            FileError::Io { error, .. } if error.kind() == ErrorKind::NotFound => self.not_found_error(name),
            other => Failure::local(format!("profile {name:?}: {other}")),
        })
    }

    fn not_found_error(&self, name: &str) -> Failure {
        let names = self.names().unwrap_or_default();
        let known = if names.is_empty() { "there are none".into() } else { format!("there are: {}", names.join(", ")) };
        Failure::local(format!("no profile {name:?}; {known}")).remedy("unibusctl profile list")
    }

    /// Writes a profile. Returns whether it replaced one.
    pub fn save(&self, name: &str, profile: &Profile) -> Result<bool> {
        let path = self.path(name);
        let replaced = path.exists();
        profile.save(&path).map_err(|error| Failure::local(format!("profile {name:?}: {error}")))?;
        Ok(replaced)
    }

    /// Selects a profile for later commands.
    pub fn set_current(&self, name: &str) -> Result<()> {
        self.load(name)?;
        let path = self.current_path();
        rewrite(&path, format!("{name}\n").as_bytes(), PUBLIC_MODE)
            .map_err(|error| Failure::local(format!("{}: {error}", path.display())))
    }

    /// Deletes a profile, and clears the selection of `profile use` if it names that profile.
    pub fn remove(&self, name: &str) -> Result<()> {
        let path = self.path(name);
        fs::remove_file(&path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => self.not_found_error(name),
            _ => Failure::local(format!("{}: {error}", path.display())),
        })?;
        // Most profiles have no such file.
        fs::remove_file(learnt_path(&path)).ok();
        if self.current()?.as_deref() == Some(name) {
            fs::remove_file(self.current_path())
                .map_err(|error| Failure::local(format!("{}: {error}", self.current_path().display())))?;
        }
        Ok(())
    }

    fn current_path(&self) -> PathBuf {
        self.profiles().current_path()
    }

    fn profiles(&self) -> Profiles {
        Profiles::in_dir(&self.dir)
    }
}

/// Returns the canonical absolute form of `path`, which stays valid from another working directory.
pub fn absolute(path: &Path) -> Result<PathBuf> {
    fs::canonicalize(path).map_err(|error| Failure::local(format!("{}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn profile() -> Profile {
        Profile::new("id".into(), "ca".into(), vec!["127.0.0.1:7400".into()])
    }

    #[test]
    fn flag_then_current_then_dev() {
        let dir = tempfile::tempdir().unwrap();
        let store = ProfileStore::in_dir(dir.path());
        let failure = store.choose(None).unwrap_err();
        assert!(failure.remedy.is_some_and(|remedy| remedy.contains("profile add")));
        store.save("dev", &profile()).unwrap();
        store.save("bob", &profile()).unwrap();
        assert_eq!(store.choose(None).unwrap().source, Source::Default);
        store.set_current("bob").unwrap();
        let chosen = store.choose(None).unwrap();
        assert_eq!((chosen.name.as_str(), chosen.source), ("bob", Source::Current));
        let chosen = store.choose(Some("dev")).unwrap();
        assert_eq!((chosen.name.as_str(), chosen.source), ("dev", Source::Asked));
        assert_eq!(store.names().unwrap(), ["bob", "dev"]);
    }

    #[test]
    fn the_only_profile_needs_no_choice_and_two_do() {
        let dir = tempfile::tempdir().unwrap();
        let store = ProfileStore::in_dir(dir.path());
        store.save("bob", &profile()).unwrap();
        let chosen = store.choose(None).unwrap();
        assert_eq!((chosen.name.as_str(), chosen.source), ("bob", Source::Only));
        store.save("alice", &profile()).unwrap();
        let failure = store.choose(None).unwrap_err();
        assert!(failure.message.contains("alice, bob"), "{}", failure.message);
        assert!(failure.remedy.is_some_and(|remedy| remedy.contains("profile use")));
    }

    #[test]
    fn unknown_profile_names_those_that_exist() {
        let dir = tempfile::tempdir().unwrap();
        let store = ProfileStore::in_dir(dir.path());
        store.save("bob", &profile()).unwrap();
        let message = store.choose(Some("bop")).unwrap_err().message;
        assert!(message.contains("\"bop\"") && message.contains("bob"), "{message}");
        assert!(store.set_current("bop").is_err());
        assert!(store.remove("bop").is_err());
    }

    #[test]
    fn removing_the_current_one_falls_back() {
        let dir = tempfile::tempdir().unwrap();
        let store = ProfileStore::in_dir(dir.path());
        assert!(!store.save("dev", &profile()).unwrap());
        assert!(store.save("dev", &profile()).unwrap());
        store.save("bob", &profile()).unwrap();
        store.set_current("bob").unwrap();
        store.remove("bob").unwrap();
        assert_eq!(store.choose(None).unwrap().name, "dev");
    }
}
