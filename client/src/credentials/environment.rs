//! Finds credentials in environment variables, in the files and commands that they name, and in profiles.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::fs::File;
use std::io::{self, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use unibus_host::files::{
    CREDENTIAL_BYTES_MAX, CredentialBundle, FileError, Identity, Profile, check_secret, config_dir, data_dir,
    holds_secret, profile_path, read_credential_text, warn_if_exposed,
};
use unibus_host::input::{bounded, text};
use zeroize::Zeroizing;

use super::{Credentials, CredentialsError, Profiles, command, parts};
use crate::e2e::Trust;

const BUNDLE_VARIABLE: &str = "UNIBUS_CREDENTIALS";
const IDENTITY_VARIABLE: &str = "UNIBUS_IDENTITY";
const CA_VARIABLE: &str = "UNIBUS_CA";
const NODES_VARIABLE: &str = "UNIBUS_NODES";
const TRUST_VARIABLE: &str = "UNIBUS_TRUST";
const TRUST_ROOT_VARIABLE: &str = "UNIBUS_TRUST_ROOT";
const CREDENTIAL_VARIABLES: [&str; 6] =
    [BUNDLE_VARIABLE, IDENTITY_VARIABLE, CA_VARIABLE, NODES_VARIABLE, TRUST_VARIABLE, TRUST_ROOT_VARIABLE];

const PROFILE_VARIABLE: &str = "UNIBUS_PROFILE";
const KEY_STORE_VARIABLE: &str = "UNIBUS_KEY_STORE";
pub(super) const PASSPHRASE_FILE_VARIABLE: &str = "UNIBUS_PASSPHRASE_FILE";

/// The variable that names the directory in which systemd provides a unit's credentials (`LoadCredential=`).
const SYSTEMD_DIRECTORY_VARIABLE: &str = "CREDENTIALS_DIRECTORY";
/// The name of the systemd credential that holds the bundle.
const SYSTEMD_BUNDLE_NAME: &str = "unibus";
/// The name of the systemd credential that holds the passphrase of an encrypted identity file.
const SYSTEMD_PASSPHRASE_NAME: &str = "unibus-passphrase";

/// Default timeout of a command that prints credentials. It leaves a person time to unlock a password manager.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const BUNDLE_REMEDY: &str = "supply the whole line that `unibusctl service new` wrote";

/// How an environment variable gives a setting: as its value, as the path of a file, or as a command that prints it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VariableForm {
    Value,
    File,
    Command,
}

impl VariableForm {
    const ALL: [Self; 3] = [Self::Value, Self::File, Self::Command];

    fn variable_name(self, setting: &str) -> String {
        let suffix = match self {
            Self::Value => "",
            Self::File => "_FILE",
            Self::Command => "_COMMAND",
        };
        format!("{setting}{suffix}")
    }
}

/// The text of a setting, and where it came from.
struct SettingText {
    /// The name of the variable for error messages, with the path if the variable names a file.
    source: String,
    file: Option<PathBuf>,
    text: Zeroizing<String>,
}

/// Asks a person for the passphrase of the named identity.
type PassphrasePrompt = Box<dyn Fn(&Path) -> Option<Zeroizing<String>> + Send + Sync>;

/// The environment variables from which [`Credentials`] are loaded, with the settings for loading them.
///
/// Most programs need only [`Credentials::from_env`]. The methods that load block while they read files and run
/// commands.
#[doc(hidden)]
pub struct Environment {
    variables: BTreeMap<OsString, OsString>,
    command_timeout: Duration,
    prompt: Option<PassphrasePrompt>,
    needs_cluster: bool,
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Environment").finish_non_exhaustive()
    }
}

impl Environment {
    /// Uses the environment variables of this process.
    pub fn of_process() -> Self {
        Self::of(std::env::vars_os())
    }

    /// Uses the given variables in place of those of this process. Profiles and the default key store are still found
    /// through the home directory of this process.
    pub fn of(variables: impl IntoIterator<Item = (impl Into<OsString>, impl Into<OsString>)>) -> Self {
        let variables = variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        Self { variables, command_timeout: COMMAND_TIMEOUT, prompt: None, needs_cluster: true }
    }

    /// Sets the time limit for a shell command that prints credentials, such as the one in
    /// `UNIBUS_CREDENTIALS_COMMAND`. The command is then killed. The default is 30 seconds.
    pub fn command_timeout(self, command_timeout: Duration) -> Self {
        Self { command_timeout, ..self }
    }

