//! The setting of the scenarios about key stores: people, their programs, and what these read.

use std::path::Path;
use std::time::Duration;

use unibus_client::e2e::{Refusal, Sealer};
use unibus_client::internal::open_sealed;
use unibus_client::{Client, Error, Item, RoomSettings, Start, SubscribeOptions};
use unibus_host::files::Identity;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceKind, RoomPolicy, RoomRole, UserRole};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::random::Random;

use crate::run::{Run, locked};

/// Longer than the interval at which publishers look for key requests.
pub(super) const A_WHILE: Duration = Duration::from_secs(11);
pub(super) const ALICE: usize = 0;
pub(super) const BOB: usize = 1;
pub(super) const CAROL: usize = 2;

/// The text of a message for a reader, or the reason why there is none.
pub(super) type Read = Result<String, Refusal>;

/// The settings of a stored, encrypted room whose keys travel only in letters.
pub(super) fn with_letters() -> RoomSettings {
    RoomSettings::new(RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() }).keyrings(false)
}

/// A room with letters and three members. Alice has published its first message before the others joined.
pub(super) struct Scene<'a> {
    invariant: &'static str,
    pub run: &'a Run,
    pub subject: Subject,
    pub people: [Client; 3],
    pub dir: &'a Path,
}

impl<'a> Scene<'a> {
    pub async fn set(run: &'a Run, plan: &Plan, dir: &'a Path, invariant: &'static str) -> Result<Self, Error> {
        let [alice, bob] = run.members(plan);
        let mut random = Random::stream(plan.seed, "carol", 0);
        let name = "carol".parse().expect("a handle");
        let carol = Identity::generate(name, DeviceKind::Service, 1, |buffer| random.fill(buffer));
        let admin = run.client().await;
        let subject: Subject = "team.secrets".parse().expect("a subject");
        admin.create_room_with(&subject, with_letters()).await?;
        for person in [&bob, &carol] {
            admin.add_user(&person.public_card(), UserRole::Member).await?;
        }
        let load = run.load();
        let connect = async |client, identity| load.connect(&run.platform(client), identity, None).await;
        let people = [connect(630, &alice).await, connect(631, &bob).await, connect(632, &carol).await];
        let scene = Self { invariant, run, subject, people, dir };
        // A session whose key nobody else has yet goes on in the next program.
        scene.say(&scene.program(ALICE, &dir.join("alice")).await?, "alone").await?;
        for person in [&bob, &carol] {
            admin.add_member(&scene.subject, &person.handle, RoomRole::Member).await?;
        }
        Ok(scene)
    }

    /// A program of a person, which keeps its keys in a directory.
    pub async fn program(&self, person: usize, keys: &Path) -> Result<Sealer, Error> {
        let sealer = Sealer::new(self.people[person].clone(), keys);
        sealer.resolve(&self.subject).await?;
        Ok(sealer)
    }

    pub async fn say(&self, sealer: &Sealer, text: &str) -> Result<(), Error> {
        open_sealed(sealer, &self.subject).await?.send(text.to_owned()).await.map(drop)
    }

    pub async fn read(&self, person: usize, sealer: &Sealer) -> Result<Vec<Read>, Error> {
        let filter = self.subject.as_str().parse().expect("a subject is a filter");
        let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
        let mut items = self.people[person].subscribe(&filter, Start::Earliest, options).await?;
        let mut read = Vec::new();
        while let Some(item) = items.next().await {
            let Item::Message(message) = item? else { continue };
            let opened = sealer.open(message).await?;
            let text = String::from_utf8_lossy(&opened.message.body).into_owned();
            read.push(opened.refusal.map_or(Ok(text), Err));
        }
        Ok(read)
    }

    /// Compares what was read, and counts the check under the name `what`.
    pub fn expect(&self, what: &'static str, found: &[Read], expected: &[Read]) -> Result<(), Violation> {
        if found != expected {
            let what = format!("{what}: found {found:?}, expected {expected:?}");
            return Err(Violation { invariant: self.invariant, what });
        }
        *locked(&self.run.fired).entry(what).or_default() += 1;
        Ok(())
    }
}
