//! The gate's configuration file, with its listen address, tokens and webhooks.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use unibus_host::files::Exposure;
use unibus_host::input::text;
use unibus_proto::subject::{Subject, SubjectFilter};
use zeroize::Zeroizing;

use super::browser;
use super::contents::FileCache;
use super::forward::Forward;
use super::hook::Hook;
use super::secret::Secret;
use crate::base::exit::{Failure, Result};
use crate::base::parse;
use crate::base::warning::Warning;
use crate::operations::state::rights::Right;

/// The address on which the gate listens by default.
pub const LISTEN_DEFAULT: &str = "127.0.0.1:7480";

/// The settings in the gate's configuration file.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The address and port on which the gate listens. Port 0 selects a free port.
    #[serde(default = "listen", deserialize_with = "address")]
    pub listen: SocketAddr,
    /// The TLS certificate and key. They are required unless the gate listens on a loopback address.
    pub tls: Option<Tls>,
    /// Time for which the gate retries a request while the cluster cannot serve it.
    #[serde(default = "patience", deserialize_with = "duration")]
    pub patience: Duration,
    /// Maximum number of open connections. Further ones get 503, except at `/livez`.
    #[serde(default = "connections_max")]
    pub connections_max: usize,
    /// Origins of the web pages that may call the gate.
    #[serde(default, deserialize_with = "browser::origins")]
    pub origins: Vec<String>,
    /// The access tokens, with their rights.
    #[serde(default)]
    pub token: Vec<Token>,
    /// The incoming webhooks.
    #[serde(default)]
    pub hook: Vec<Hook>,
    /// The outgoing webhooks, which post the messages of a room to a URL.
    #[serde(default)]
    pub forward: Vec<Forward>,
    /// True if the configuration file has become unreadable or invalid since these settings were read.
    #[serde(skip)]
    pub is_unusable: bool,
}

/// The gate's configuration after the secrets and certificates that it refers to have been read.
#[derive(PartialEq)]
pub struct LoadedConfig {
    /// The settings. If a secret or certificate file is unusable, the incoming webhook that needs it has no secret, and
    /// the outgoing webhook that needs it stays paused.
    pub config: Config,
    /// The errors from reading the files. A file with an error is either unusable, or replaced by its content from an
    /// earlier read.
    pub failures: Vec<Failure>,
}

/// The gate's TLS certificate and private key, both in PEM files.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tls {
    /// The path of the certificate chain.
    pub certificate: PathBuf,
    /// The path of the private key.
    pub key: PathBuf,
    /// The certificates that were read from the file `certificate`.
    #[serde(skip)]
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key that was read from the file `key`.
    #[serde(skip)]
    pub key_pem: Secret,
}

impl Tls {
    /// Returns whether the certificate file and the key file have both been read.
    pub fn is_read(&self) -> bool {
        !self.chain.is_empty()
    }

    fn read_files(&mut self, contents: &mut FileCache) -> Result<()> {
        let key = read_pem_file(&self.key, contents)
            .map_err(|error| Failure::local(format!("{}: {error}", self.key.display())))?;
        self.key_pem = key.as_str().into();
        self.chain = read_certificates(&self.certificate, contents)?;
        Ok(())
    }
}

/// An access token of the gate, which is stored as its hash, and the token's rights.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Token {
    /// A name that describes the token's purpose. Messages posted with the token carry this name in a header.
    pub name: String,
    /// The SHA-256 hash of the token. The token has 256 random bits, so it cannot be recovered from the hash.
    #[serde(deserialize_with = "digest")]
    pub sha256: [u8; 32],
    /// The rooms to which the token may publish.
    #[serde(default, deserialize_with = "all_parsed")]
    pub publish: Vec<SubjectFilter>,
    /// The rooms whose messages the token may read.
    #[serde(default, deserialize_with = "all_parsed")]
    pub subscribe: Vec<SubjectFilter>,
    /// The rooms whose key-value entries the token may read.
    #[serde(default, deserialize_with = "all_parsed")]
    pub read_keys: Vec<SubjectFilter>,
    /// The rooms whose key-value entries the token may write and delete.
    #[serde(default, deserialize_with = "all_parsed")]
    pub write_keys: Vec<SubjectFilter>,
    /// The rooms whose locks the token may use.
    #[serde(default, deserialize_with = "all_parsed")]
    pub locks: Vec<SubjectFilter>,
    /// The rooms whose schedules the token may use.
    #[serde(default, deserialize_with = "all_parsed")]
    pub schedules: Vec<SubjectFilter>,
}