    /// Sets the function that asks for the passphrase of an encrypted identity file if no passphrase file is
    /// configured.
    pub fn prompt(self, prompt: impl Fn(&Path) -> Option<Zeroizing<String>> + Send + Sync + 'static) -> Self {
        Self { prompt: Some(Box::new(prompt)), ..self }
    }

    /// Lets the variables give an identity without a certificate authority and nodes, which suffices to read a backup.
    pub fn without_cluster(self) -> Self {
        Self { needs_cluster: false, ..self }
    }

    /// Loads credentials in the order that [`Credentials`] describes.
    pub fn load(&self) -> Result<Credentials, CredentialsError> {
        if let Some(name) = self.non_empty_variable(PROFILE_VARIABLE) {
            return self.load_profile(&name.to_string_lossy());
        }
        if self.has_credentials() {
            return self.load_variables();
        }
        let remedy = format!(
            "set {BUNDLE_VARIABLE} to a bundle from `unibusctl service new`, or choose a profile with \
             `unibusctl profile use`"
        );
        let chosen = config_dir().map_or(Ok(None), |dir| Profiles::in_dir(dir).choose(None));
        match chosen {
            Ok(Some((name, _))) => self.load_profile(&name),
            Ok(None) => Err(CredentialsError::new("found no credentials in the environment, and no profile", remedy)),
            Err(error) => Err(CredentialsError::new(error.to_string(), remedy)),
        }
    }

    /// Returns whether the variables give credentials or a part of them, so that the default profile is not used.
    ///
    /// An empty variable counts as unset, except one for a bundle or an identity: after
    /// `UNIBUS_CREDENTIALS=$(a command that fails)`, a program must not sign in as another user.
    pub fn has_credentials(&self) -> bool {
        let is_given = |setting: &&str| {
            VariableForm::ALL.iter().any(|form| self.non_empty_variable(&form.variable_name(setting)).is_some())
        };
        CREDENTIAL_VARIABLES.iter().any(is_given) || self.has_identity()
    }

    fn has_identity(&self) -> bool {
        self.identity_variable().is_some() || self.systemd_credential(SYSTEMD_BUNDLE_NAME).is_some()
    }

    /// Loads the credentials that the variables give. No profile is read.
    pub fn load_variables(&self) -> Result<Credentials, CredentialsError> {
        let bundle = self.load_bundle()?;
        let (bundle_source, bundle) = bundle.map_or((String::new(), None), |(source, bundle)| (source, Some(bundle)));
        let own_identity = self.read_setting(IDENTITY_VARIABLE)?;
        let (source, identity) = match (&own_identity, &bundle) {
            (Some(found), _) => (found.source.clone(), self.parse_identity(found)?),
            (None, Some(bundle)) => (bundle_source.clone(), bundle.identity.clone()),
            (None, None) => return Err(self.missing_identity_error()),
        };
        let missing = |what: &str, setting: &str, remedy: &str| {
            let message = format!("{source} gives an identity, but the environment has no {what}");
            CredentialsError::new(message, format!("set {setting} or {setting}_FILE; {remedy}"))
        };

        let ca = match (self.read_setting(CA_VARIABLE)?, &bundle) {
            (Some(found), _) => parts::parse_ca(&found.source, &found.text)?,
            (None, Some(bundle)) => parts::parse_ca(&bundle_source, &bundle.ca)?,
            (None, None) if !self.needs_cluster => String::new(),
            (None, None) => return Err(missing("certificate authority", CA_VARIABLE, parts::CA_REMEDY)),
        };
        let nodes = match (self.read_setting(NODES_VARIABLE)?, &bundle) {
            (Some(found), _) => {
                let words = found.text.split(|character: char| character == ',' || character.is_whitespace());
                parts::parse_nodes(&found.source, words.filter(|word| !word.is_empty()), parts::NODES_REMEDY)?
            }
            (None, Some(bundle)) => parts::parse_nodes(
                &bundle_source,
                bundle.nodes.iter().map(String::as_str),
                &format!("set {NODES_VARIABLE}"),
            )?,
            (None, None) if !self.needs_cluster => Vec::new(),
            (None, None) => return Err(missing("node addresses", NODES_VARIABLE, parts::NODES_REMEDY)),
        };
        let identity_file = own_identity.and_then(|found| found.file);
        let root = match (
            self.read_setting(TRUST_ROOT_VARIABLE)?,
            bundle.as_ref().and_then(|it| it.identity.root()),
            &identity_file,
        ) {
            (Some(found), ..) => Some(parts::parse_root(&found.source, &found.text)?),
            (None, None, Some(path)) => parts::load_root_beside_identity(path)?,
            (None, root, _) => root,
        };
        let identity = identity.with_root(root);
        let trust = match (self.read_setting(TRUST_VARIABLE)?, bundle.and_then(|bundle| bundle.trust), &identity_file) {
            (Some(found), ..) => parts::parse_trust(&found.source, &found.text)?,
            (None, Some(text), _) => parts::parse_trust(&bundle_source, &text)?,
            (None, None, Some(path)) => parts::trust_beside(path)?,
            (None, None, None) => Trust::default(),
        };
        Ok(Credentials { source, identity, ca, nodes, trust, key_store: self.key_store_dir(None), profile: None })
    }

