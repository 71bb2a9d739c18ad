//! Encrypted rooms between the real SDK and real nodes (P7). One stores nothing: members who listen read messages, ask
//! and answer, and detect a node that shows a message again, or something else in its place. The other one shares its
//! history: members who come later read earlier messages. Both are played with letters and with keyrings.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use unibus_client::e2e::{KeyStore, Opener, Refusal, Sealer};
use unibus_client::internal::open_sealed;
use unibus_client::{Client, Error, Item, Received, Start, SubscribeOptions, Subscription, Unibus};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomPolicy, RoomRole, UserRole};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;

use crate::clients::keyrings::create_encrypted;
use crate::run::{Report, Run, locked, scripted};

const INVARIANT: &str = "P7 members read what is meant for them";
const PATIENCE: Duration = Duration::from_secs(20);

/// Plays both rooms on three nodes.
pub fn secrets(seed: u64, trace: Option<&Path>) -> Report {
    let plan = Plan { nodes: 3, rooms: 1, faults: Vec::new(), ..Plan::of_seed(seed) };
    scripted(&plan, trace, script)
}

async fn script(run: &Run, plan: &Plan) -> Result<(), Violation> {
    let rooms = run.set_up(plan).await?;
    let dir = tempfile::tempdir().map_err(|error| broken(format!("a directory: {error}")))?;
    let found = Box::pin(play(run, plan, dir.path())).await.map_err(|error| broken(error.to_string()))?;
    let expected: [Read; 9] = [
        ("said", Ok("one".into())),
        ("said again", Err(Refusal::Replay)),
        ("said to be stored", Err(Refusal::Misbound)),
        ("said in clear", Err(Refusal::NotEncrypted)),
        ("answered", Ok("TWO".into())),
        ("said from before somebody left", Err(Refusal::Stale)),
        ("said after that", Ok("three".into())),
        ("said before bob came", Ok("four".into())),
        ("said while bob was gone", Err(Refusal::NotShared)),
    ];
    for (keyrings, found) in found {
        if found != expected {
            return Err(broken(format!("with {}: found {found:?}, expected {expected:?}", kind(keyrings))));
        }
        *locked(&run.fired).entry("secret-judged").or_default() += found.len() as u64;
    }
    run.publish(rooms[0], "after").await;
    run.converge().await?;
    run.scan(&rooms).await
}

fn broken(what: String) -> Violation {
    Violation { invariant: INVARIANT, what }
}

/// The text that a reader was shown, or the reason why there is none.
type Read = (&'static str, Result<String, Refusal>);

fn kind(keyrings: bool) -> &'static str {
    if keyrings { "keyrings" } else { "letters" }
}

/// Returns what was read without keyrings, and with them.
async fn play(run: &Run, plan: &Plan, dir: &Path) -> Result<Vec<(bool, Vec<Read>)>, Error> {
    let (alice, [_, bob]) = (run.client().await, run.members(plan));
    alice.add_user(&bob.public_card(), UserRole::Member).await?;
    let bob = run.load().connect(&run.platform(680), &bob, None).await;
    let (hers, his) = (dir.join("alice"), dir.join("bob"));
    let mut found = Vec::new();
    for keyrings in [false, true] {
        let live = Box::pin(talk((&alice, &hers), (&bob, &his), keyrings)).await?;
        let stored = Box::pin(come_later((&alice, &hers), (&bob, &his), keyrings)).await?;
        found.push((keyrings, [live, stored].concat()));
    }
    Ok(found)
}

/// A client, and the directory with its keys.
type Person<'a> = (&'a Client, &'a Path);