/// An action on a room for which a token needs a right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Publishes messages.
    Publish,
    /// Reads messages.
    Subscribe,
    /// Uses keys, locks or schedules.
    State(Right),
}

impl Action {
    /// Returns the name of the token setting in the configuration file that allows this action.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Publish => "publish",
            Self::Subscribe => "subscribe",
            Self::State(right) => right.as_str(),
        }
    }
}

impl Token {
    /// Returns whether the token allows an action on a room.
    pub fn allows(&self, verb: Action, room: &Subject) -> bool {
        let filters = match verb {
            Action::Publish => &self.publish,
            Action::Subscribe => &self.subscribe,
            Action::State(Right::ReadKeys) => &self.read_keys,
            Action::State(Right::WriteKeys) => &self.write_keys,
            Action::State(Right::Locks) => &self.locks,
            Action::State(Right::Schedules) => &self.schedules,
        };
        filters.iter().any(|filter| filter.matches(room))
    }
}

impl Config {
    /// Reads the configuration file and all files that it refers to, and fails if any is unusable. Their paths are
    /// relative to the configuration file's directory.
    pub fn load(path: &Path, contents: &mut FileCache) -> Result<Self> {
        let LoadedConfig { config, failures } = Self::read(path, contents)?;
        failures.into_iter().next().map_or(Ok(config), Err)
    }

    /// Reads the configuration file and all files that it refers to. Unlike [`load`](Self::load), it tolerates unusable
    /// referenced files, and returns their errors with the settings.
    pub fn read(path: &Path, contents: &mut FileCache) -> Result<LoadedConfig> {
        contents.begin_round();
        let written = contents.read(path).and_then(|bytes| Ok(text::decode(bytes)?)).map_err(|error| {
            let remedy = match error.kind() {
                io::ErrorKind::PermissionDenied => "let the gate's user read the file: check its owner, group and mode",
                io::ErrorKind::FileTooLarge => "check that --config names the gate's configuration file",
                _ => "to create the file with a first token, run: unibusctl gate token NAME --publish FILTER",
            };
            Failure::local(format!("read {}: {error}", path.display())).remedy(remedy)
        })?;
        let mut config = Self::parse(path, &written)?;

        let dir = path.parent().unwrap_or(Path::new(""));
        let mut failures = Vec::new();
        if let Some(Err(failure)) = config.tls.as_mut().map(|tls| tls.read_files(contents)) {
            failures.push(failure.during("tls"));
        }
        for hook in &mut config.hook {
            match hook.load_secret(dir, contents) {
                Ok(secret) => hook.secret = Some(secret),
                Err(failure) => failures.push(failure.during(format!("hook {:?} cannot work", hook.name))),
            }
        }
        for forward in &mut config.forward {
            if let Err(failure) = forward.read_files(dir, &config.hook, contents) {
                failures.push(failure.during(format!("forward {:?} cannot work", forward.name)));
            }
        }
        failures.extend(contents.failures());
        Ok(LoadedConfig { config, failures })
    }

    /// Returns a warning for each secret or key file that is in use although other users can access it. `path` is the
    /// path of the configuration file.
    pub fn warnings(&self, path: &Path) -> BTreeSet<Warning> {
        let dir = path.parent().unwrap_or(Path::new(""));
        let of_hooks = self.hook.iter().map(|hook| &hook.secret_file);
        let of_forwards = self.forward.iter().filter_map(|forward| forward.secret_file.as_ref());
        let secrets = of_hooks.chain(of_forwards).filter_map(|file| Exposure::of(&dir.join(file)));
        let accepted = secrets.filter(|exposure| !exposure.is_refused());
        let key = self.tls.as_ref().and_then(|tls| Exposure::of(&tls.key));
        accepted.chain(key).map(|exposure| exposure.warning()).collect()
    }