    /// Loads the credentials of a profile. The variables for the key store and the passphrase still apply. So do those
    /// for a trust file and a root of trust, unless the variables also give an identity, to which they then belong.
    pub fn load_profile(&self, name: &str) -> Result<Credentials, CredentialsError> {
        let source = format!("profile {name:?}");
        self.read_profile(name, &source).map_err(|error| match Profiles::check_name(name) {
            Ok(()) => error.with_source(&source),
            Err(why) => CredentialsError::new(format!("profile: {why}"), "`unibusctl profile list` shows the names"),
        })
    }

    fn read_profile(&self, name: &str, source: &str) -> Result<Credentials, CredentialsError> {
        let add_again = "create the profile with `unibusctl profile add`";
        let no_home = || CredentialsError::new("neither XDG_CONFIG_HOME nor HOME is set", "set HOME");
        let path = profile_path(&config_dir().ok_or_else(no_home)?, name);
        let profile = Profile::load(&path).map_err(|error| CredentialsError::new(error.to_string(), add_again))?;

        let show = format!("unibusctl profile show {name}");
        let identity =
            self.open_identity(&profile.identity, &show, |ask| Identity::load_with(&profile.identity, ask))?;
        let ca_source = format!("certificate authority file {}", profile.ca.display());
        let ca = read_credential_text(&profile.ca);
        let ca = ca.map_err(|error| CredentialsError::new(format!("{ca_source}: {error}"), parts::CA_REMEDY))?;
        let given_root = if self.has_identity() { None } else { self.read_setting(TRUST_ROOT_VARIABLE)? };
        let identity = match given_root {
            Some(found) => identity.with_root(Some(parts::parse_root(&found.source, &found.text)?)),
            None => identity,
        };
        let given_trust = if self.has_identity() { None } else { self.read_setting(TRUST_VARIABLE)? };
        let trust = match given_trust {
            Some(found) => parts::parse_trust(&found.source, &found.text)?,
            None => parts::trust_beside(&profile.identity)?,
        };
        Ok(Credentials {
            source: source.into(),
            identity,
            ca: parts::parse_ca(&ca_source, &ca)?,
            nodes: parts::parse_nodes("nodes", profile.nodes.iter().map(String::as_str), add_again)?,
            trust,
            key_store: self.key_store_dir(data_dir().map(|dir| dir.join("keys"))),
            profile: Some(path),
        })
    }

    /// Returns the passphrase of a sealed identity. It is the first line of the file that `UNIBUS_PASSPHRASE_FILE`
    /// names, or of the systemd credential `unibus-passphrase`, or else the answer to the [prompt](Self::prompt).
    pub fn passphrase(&self, identity: &Path) -> Result<Option<Zeroizing<String>>, CredentialsError> {
        let Some(path) = self
            .non_empty_variable(PASSPHRASE_FILE_VARIABLE)
            .map(PathBuf::from)
            .or_else(|| self.systemd_credential(SYSTEMD_PASSPHRASE_NAME))
        else {
            return Ok(self.prompt.as_ref().and_then(|prompt| prompt(identity)));
        };
        warn_if_exposed(&path);
        let why = match File::open(&path).and_then(|file| text::first_line(BufReader::new(file))) {
            Ok(Some(line)) => return Ok(Some(line)),
            Ok(None) => "its first line is empty".into(),
            Err(error) => error.to_string(),
        };
        let remedy = format!("set {PASSPHRASE_FILE_VARIABLE} to a private file that contains the passphrase");
        // A value that names no file may be the passphrase itself.
        let file = if path.exists() { path.display().to_string() } else { format!("in {PASSPHRASE_FILE_VARIABLE}") };
        Err(CredentialsError::new(format!("passphrase file {file}: {why}"), remedy).with_identity_at_fault(true))
    }

