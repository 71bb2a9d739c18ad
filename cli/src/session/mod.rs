//! Creates a signed-in client from a profile or from the environment, and reports the SDK's events to the user.

pub mod follow;
mod global;
pub mod key_store;
pub mod passphrase;
pub mod profile;
pub mod waits;

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use unibus_client::e2e::Sealer;
use unibus_client::{
    Client, ClientEvent, Credentials, CredentialsError, Environment, Error, PublisherBuilder, Reason, RoomPublisher,
    Situation, Unibus, internal,
};
use unibus_host::files::{Identity, data_dir};
use unibus_host::input::address;
use unibus_proto::code::{ErrorCode, Outcome};
use unibus_proto::subject::Subject;

use crate::base::exit::{Exit, Failure, Happened, Result};
use crate::base::output::{self, Output};
use crate::base::time::{now_ms, rfc3339};
use crate::session::profile::{ProfileStore, SelectedProfile};
pub use global::Global;

/// Time for which a call must have been retrying before the user is told about the wait.
const WAIT_REPORT_DELAY: Duration = Duration::from_millis(500);
/// Minimum interval between two "waiting" messages for retries that have the same error code.
const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The credentials of this process. They are loaded once, because loading may run a command or ask for a passphrase.
static PROCESS_CREDENTIALS: OnceLock<LoadedCredentials> = OnceLock::new();

struct LoadedCredentials {
    credentials: Credentials,
    chosen: Option<SelectedProfile>,
}

impl LoadedCredentials {
    fn get_or_load(global: &Global) -> Result<&'static Self> {
        Self::get_or_load_from(Environment::of_process, global)
    }

    fn get_or_load_from(environment: fn() -> Environment, global: &Global) -> Result<&'static Self> {
        if let Some(loaded) = PROCESS_CREDENTIALS.get() {
            return Ok(loaded);
        }
        let environment = environment().command_timeout(global.timeout).prompt(passphrase::ask);
        let loaded = if uses_environment(global) {
            Self { credentials: environment.load_variables()?, chosen: None }
        } else {
            let chosen = ProfileStore::of_user()?.choose(global.profile.as_deref())?;
            Self { credentials: environment.load_profile(&chosen.name)?, chosen: Some(chosen) }
        };
        Ok(PROCESS_CREDENTIALS.get_or_init(|| loaded))
    }
}

/// Loads this process's credentials for reading a backup, and returns their identity. They need not name a cluster.
pub fn identity_without_cluster(global: &Global) -> Result<&'static Identity> {
    let loaded = LoadedCredentials::get_or_load_from(|| Environment::of_process().without_cluster(), global)?;
    Ok(loaded.credentials.identity())
}

/// Returns whether the credentials come from environment variables. An explicitly named profile takes precedence.
pub fn uses_environment(global: &Global) -> bool {
    global.profile.is_none() && Environment::of_process().has_credentials()
}

/// A client together with the credentials and the profile from which it was created.
#[derive(Clone)]
pub struct Session {
    /// The client; it signs in with its first call.
    pub client: Client,
    /// The identity, node addresses and certificates with which the client signs in.
    pub credentials: &'static Credentials,
    /// The profile; `None` if the credentials come from the environment.
    pub chosen: Option<&'static SelectedProfile>,
}

impl Session {
    /// Loads the credentials and creates the client, without contacting the cluster.
    pub fn prepare(global: &Global) -> Result<Self> {
        let pin = match &global.node[..] {
            [] => None,
            [node] if node.contains(':') => {
                Some(address::host_port(node).map_err(|why| Failure::usage(format!("--node: {why}")))?)
            }
            [node] => Some(node.trim().to_owned()),
            more => return Err(Failure::usage(format!("--node: found {} values, expected one", more.len()))),
        };
        let LoadedCredentials { credentials, chosen } = LoadedCredentials::get_or_load(global)?;
        let client = match &global.saved_cluster {
            Some(saved) => credentials.backup_client(saved.clone()),
            None => credentials.client(|config| config.pinned(pin).patience(global.timeout)),
        };
        if global.saved_cluster.is_none() {
            attach_journal(&client);
        }
        if global.operates_nodes {
            internal::accept_unfinished_upgrade(&client);
        }
        let uses_all_nodes = global.node.is_empty() && global.saved_cluster.is_none();
        if let Some(nodes) = credentials.profile_nodes().filter(|_| uses_all_nodes) {
            global.followed.begin(&client, nodes);
        }
        // The client that comes from a `Unibus` checks and pins the room changes that it signs.
        let client = bus(client)?.client().clone();
        Ok(Self { client, credentials, chosen: chosen.as_ref() })
    }