    /// Parses and validates the configuration text `written`. `path` is used for error messages and relative paths, and
    /// need not exist yet.
    pub fn parse(path: &Path, written: &str) -> Result<Self> {
        let wrong = |problem: String| Failure::local(format!("{}: {problem}", path.display()));
        let mut config: Self = toml::from_str(written).map_err(|error: toml::de::Error| {
            let line =
                error.span().map(|span| 1 + written.bytes().take(span.start).filter(|&byte| byte == b'\n').count());
            let message = text::explain_syntax_error(error.message(), written, error.span());
            wrong(format!("line {}: {message}", line.unwrap_or(1)))
        })?;
        if let Some(tls) = &mut config.tls {
            let dir = path.parent().unwrap_or(Path::new(""));
            (tls.certificate, tls.key) = (dir.join(&tls.certificate), dir.join(&tls.key));
        } else if !config.listen.ip().is_loopback() {
            let found =
                format!("listen: found {} without TLS, so others on the network could read the traffic", config.listen);
            let remedy = format!("add [tls] with certificate and key, or listen on {LISTEN_DEFAULT}");
            return Err(wrong(found).remedy(remedy));
        }
        let named = [
            ("tokens", config.token.iter().map(|token| &token.name).collect::<Vec<_>>()),
            ("hooks", config.hook.iter().map(|hook| &hook.name).collect()),
            ("forwards", config.forward.iter().map(|forward| &forward.name).collect()),
        ];
        for (what, names) in named {
            let mut known = BTreeSet::new();
            if let Some(name) = names.into_iter().find(|name| !known.insert(*name)) {
                return Err(wrong(format!("two {what} have the name {name:?}, expected unique names")));
            }
        }
        config.forward.iter().try_for_each(|forward| forward.check(&config.hook, &config.token)).map_err(wrong)?;
        Ok(config)
    }
}

/// Reads the certificates in a PEM file. Fails if there are none.
pub fn read_certificates(path: &Path, contents: &mut FileCache) -> Result<Vec<CertificateDer<'static>>> {
    let failed = |error: &dyn Display| Failure::local(format!("{}: {error}, expected PEM", path.display()));
    let pem = read_pem_file(path, contents).map_err(|error| failed(&error))?;
    let found = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<std::result::Result<Vec<_>, _>>();
    let found = found.map_err(|error| failed(&error))?;
    if found.is_empty() { Err(failed(&"found no certificate")) } else { Ok(found) }
}

/// Reads the text of a PEM file.
fn read_pem_file(path: &Path, contents: &mut FileCache) -> io::Result<Zeroizing<String>> {
    Ok(text::decode(contents.read(path)?)?)
}

fn address<'d, D: Deserializer<'d>>(deserializer: D) -> std::result::Result<SocketAddr, D::Error> {
    let written = String::deserialize(deserializer)?;
    let address = written.trim().replace("localhost:", "127.0.0.1:");
    address.parse().map_err(|_| {
        D::Error::custom(format!(
            "listen: found {written:?}, expected an address with a port, such as {LISTEN_DEFAULT}"
        ))
    })
}

fn listen() -> SocketAddr {
    LISTEN_DEFAULT.parse().expect("an address")
}

fn patience() -> Duration {
    Duration::from_secs(5)
}

fn connections_max() -> usize {
    2_000
}

fn duration<'d, D: Deserializer<'d>>(deserializer: D) -> std::result::Result<Duration, D::Error> {
    parse::positive_duration(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}

/// Deserialises a string, and parses it with `FromStr`.
pub fn parsed<'d, D: Deserializer<'d>, T: FromStr<Err: Display>>(deserializer: D) -> std::result::Result<T, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
}

fn all_parsed<'d, D: Deserializer<'d>, T: FromStr<Err: Display>>(
    deserializer: D,
) -> std::result::Result<Vec<T>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    texts.iter().map(|text| text.parse().map_err(D::Error::custom)).collect()
}