    /// The value of a variable, unless it is empty.
    fn non_empty_variable(&self, variable: &str) -> Option<&OsStr> {
        self.variables.get(OsStr::new(variable)).map(OsString::as_os_str).filter(|value| !value.is_empty())
    }

    /// The file of a systemd credential, if the unit has it.
    fn systemd_credential(&self, name: &str) -> Option<PathBuf> {
        Some(Path::new(self.non_empty_variable(SYSTEMD_DIRECTORY_VARIABLE)?).join(name)).filter(|path| path.exists())
    }

    /// Returns the name of the first variable for a bundle or an identity that is set, even if it is empty.
    fn identity_variable(&self) -> Option<String> {
        let mut variables = [BUNDLE_VARIABLE, IDENTITY_VARIABLE]
            .into_iter()
            .flat_map(|name| VariableForm::ALL.map(|form| form.variable_name(name)));
        variables.find(|variable| self.variables.contains_key(OsStr::new(variable)))
    }

    fn missing_identity_error(&self) -> CredentialsError {
        let message = match self.identity_variable() {
            Some(variable) => format!("{variable} is set, but empty"),
            None => {
                let variables = CREDENTIAL_VARIABLES
                    .into_iter()
                    .flat_map(|name| VariableForm::ALL.map(|form| form.variable_name(name)));
                let given: Vec<_> = variables.filter(|variable| self.non_empty_variable(variable).is_some()).collect();
                match given.is_empty() {
                    true => "the environment has no identity".into(),
                    false => format!("the environment has {}, but no identity", given.join(" and ")),
                }
            }
        };
        let remedy = format!(
            "set {BUNDLE_VARIABLE} to a bundle from `unibusctl service new`, or {IDENTITY_VARIABLE}_FILE to an \
             identity file; to use a profile instead, name it in {PROFILE_VARIABLE}"
        );
        CredentialsError::new(message, remedy).with_identity_at_fault(true)
    }

    /// Returns the directory of the key store from `UNIBUS_KEY_STORE`, or else `default`. `None` means that the key
    /// store is kept in memory.
    fn key_store_dir(&self, default: Option<PathBuf>) -> Option<PathBuf> {
        match self.non_empty_variable(KEY_STORE_VARIABLE) {
            Some(value) if value == "memory" => None,
            Some(dir) => Some(dir.into()),
            None => default,
        }
    }

    /// Loads the credential bundle from its variables or from systemd, and returns it with the name of its source.
    fn load_bundle(&self) -> Result<Option<(String, CredentialBundle)>, CredentialsError> {
        let found = match (self.read_setting(BUNDLE_VARIABLE)?, self.systemd_credential(SYSTEMD_BUNDLE_NAME)) {
            (Some(found), _) => found,
            (None, Some(path)) => {
                read_setting_file("systemd credential", &path, true).map_err(|it| it.with_identity_at_fault(true))?
            }
            (None, None) => return Ok(None),
        };
        let bundle = CredentialBundle::parse(Path::new(&found.source), &found.text).map_err(|error| {
            let remedy = format!("{BUNDLE_REMEDY}; an identity file goes into {IDENTITY_VARIABLE}_FILE instead");
            CredentialsError::from_identity_error(&error, remedy)
        })?;
        Ok(Some((found.source, bundle)))
    }

    fn parse_identity(&self, found: &SettingText) -> Result<Identity, CredentialsError> {
        let source = Path::new(&found.source);
        let remedy = format!(
            "{IDENTITY_VARIABLE} takes the content of an identity file, {IDENTITY_VARIABLE}_FILE its path, and \
             {BUNDLE_VARIABLE} a bundle from `unibusctl service new`"
        );
        self.open_identity(source, &remedy, |ask| Identity::parse(source, &found.text, ask))
    }