    /// Wraps a `client` that was created from this process's credentials in a session.
    pub fn of(client: Client, global: &Global) -> Result<Self> {
        let LoadedCredentials { credentials, chosen } = LoadedCredentials::get_or_load(global)?;
        Ok(Self { client, credentials, chosen: chosen.as_ref() })
    }

    /// Creates a session, which reports long retries and the SDK's warnings on standard error.
    pub fn open(global: &Global, out: Output) -> Result<Self> {
        let session = Self::prepare(global)?;
        let events = session.client.events();
        tokio::spawn(report_events(session.client.clone(), events, out, global.verbose));
        report_warnings(&session.client, out);
        Ok(session)
    }
}

/// Makes `client` keep its journal in the user's data folder, whatever its credentials are. A change that the root or a
/// keeper has signed on this machine is then known when the operator opens a restored cluster.
pub fn attach_journal(client: &Client) {
    if let Some(dir) = data_dir() {
        internal::keep_journal_in(client, dir.join("keys"));
    }
}

/// Prints the warnings that the SDK raises for `client` from now on, and those about the place of the key store.
pub fn report_warnings(client: &Client, out: Output) {
    internal::on_warning(client, move |warning| out.warn(warning));
    key_store::warn_of_foreign_home(out);
}

/// Returns this process's credentials, which a [`Session`] must have loaded before.
fn credentials() -> Result<&'static Credentials> {
    PROCESS_CREDENTIALS
        .get()
        .map(|loaded| &loaded.credentials)
        .ok_or_else(|| Failure::local("no credentials were loaded"))
}

/// The bus of the process's client. All callers share it, because a key store in memory must last as long as the process.
static FIRST_BUS: OnceLock<Unibus> = OnceLock::new();

/// Repeats the user's own losses of access if the command has found the cluster restored. After an outage, the next command
/// tries again.
pub async fn repeat_own_losses() {
    if let Some(bus) = FIRST_BUS.get() {
        bus.client().repeat_own_losses().await.ok();
    }
}

/// Returns a [`Unibus`] for `client`. It uses the stored encryption keys and the trusted rooms and user keys that
/// belong to this process's credentials.
pub fn bus(client: Client) -> Result<Unibus> {
    let credentials = credentials()?;
    let first = FIRST_BUS.get_or_init(|| credentials.bus(client.clone()));
    // Clones of a client have their identity at the same address.
    let is_same_client = std::ptr::eq(first.client().identity(), client.identity());
    // The commands of a console share the first bus, but may name the consumers of different users.
    let owner = client.consumers_of().unwrap_or(&client.identity().handle).clone();
    Ok(if is_same_client { first.with_consumers_of(owner) } else { credentials.bus(client) })
}

/// Returns the [`Sealer`] that encrypts and decrypts the messages of encrypted rooms for this device.
pub fn sealer(client: Client) -> Result<Sealer> {
    Ok(bus(client)?.keys())
}

/// Opens a publisher to the room `subject`. `set` configures its builder.
pub async fn publisher(
    client: &Client,
    subject: &Subject,
    set: impl Fn(PublisherBuilder) -> PublisherBuilder + Sync,
) -> Result<RoomPublisher> {
    publisher_on(&bus(client.clone())?, subject, set).await
}

/// Opens a publisher to the room `subject` on an existing `bus`. `set` configures its builder.
pub async fn publisher_on(
    bus: &Unibus,
    subject: &Subject,
    set: impl Fn(PublisherBuilder) -> PublisherBuilder + Sync,
) -> Result<RoomPublisher> {
    Box::pin(bus.publisher_with(subject.as_str(), set)).await.during(format!("publish to {subject}"))
}

