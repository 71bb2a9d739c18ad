//! Creates a signed-in client from a profile or from the environment, and reports the SDK's events to the user.

pub mod follow;
mod global;
pub mod key_store;
pub mod passphrase;
pub mod profile;
pub mod waits;

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use unibus_client::e2e::Sealer;
use unibus_client::{
    Client, ClientEvent, Credentials, CredentialsError, Environment, Error, PublisherBuilder, Reason, RoomPublisher,
    Situation, TokioPlatform, Unibus,
};
use unibus_proto::code::{ErrorCode, Outcome};
use unibus_proto::input::{address, text::word};
use unibus_proto::subject::Subject;

use crate::base::exit::{Exit, Failure, Happened, Result};
use crate::base::output::{self, Output};
use crate::base::time::{now_ms, rfc3339};
use crate::session::profile::{Chosen, Store};
pub use global::Global;

/// Retries that are shorter than this are not reported.
const QUIET: Duration = Duration::from_millis(500);
/// Pause before the same reason is reported again.
const REPEAT: Duration = Duration::from_secs(5);

/// The credentials of this process. They are loaded once, because loading may run a command or ask for a passphrase.
static LOADED: OnceLock<Loaded> = OnceLock::new();

struct Loaded {
    credentials: Credentials,
    chosen: Option<Chosen>,
}

impl Loaded {
    fn once(global: &Global) -> Result<&'static Self> {
        if let Some(loaded) = LOADED.get() {
            return Ok(loaded);
        }
        let environment = Environment::of_process().command_timeout(global.timeout).prompt(passphrase::ask);
        let loaded = if uses_environment(global) {
            Self { credentials: environment.load_variables()?, chosen: None }
        } else {
            let chosen = Store::of_user()?.choose(global.profile.as_deref())?;
            Self { credentials: environment.load_profile(&chosen.name)?, chosen: Some(chosen) }
        };
        Ok(LOADED.get_or_init(|| loaded))
    }
}

/// Returns whether the credentials come from the environment. A profile that is named explicitly wins over them.
pub fn uses_environment(global: &Global) -> bool {
    global.profile.is_none() && Environment::of_process().has_credentials()
}

/// A client that was not used yet, and its credentials.
#[derive(Clone)]
pub struct Session {
    /// The client; it signs in with its first call.
    pub client: Client,
    /// The credentials.
    pub credentials: &'static Credentials,
    /// The profile; `None` if the credentials come from the environment.
    pub chosen: Option<&'static Chosen>,
}

impl Session {
    /// Loads the credentials. Nothing is sent yet.
    pub fn prepare(global: &Global) -> Result<Self> {
        let pin = match &global.node[..] {
            [] => None,
            [node] if node.contains(':') => {
                Some(address::host_port(node).map_err(|why| Failure::usage(format!("--node: {why}")))?)
            }
            [node] => Some(word(node)),
            more => return Err(Failure::usage(format!("--node: found {} values, expected one", more.len()))),
        };
        let Loaded { credentials, chosen } = Loaded::once(global)?;
        let client = credentials.client(|config| config.pinned(pin).patience(global.timeout));
        if let Some(nodes) = credentials.profile_nodes().filter(|_| global.node.is_empty()) {
            global.followed.begin(&client, nodes);
        }
        // The client of a bus checks and pins the changes of rooms that it signs.
        let client = bus(client)?.client().clone();
        Ok(Self { client, credentials, chosen: chosen.as_ref() })
    }

    /// The session of a client that was made from the credentials of this process.
    pub fn of(client: Client, global: &Global) -> Result<Self> {
        let Loaded { credentials, chosen } = Loaded::once(global)?;
        Ok(Self { client, credentials, chosen: chosen.as_ref() })
    }

    /// Loads the credentials, and reports when the cluster keeps the user waiting.
    pub fn open(global: &Global, out: Output) -> Result<Self> {
        let session = Self::prepare(global)?;
        let events = session.client.events();
        tokio::spawn(tell(session.client.clone(), events, out, global.verbose));
        warn_of_trust(&session.client, out);
        key_store::warn_of_foreign_home(out);
        Ok(session)
    }
}

/// Prints a warning for each encrypted room that this device uses for the first time since a restore of the cluster, and
/// for each key that takes the place of a compared one.
pub fn warn_of_trust(client: &Client, out: Output) {
    let mut cuts = client.history_cuts();
    tokio::spawn(async move {
        while let Some(cut) = cuts.recv().await {
            out.warn_of_cut(&cut);
        }
    });

    let Ok(mut users) = sealer(client.clone()).map(|sealer| sealer.uncompared_keys()) else { return };
    tokio::spawn(async move {
        while let Some(user) = users.recv().await {
            out.talk(format!(
                "warning: {user} has another key than the one that was compared on this device, and reads with it in rooms \
                 whose admins have added it\nask {user} for their device id, and run: unibusctl device verify ID {user}"
            ));
        }
    });
}