/// Plays the room that stores nothing.
async fn talk((alice, hers): Person<'_>, (bob, his): Person<'_>, keyrings: bool) -> Result<Vec<Read>, Error> {
    let subject = format!("live.{}", kind(keyrings)).parse().expect("a subject");
    create_encrypted(alice, &subject, RoomPolicy::default(), keyrings).await?;
    alice.add_member(&subject, &bob.identity().handle, RoomRole::Member).await?;
    let (mut bobs, mut alices) = (Ear::open(bob, &subject, his).await?, Ear::open(alice, &subject, hers).await?);
    let publisher = open_sealed(&Sealer::new(alice.clone(), hers), &subject).await?;

    publisher.send("one").await?;
    let one = bobs.hear().await?;
    let stored = Received { ephemeral: false, sequence: Sequence(1), ..one.clone() };
    let clear = Received { body: Bytes::from_static(b"one"), ..one.clone() };
    let mut found = vec![
        ("said", bobs.read(&one).await?),
        ("said again", bobs.read(&one).await?),
        ("said to be stored", bobs.read(&stored).await?),
        ("said in clear", bobs.read(&clear).await?),
    ];

    let service = Unibus::with_store(bob.clone(), KeyStore::in_dir(his)).serve(subject.as_str()).await?;
    let answer =
        service.limit(1).run(|request| async move { Ok::<_, String>(request.message.body.to_ascii_uppercase()) });
    let caller = Unibus::with_store(alice.clone(), KeyStore::in_dir(hers));
    let (reply, _) = futures::try_join!(Box::pin(caller.request(subject.as_str(), "two", PATIENCE)), Box::pin(answer))?;
    found.push(("answered", Ok(text(&reply.message))));

    alice.remove_member(&subject, &bob.identity().handle).await?;
    publisher.send("three").await?;
    let three = loop {
        // Earlier requests and answers are heard here as well.
        let heard = alices.hear().await?;
        if heard.producer == publisher.producer_id() && heard.number > one.number {
            break heard;
        }
    };
    found.push(("said from before somebody left", alices.read(&one).await?));
    found.push(("said after that", alices.read(&three).await?));
    Ok(found)
}

/// Plays the room that shares its history, until it no longer does.
async fn come_later((alice, hers): Person<'_>, (bob, his): Person<'_>, keyrings: bool) -> Result<Vec<Read>, Error> {
    let subject: Subject = format!("notes.{}", kind(keyrings)).parse().expect("a subject");
    let bobs = &bob.identity().handle;
    let policy = RoomPolicy { encrypt: true, persist: true, share_history: true, ..RoomPolicy::default() };
    create_encrypted(alice, &subject, policy, keyrings).await?;
    let sealer = Sealer::new(alice.clone(), hers);
    let publisher = open_sealed(&Sealer::new(alice.clone(), hers), &subject).await?;
    publisher.send("four").await?;
    alice.add_member(&subject, bobs, RoomRole::Reader).await?;
    sealer.share_history(&subject, bobs).await?;

    alice.remove_member(&subject, bobs).await?;
    alice.update_room_policy(&subject, |policy| RoomPolicy { share_history: false, ..policy }).await?;
    publisher.send("five").await?;
    alice.add_member(&subject, bobs, RoomRole::Reader).await?;
    sealer.share_history(&subject, bobs).await?;

    let filter = subject.as_str().parse().expect("a subject is a filter");
    let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
    let subscription = bob.subscribe(&filter, Start::Earliest, options).await?;
    let mut ear = Ear { subscription, opener: Opener::new(Sealer::new(bob.clone(), his)) };
    let mut found = Vec::new();
    for what in ["said before bob came", "said while bob was gone"] {
        // Roster events, and the parts of what bob received, are passed over.
        let heard = ear.hear().await?;
        found.push((what, ear.read(&heard).await?));
    }
    Ok(found)
}

/// A subscription to a room, with the keys to read it.
struct Ear {
    subscription: Subscription,
    opener: Opener,
}

impl Ear {
    async fn open(client: &Client, subject: &Subject, keys: &Path) -> Result<Self, Error> {
        let filter = subject.as_str().parse().expect("a subject is a filter");
        let opener = Opener::new(Sealer::new(client.clone(), keys));
        opener.expect(&filter).await?;
        let mut subscription = client.subscribe(&filter, Start::Latest, SubscribeOptions::default()).await?;
        while !matches!(subscription.next().await.transpose()?, Some(Item::CaughtUp) | None) {}
        Ok(Self { subscription, opener })
    }

    /// The next message, as nodes show it.
    async fn hear(&mut self) -> Result<Received, Error> {
        loop {
            match self.subscription.next().await.transpose()? {
                Some(Item::Message(message)) => return Ok(message),
                Some(item) => drop(self.opener.open(item).await?),
                None => return Err(Error::new(unibus_client::ErrorCode::Invalid, "the subscription has ended")),
            }
        }
    }

    async fn read(&mut self, message: &Received) -> Result<Result<String, Refusal>, Error> {
        let opened = self.opener.open(Item::Message(message.clone())).await?;
        let (Item::Message(message), refusal) = opened else { unreachable!("a message stays one") };
        Ok(refusal.map_or_else(|| Ok(text(&message)), Err))
    }
}

fn text(message: &Received) -> String {
    String::from_utf8_lossy(&message.body).into_owned()
}
