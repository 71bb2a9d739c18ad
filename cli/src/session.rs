//! Creates a signed-in client from a profile, and reports the SDK's events to the user.

use std::io::{self, BufRead, IsTerminal};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use unibus_client::e2e::Sealer;
use unibus_client::{
    Client, ClientEvent, Error, ProfileNodes, PublisherBuilder, RoomPublisher, Situation, TokioPlatform, Unibus,
};
use unibus_proto::code::{ErrorCode, Outcome};
use unibus_proto::files::{FileError, Identity, data_dir};
use unibus_proto::input::{address, text::word};
use unibus_proto::subject::Subject;

use crate::args::Global;
use crate::exit::{Exit, Failure, Happened, Result};
use crate::key_store;
use crate::output::{self, Output};
use crate::passphrase;
use crate::profile::{Chosen, Store};
use crate::time::{now_ms, rfc3339};

/// Retries that are shorter than this are not reported.
const QUIET: Duration = Duration::from_millis(500);
/// Pause before the same reason is reported again.
const REPEAT: Duration = Duration::from_secs(5);

/// A client that was not used yet, and its profile.
pub struct Session {
    /// The client; it signs in with its first call.
    pub client: Client,
    /// The profile.
    pub chosen: Chosen,
}

impl Session {
    /// Reads the profile and its files. Nothing is sent yet.
    pub fn prepare(global: &Global) -> Result<Self> {
        let pin = match &global.node[..] {
            [] => None,
            [node] if node.contains(':') => {
                Some(address::host_port(node).map_err(|why| Failure::usage(format!("--node: {why}")))?)
            }
            [node] => Some(word(node)),
            more => return Err(Failure::usage(format!("--node: found {} values, expected one", more.len()))),
        };
        let store = Store::of_user()?;
        let chosen = store.choose(global.profile.as_deref())?;
        let identity = Identity::load_with(&chosen.profile.identity, || passphrase::known(&chosen.profile.identity));
        let identity = identity.map_err(|error| identity_unusable(&chosen, &error))?;
        let platform = TokioPlatform::from_ca_file(&chosen.profile.ca)
            .map_err(|error| Failure::local(format!("profile {:?}: {}", chosen.name, error.message)))?;
        let nodes = chosen.profile.nodes.iter().map(|node| address::host_port(node));
        let nodes = nodes.collect::<std::result::Result<Vec<_>, _>>().map_err(|why| {
            Failure::local(format!("profile {:?}: nodes: {why}", chosen.name))
                .remedy("create the profile again with `unibusctl profile add`")
        })?;
        let nodes = ProfileNodes::of(&store.path(&chosen.name), &nodes);
        let config = nodes.config().pinned(pin).patience(global.timeout);
        let client = Client::unconnected(platform, config, identity);
        nodes.complete(&client);
        if global.node.is_empty() {
            global.followed.begin(&client, nodes);
        }
        Ok(Self { client, chosen })
    }

    /// Reads the profile, and reports when the cluster keeps the user waiting.
    pub fn open(global: &Global, out: Output) -> Result<Self> {
        let session = Self::prepare(global)?;
        let events = session.client.events();
        tokio::spawn(tell(session.client.clone(), events, out, global.verbose));
        Ok(session)
    }
}

/// Seals and opens the messages of encrypted rooms for this profile's device.
pub fn sealer(client: Client) -> Result<Sealer<TokioPlatform>> {
    Ok(Sealer::new(client, &keys_dir()?))
}

/// The folder with the keys of encrypted rooms.
pub fn keys_dir() -> Result<PathBuf> {
    let dir = data_dir().ok_or_else(|| {
        Failure::local("cannot locate the keys of this device: neither XDG_DATA_HOME nor HOME is set")
    })?;
    Ok(dir.join("keys"))
}

/// Opens a publisher to a room, with settings.
pub async fn publisher(
    client: &Client,
    subject: &Subject,
    set: impl Fn(PublisherBuilder<TokioPlatform>) -> PublisherBuilder<TokioPlatform> + Sync,
) -> Result<RoomPublisher> {
    let set = &set;
    let open = |keys: PathBuf| {
        let bus = Unibus::from_client(client.clone()).keys_in(keys);
        async move { bus.publisher_with(subject.as_str(), set).await }.boxed()
    };
    with_keys(client, subject, open).await
}

/// Prepares to publish with the keys in a folder; plaintext rooms need none.
async fn with_keys<'a, T>(
    client: &Client,
    subject: &Subject,
    prepare: impl Fn(PathBuf) -> BoxFuture<'a, std::result::Result<T, Error>>,
) -> Result<T> {
    let prepared = match prepare(keys_dir()?).await {
        Err(error) => key_store::do_without(client, subject, error, prepare).await,
        prepared => prepared,
    };
    prepared.during(format!("publish to {subject}"))
}

fn identity_unusable(chosen: &Chosen, error: &FileError) -> Failure {
    let failure = Failure::local(format!("profile {:?}: {error}", chosen.name));
    let remedy = match error {
        FileError::Mode { .. } | FileError::Sealed { .. } | FileError::Passphrase { .. } => passphrase::remedy(error),
        _ => format!("unibusctl profile show {}", chosen.name),
    };
    Failure { exit: Exit::Denied, ..failure.remedy(remedy) }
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
                 elsewhere; the device has created new keys, and will ask senders for the keys of messages that it \
                 cannot read",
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
        let failure = Self::of_code(error.code, error.message);
        if error.code == ErrorCode::Corrupt && failure.message.contains("a node lies") {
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
        self.map_err(|error| {
            // The SDK may name the step already; once is enough.
            let failure = Failure::from(error);
            if failure.message.starts_with(step.as_ref()) { failure } else { failure.during(step) }
        })
    }
}

/// Asks the user on a terminal to type the name of the object that is about to be destroyed; elsewhere the command
/// itself is the answer.
pub fn confirm(global: &Global, out: Output, consequence: &str, name: &str) -> Result<()> {
    if global.yes || !out.err_tty || !io::stdin().is_terminal() {
        return Ok(());
    }
    out.talk(format!("{consequence}\ntype {name:?} to continue:"));
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    if answer.trim() == name {
        return Ok(());
    }
    Err(Failure::local(format!(
        "not confirmed: you typed {:?}, but the command continues only if you type {name:?}; nothing was changed",
        answer.trim()
    ))
    .remedy("add --yes to confirm without a prompt"))
}

/// Like [`confirm`], for messages that nobody can bring back: without a terminal to ask on, it needs `--yes`.
pub fn confirm_loss(global: &Global, out: Output, consequence: &str, name: &str) -> Result<()> {
    let can_ask = out.err_tty && io::stdin().is_terminal();
    if !can_ask && !global.yes {
        return Err(Failure::usage(format!(
            "{consequence}: this needs confirmation, but there is no terminal to ask on; add --yes"
        )));
    }
    confirm(global, out, consequence, name)
}

/// Returns the bus of a client, with the keys of this profile's device.
pub fn bus(client: Client) -> Result<Unibus> {
    Ok(Unibus::from_client(client).keys_in(keys_dir()?))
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