/// The credentials that a [`Session`] has loaded.
fn credentials() -> Result<&'static Credentials> {
    LOADED.get().map(|loaded| &loaded.credentials).ok_or_else(|| Failure::local("no credentials were loaded"))
}

/// Gives the client of a [`Session`] the key store and the trust file of its credentials.
pub fn bus(client: Client) -> Result<Unibus> {
    // A key store in memory must last as long as the process, so all callers with the process's client share one.
    static FIRST: OnceLock<Unibus> = OnceLock::new();
    let credentials = credentials()?;
    let first = FIRST.get_or_init(|| credentials.bus(client.clone()));
    // Clones of a client have their identity at the same address.
    let is_same_client = std::ptr::eq(first.client().identity(), client.identity());
    // The commands of a console share the first bus, but may name the consumers of different users.
    let owner = client.consumers_of().unwrap_or(&client.identity().handle).clone();
    Ok(if is_same_client { first.with_consumers_of(owner) } else { credentials.bus(client) })
}

/// Seals and opens the messages of encrypted rooms for this device.
pub fn sealer(client: Client) -> Result<Sealer<TokioPlatform>> {
    Ok(bus(client)?.keys())
}

/// Opens a publisher to a room, with settings.
pub async fn publisher(
    client: &Client,
    subject: &Subject,
    set: impl Fn(PublisherBuilder<TokioPlatform>) -> PublisherBuilder<TokioPlatform> + Sync,
) -> Result<RoomPublisher> {
    publisher_on(&bus(client.clone())?, subject, set).await
}

/// Like [`publisher`], for a caller that has a bus.
pub async fn publisher_on(
    bus: &Unibus,
    subject: &Subject,
    set: impl Fn(PublisherBuilder<TokioPlatform>) -> PublisherBuilder<TokioPlatform> + Sync,
) -> Result<RoomPublisher> {
    let set = &set;
    let open = |bus: Unibus| async move { bus.publisher_with(subject.as_str(), set).await }.boxed();
    with_keys(bus, subject, open).await
}

/// Prepares to publish with the key store; a plaintext room also works if the key store is unusable.
pub async fn with_keys<'a, T>(
    bus: &Unibus,
    subject: &Subject,
    prepare: impl Fn(Unibus) -> BoxFuture<'a, std::result::Result<T, Error>>,
) -> Result<T> {
    let step = format!("publish to {subject}");
    let error = match prepare(bus.clone()).await {
        Ok(prepared) => return Ok(prepared),
        Err(error) => error,
    };
    key_store::do_without(bus.client(), subject, error).await.during(&step)?;
    prepare(bus.clone().keys_in_memory()).await.during(step)
}

impl From<CredentialsError> for Failure {
    fn from(error: CredentialsError) -> Self {
        let exit = if error.is_about_identity() { Exit::Denied } else { Exit::Failed };
        Self { exit, ..Self::local(error.message()).remedy(error.remedy()) }
    }
}

/// Reports why a call takes long, and under `--verbose` the reaction of the SDK.
async fn tell(client: Client, mut events: mpsc::Receiver<ClientEvent>, out: Output, verbose: bool) {
    let mut waiting = Waiting::default();
    while let Some(event) = events.recv().await {
        match event {
            ClientEvent::Retrying { why, .. } if waiting.should_say(why.code, Instant::now()) => {
                out.hint(format!("waiting: {} [{}]", why.message, why.code));
            }
            ClientEvent::KeysSetBack => out.hint(
                "this device's keys for encrypted rooms were lost, were restored from a copy, or are also in use \
                 elsewhere; the device has created new keys. To read earlier messages of forward-secret rooms, it \
                 may need: unibusctl key backup restore",
            ),
            ClientEvent::FailedOver { from, to, why } if verbose => {
                out.hint(failover(&client, &from, &to, &why));
            }
            ClientEvent::SignedIn { node } if verbose => out.hint(format!("signed in at {}", client.node_label(&node))),
            ClientEvent::Resent { count } if verbose => {
                out.hint(format!("sent {} again", output::count(count as u64, "message")))
            }
            _ => {}
        }
    }
}