impl From<CredentialsError> for Failure {
    fn from(error: CredentialsError) -> Self {
        let exit = if error.is_about_identity() { Exit::Denied } else { Exit::Failed };
        Self { exit, ..Self::local(error.message()).remedy(error.remedy()) }
    }
}

/// Prints client events: why a call keeps retrying and, under `--verbose`, failovers, sign-ins and resends.
async fn report_events(client: Client, mut events: mpsc::Receiver<ClientEvent>, out: Output, verbose: bool) {
    let mut waiting = WaitReportThrottle::default();
    while let Some(event) = events.recv().await {
        match event {
            ClientEvent::Retrying { why, .. } if waiting.should_report(why.code, Instant::now()) => {
                out.hint(format!("waiting: {} [{}]", why.message, why.code));
            }
            ClientEvent::FailedOver { from, to, why } if verbose => {
                out.hint(describe_failover(&client, &from, &to, &why));
            }
            ClientEvent::SignedIn { node } if verbose => out.hint(format!("signed in at {}", client.node_label(&node))),
            ClientEvent::Resent { count } if verbose => {
                out.hint(format!("sent {} again", output::count(count as u64, "message")))
            }
            _ => {}
        }
    }
}

/// Describes a failover from one node to another, with its cause.
pub fn describe_failover(client: &Client, from: &str, to: &str, why: &Error) -> String {
    let (from, to) = (client.node_label(from), client.node_label(to));
    format!("failover: {from} -> {to}: {} [{}]", why.message, why.code)
}

/// Throttles the "waiting" messages that are printed while a call retries.
#[derive(Default)]
struct WaitReportThrottle {
    since: Option<Instant>,
    last_event: Option<Instant>,
    last_report: Option<(ErrorCode, Instant)>,
}

impl WaitReportThrottle {
    fn should_report(&mut self, code: ErrorCode, now: Instant) -> bool {
        // An attempt takes some seconds, and the pause after it at most half a second. A longer silence therefore means
        // that a new wait has begun.
        let fresh = self.last_event.is_none_or(|last| now - last > 2 * WAIT_REPORT_INTERVAL);
        let since = *self.since.insert(self.since.filter(|_| !fresh).unwrap_or(now));
        self.last_event = Some(now);
        let told =
            self.last_report.is_some_and(|(last_report, at)| last_report == code && now - at < WAIT_REPORT_INTERVAL);
        if now - since < WAIT_REPORT_DELAY || told {
            return false;
        }
        self.last_report = Some((code, now));
        true
    }
}

/// Converts an SDK error, and chooses the remedy from its specific cause if known, and otherwise from its code.
impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        if let Some(failure) = key_store::to_failure_with_remedy(&error) {
            return failure;
        }
        if error.has(Reason::MessageLost) || error.has(Reason::WasEncrypted) {
            return Self { retry: "never", ..Self::of_error(error) };
        }
        // The message has its own remedy, which the one for credentials must not replace.
        if error.has(Reason::NotCertified) {
            return Self::of_error(error);
        }
        if error.has(Reason::Closed) {
            return Self::of_error(error)
                .remedy("once the operator has opened the cluster, run the same command again");
        }
        // The usual remedies speak of profiles.
        let from_environment = PROCESS_CREDENTIALS.get().filter(|loaded| loaded.chosen.is_none());
        let for_credentials = from_environment.and_then(|loaded| loaded.credentials.remedy(&error));
        let mut failure = Self::of_error(error.clone());
        // The code also stands for a device that a command names, which is no matter of signing in.
        if error.refuses_device() {
            failure.exit = Exit::Denied;
        }
        if let Some(remedy) = for_credentials {
            return failure.remedy(remedy);
        }
        // Repeating a call cannot help against a lying node, whatever the outcome was.
        if error.code == ErrorCode::Corrupt && error.has(Reason::NodeLies) {
            return failure;
        }
        match (error.situation, error.outcome, failure.happened) {
            (Situation::WrongTime, ..) => failure.remedy(format!(
                "set the clock of this machine, which shows {}, and run the same command again; if the clock is \
                 correct, the nodes' certificates have expired, and an operator must renew them",
                rfc3339(now_ms())
            )),
            (Situation::OtherServer, ..) => failure,
            // An earlier attempt may have taken effect.
            (_, Outcome::Unknown, Happened::No) => Self { exit: Exit::Unknown, retry: "same_id", ..failure }.in_doubt(),
            // The code suggests an unknown outcome, but the SDK knows that no attempt of this call was sent.
            (_, Outcome::None, Happened::Unknown) => {
                Self { exit: Exit::Unavailable, retry: "safe", happened: Happened::No, ..failure }
            }
            _ => failure,
        }
    }
}