fn digest<'d, D: Deserializer<'d>>(deserializer: D) -> std::result::Result<[u8; 32], D::Error> {
    let mut digest = [0; 32];
    hex::decode_to_slice(String::deserialize(deserializer)?, &mut digest).map_err(|_| {
        D::Error::custom("sha256: expected 64 hexadecimal digits, as `unibusctl gate token` writes them")
    })?;
    Ok(digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Config> {
        Config::parse(Path::new("/etc/gate.toml"), text)
    }

    #[test]
    fn a_gate_that_others_reach_needs_tls() {
        assert!(parse("").unwrap().listen.ip().is_loopback());
        assert!(parse("listen = '[::1]:0'").is_ok() && parse("listen = 'localhost:0'").is_ok());
        let pasted = parse("\nlisten = “localhost:0”").map(drop).unwrap_err().message;
        assert!(pasted.contains("line 2") && pasted.contains("U+201C"), "{pasted}");
        let failure = parse("listen = '0.0.0.0:7480'").unwrap_err();
        assert!(failure.message.contains("without TLS") && failure.remedy.is_some(), "{failure:?}");
        let config = parse("listen = '0.0.0.0:7480'\n[tls]\ncertificate = 'a.pem'\nkey = '/b.pem'").unwrap();
        let tls = config.tls.unwrap();
        assert_eq!((tls.certificate, tls.key), ("/etc/a.pem".into(), "/b.pem".into()));
    }

    #[test]
    fn origins_are_named_one_by_one() {
        let config = parse("origins = ['https://Board.example.org:443/', 'http://localhost:3000']").unwrap();
        assert_eq!(config.origins, ["https://board.example.org", "http://localhost:3000"]);
        for wrong in ["*", "null", "https://*.example.org", "board.example.org", "https://example.org/board"] {
            assert!(
                parse(&format!("origins = ['{wrong}']")).unwrap_err().message.contains("origins: found"),
                "{wrong}"
            );
        }
    }

    #[test]
    fn the_reference_lists_every_key() {
        let page = include_str!("../../../docs/reference/gate.md");
        for table in ["", "[tls]", "[[token]]", "[[hook]]", "[[forward]]"] {
            // The refusal of an unknown key names all known ones.
            let refusal = toml::from_str::<Config>(&format!("{table}\nunknown = 1")).unwrap_err();
            let known: Vec<&str> = refusal.message().split('`').skip(3).step_by(2).collect();

            let title = if table.is_empty() { "Top level".into() } else { format!("`{table}`") };
            let section = page.split("\n## ").find(|section| section.starts_with(&title)).expect(table);
            let listed: Vec<&str> =
                section.lines().filter_map(|row| row.strip_prefix("| `")?.split('`').next()).collect();
            assert_eq!(BTreeSet::from_iter(listed), BTreeSet::from_iter(known), "{title}");
        }
    }

    #[test]
    fn errors_name_the_line_and_what_is_wrong_there() {
        let hash = "0".repeat(64);
        for (written, line, words) in [
            ("\nlisten = 7".to_owned(), "line 2", "expected"),
            ("listn = '127.0.0.1:1'".into(), "line 1", "listn"),
            ("patience = '5'".into(), "line 1", "such as 200ms"),
            ("[[token]]\nname = 'a'\nsha256 = 'x'".into(), "line 3", "64 hexadecimal digits"),
            (format!("[[token]]\nname = 'a'\nsha256 = '{hash}'\npublish = ['a..b']"), "line 4", "a token is empty"),
        ] {
            let message = parse(&written).unwrap_err().message;
            assert!(message.contains(line) && message.contains(words), "{written}: {message}");
        }
        let token = format!("[[token]]\nname = 'a'\nsha256 = '{hash}'\n");
        assert!(parse(&token.repeat(2)).unwrap_err().message.contains("two tokens have the name"));
    }

    #[test]
    fn a_token_cannot_pose_as_a_forwarded_hook() {
        let tables = "[[hook]]\nname = 'h'\nkind = 'github'\nroom = 'r'\nsecret_file = 's'\n\
                      [[forward]]\nname = 'f'\nroom = 'r'\nurl = 'http://localhost'\nformat = 'body'\nhook = 'h'";
        let with_token = |name: &str| parse(&format!("{tables}\n[[token]]\nname = '{name}'\nsha256 = '{:064}'", 0));
        assert!(with_token("h").is_ok());
        assert!(with_token("hook/h").unwrap_err().message.contains("no token named \"hook/h\""));
    }

    #[test]
    fn a_token_allows_what_its_filters_select() {
        let text = format!("[[token]]\nname = 'a'\nsha256 = '{}'\npublish = ['ops.>']\n", "0".repeat(64));
        let token = &parse(&text).unwrap().token[0];
        let allows = |verb, room: &str| token.allows(verb, &room.parse().unwrap());
        assert!(allows(Action::Publish, "ops.log") && !allows(Action::Publish, "dev.log"));
        assert!(!allows(Action::Subscribe, "ops.log"));
    }
}