/// A failover in words.
pub fn failover(client: &Client, from: &str, to: &str, why: &Error) -> String {
    let (from, to) = (client.node_label(from), client.node_label(to));
    format!("failover: {from} -> {to}: {} [{}]", why.message, why.code)
}

/// Decides when a wait is reported.
#[derive(Default)]
struct Waiting {
    since: Option<Instant>,
    last_event: Option<Instant>,
    said: Option<(ErrorCode, Instant)>,
}

impl Waiting {
    fn should_say(&mut self, code: ErrorCode, now: Instant) -> bool {
        // A pause between retries is at most half a second, an attempt some seconds: after a longer silence it is a
        // new wait.
        let fresh = self.last_event.is_none_or(|last| now - last > 2 * REPEAT);
        let since = *self.since.insert(self.since.filter(|_| !fresh).unwrap_or(now));
        self.last_event = Some(now);
        let told = self.said.is_some_and(|(said, at)| said == code && now - at < REPEAT);
        if now - since < QUIET || told {
            return false;
        }
        self.said = Some((code, now));
        true
    }
}

/// The remedy of an error depends on its situation, or else on its code.
impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        if let Some(failure) = key_store::failure(&error) {
            return failure;
        }
        if error.has(Reason::MessageLost) || error.has(Reason::WasEncrypted) {
            let remedy = error.remedy().map(str::to_owned);
            return Self { retry: "never", remedy, ..Self::of_code(error.code, error.message) };
        }
        if error.has(Reason::NotCertified) {
            return Self { remedy: None, ..Self::of_code(error.code, error.message) };
        }
        // The usual remedies speak of profiles.
        let from_environment = LOADED.get().filter(|loaded| loaded.chosen.is_none());
        let for_credentials = from_environment.and_then(|loaded| loaded.credentials.remedy(&error));
        let failure = Self::of_code(error.code, error.message);
        if let Some(remedy) = for_credentials {
            return failure.remedy(remedy);
        }
        if error.code == ErrorCode::Corrupt && Reason::NodeLies.is_in(&failure.message) {
            // The usual remedy of this code is for damaged files.
            return failure.remedy("ask an admin whether the cluster was restored; if it was not, distrust that node");
        }
        match (error.situation, error.outcome, failure.happened) {
            (Situation::WrongTime, ..) => failure.remedy(format!(
                "set the clock of this machine, which shows {}, and run the same command again; if the clock is \
                 correct, the nodes' certificates have expired, and an operator must renew them",
                rfc3339(now_ms())
            )),
            (Situation::OtherServer, ..) => failure.remedy(
                "unibusctl profile show lists the addresses and the certificate authority (ca) in use; change them \
                 with unibusctl profile add",
            ),
            // An earlier attempt may have taken effect.
            (_, Outcome::Unknown, Happened::No) => Self { exit: Exit::Unknown, retry: "same_id", ..failure }.in_doubt(),
            // Only this is certain of the whole call: it was not sent.
            (_, Outcome::None, Happened::Unknown) => {
                Self { exit: Exit::Unavailable, retry: "safe", happened: Happened::No, ..failure }.remedy(
                    "unibusctl status shows what the cluster is waiting for; once that is resolved, run the same \
                     command again",
                )
            }
            _ => failure,
        }
    }
}

/// Adds the step and its object to an error.
pub trait During<T> {
    /// Puts `step` before the message.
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
    fn advice_is_for_the_situation() {
        let of =
            |situation| Failure::from(Error { situation, ..Error::new(ErrorCode::Unreachable, "x") }).remedy.unwrap();
        assert!(of(Situation::WrongTime).starts_with("set the clock of this machine, which shows 2"));
        assert!(of(Situation::OtherServer).contains("certificate authority"));
        assert!(of(Situation::Plain).contains("are these nodes running?"));
        let unsent = Error { outcome: Outcome::None, ..Error::new(ErrorCode::OutcomeUnknown, "x") };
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
        let (start, mut waiting) = (Instant::now(), Waiting::default());
        let mut say = |code, ms| waiting.should_say(code, start + Duration::from_millis(ms));
        assert!(!say(ErrorCode::Unreachable, 0));
        assert!(!say(ErrorCode::Unreachable, 300));
        assert!(say(ErrorCode::Unreachable, 700));
        assert!(!say(ErrorCode::Unreachable, 1_000));
        assert!(say(ErrorCode::NoLeader, 1_200), "another reason");
        assert!(say(ErrorCode::NoLeader, 6_500), "said again after a while");
        assert!(!say(ErrorCode::NoLeader, 60_000), "a new wait begins quietly");
    }
}