    /// Loads an identity by calling `open` with a function that gets the passphrase. `remedy` goes into the error for a
    /// missing or damaged identity.
    fn open_identity(
        &self,
        name: &Path,
        remedy: &str,
        open: impl FnOnce(&mut dyn FnMut() -> Option<Zeroizing<String>>) -> Result<Identity, FileError>,
    ) -> Result<Identity, CredentialsError> {
        let mut passphrase_error = None;
        let opened = open(&mut || self.passphrase(name).map_err(|error| passphrase_error = Some(error)).ok().flatten());
        opened
            .map_err(|error| passphrase_error.unwrap_or_else(|| CredentialsError::from_identity_error(&error, remedy)))
    }

    /// Reads a setting from whichever of `NAME`, `NAME_FILE` and `NAME_COMMAND` is set. Fails if more than one is.
    fn read_setting(&self, setting: &str) -> Result<Option<SettingText>, CredentialsError> {
        let is_secret = [BUNDLE_VARIABLE, IDENTITY_VARIABLE].contains(&setting);
        let mut given = VariableForm::ALL
            .into_iter()
            .filter_map(|form| Some((form, self.non_empty_variable(&form.variable_name(setting))?)));
        let Some((form, value)) = given.next() else { return Ok(None) };
        if let Some((other, _)) = given.next() {
            let message = format!(
                "found both {} and {}, expected one",
                form.variable_name(setting),
                other.variable_name(setting)
            );
            return Err(CredentialsError::new(message, "unset one of the two variables"));
        }

        // Paths, commands and addresses appear in errors and process lists, so a misplaced secret stops here.
        let variable = form.variable_name(setting);
        let misplaced = || {
            let message = format!("{variable} holds a bundle or an identity, which does not belong there");
            CredentialsError::new(
                message,
                format!("put a bundle into {BUNDLE_VARIABLE}, and an identity into {IDENTITY_VARIABLE}"),
            )
        };
        let found = match form {
            VariableForm::File | VariableForm::Command if holds_secret(&value.to_string_lossy()) => Err(misplaced()),
            VariableForm::Value => decode_setting(variable.clone(), None, value.as_bytes()),
            VariableForm::File => read_setting_file(&variable, Path::new(value), is_secret),
            VariableForm::Command => self.run_setting_command(&variable, value),
        };
        match found {
            Ok(found) if !is_secret && holds_secret(&found.text) => Err(misplaced()),
            Ok(found) => Ok(Some(found)),
            Err(error) => Err(error.with_identity_at_fault(is_secret)),
        }
    }

    fn run_setting_command(&self, variable: &str, line: &OsStr) -> Result<SettingText, CredentialsError> {
        let mut shell = Command::new("/bin/sh");
        shell.arg("-c").arg(line);
        // A command that calls `unibusctl` would otherwise start itself again.
        for setting in CREDENTIAL_VARIABLES {
            shell.env_remove(VariableForm::Command.variable_name(setting));
        }
        let printed = command::run_and_capture_output(shell, self.command_timeout).map_err(|why| {
            let remedy = format!(
                "the command must print its result without reading standard input; to try it, run: sh -c \
                 \"${variable}\" </dev/null >/dev/null"
            );
            CredentialsError::new(format!("{variable}: {why}"), remedy)
        })?;
        decode_setting(variable.into(), None, &printed)
    }
}

fn decode_setting(source: String, file: Option<PathBuf>, bytes: &[u8]) -> Result<SettingText, CredentialsError> {
    match text::decode(bytes) {
        Ok(text) => Ok(SettingText { source, file, text }),
        Err(error) => Err(CredentialsError::new(format!("{source}: {error}"), "supply it as UTF-8 text")),
    }
}

fn read_setting_file(variable: &str, path: &Path, is_secret: bool) -> Result<SettingText, CredentialsError> {
    let source = format!("{variable} ({})", path.display());
    let unreadable = |error: io::Error| {
        let remedy = "check the path, and that the file is mounted and readable for the user of this program";
        CredentialsError::new(format!("{source}: {error}"), remedy)
    };
    let bytes = Zeroizing::new(bounded::read_file(path, CREDENTIAL_BYTES_MAX).map_err(unreadable)?);
    if is_secret && let Err(FileError::Mode { mode, .. }) = check_secret(path) {
        let message = format!("{source}: mode {mode:o} lets every user read the secret keys in it");
        return Err(CredentialsError::new(message, format!("chmod 600 {}", path.display())));
    }
    decode_setting(source, Some(path.into()), &bytes)
}