/// Converts the error of a result to a [`Failure`] that names the failed step.
pub trait During<T> {
    /// Converts the error to a [`Failure`], and prefixes its message with `step`.
    fn during(self, step: impl AsRef<str>) -> Result<T>;
}

impl<T> During<T> for std::result::Result<T, Error> {
    fn during(self, step: impl AsRef<str>) -> Result<T> {
        self.map_err(|error| Failure::from(error).during_once(step))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_attempt_makes_the_outcome_unknown() {
        let mut error = Error::new(ErrorCode::NoLeader, "no quorum");
        assert_eq!(Failure::from(error.clone()).exit, Exit::Unavailable);
        error.outcome = Outcome::Unknown;
        let failure = Failure::from(error);
        assert_eq!((failure.exit, failure.retry), (Exit::Unknown, "same_id"));
        assert_eq!(failure.to_json()["happened"], "unknown");
        let remedy = failure.remedy.unwrap();
        assert!(!remedy.contains("run the same"), "it may have happened: {remedy}");
    }

    #[test]
    fn a_retired_device_is_not_signed_in() {
        use unibus_proto::reason::credentials::{DEVICE_ENDED, SIGN_IN_DEVICE};

        let exit = |message| Failure::from(Error::new(ErrorCode::DeviceNotFound, message)).exit;
        assert_eq!(exit(format!("{SIGN_IN_DEVICE} 01 of user billing was retired{DEVICE_ENDED}")), Exit::Denied);
        assert_eq!(exit("revoke device 01: the user has no such device".into()), Exit::Failed);
    }

    #[test]
    fn advice_is_for_the_situation() {
        let of = |situation| {
            let mut error = Error::new(ErrorCode::Unreachable, "x");
            error.situation = situation;
            Failure::from(error).remedy.unwrap()
        };
        assert!(of(Situation::WrongTime).starts_with("set the clock of this machine, which shows 2"));
        assert!(of(Situation::OtherServer).contains("certificate authority"));
        assert!(of(Situation::Plain).contains("are these nodes running?"));
        let mut unsent = Error::new(ErrorCode::OutcomeUnknown, "x");
        unsent.outcome = Outcome::None;
        assert_eq!(Failure::from(unsent).exit, Exit::Unavailable);
    }

    #[test]
    fn steps_are_named_once() {
        let error = || Err::<(), _>(Error::new(ErrorCode::RoomNotFound, "get room: ops.x"));
        assert_eq!(error().during("get room").unwrap_err().message, "get room: ops.x");
        assert_eq!(error().during("sub").unwrap_err().message, "sub: get room: ops.x");
    }

    #[test]
    fn only_long_waits_are_told_and_not_too_often() {
        let (start, mut waiting) = (Instant::now(), WaitReportThrottle::default());
        let mut say = |code, ms| waiting.should_report(code, start + Duration::from_millis(ms));
        assert!(!say(ErrorCode::Unreachable, 0));
        assert!(!say(ErrorCode::Unreachable, 300));
        assert!(say(ErrorCode::Unreachable, 700));
        assert!(!say(ErrorCode::Unreachable, 1_000));
        assert!(say(ErrorCode::NoLeader, 1_200), "another reason");
        assert!(say(ErrorCode::NoLeader, 6_500), "said again after a while");
        assert!(!say(ErrorCode::NoLeader, 60_000), "a new wait begins quietly");
    }
}
