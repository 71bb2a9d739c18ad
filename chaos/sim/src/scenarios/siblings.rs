//! Several programs of one device, which share its key store: they begin together, outlast an outage, and leave no
//! request for a key unanswered.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use futures::future::{select, try_join_all};
use openraft_rt::AsyncRuntime;
use unibus_client::e2e::Sealer;
use unibus_client::internal::{on_warning, open_sealed};
use unibus_client::{Error, Platform};
use unibus_host::warning::WarningCode;
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::scene::{A_WHILE, ALICE, BOB, CAROL, Read, Scene};
use crate::run::{Report, Run, scripted};

const INVARIANT: &str = "P7 the programs of a device neither block each other nor lose keys";
const PROGRAMS: usize = 6;
/// Twice as long as a program waits for the key store.
const OUTAGE: Duration = Duration::from_secs(20);
/// A publisher's next message after this pause begins with a look at the room's members.
const STALE: Duration = Duration::from_secs(2);

/// Runs several programs of Bob's device, and checks what Carol reads.
pub fn sibling_programs(seed: u64, trace: Option<&Path>) -> Report {
    let plan = Plan { nodes: 3, rooms: 1, faults: Vec::new(), ..Plan::of_seed(seed) };
    scripted(&plan, trace, script)
}

async fn script(run: &Run, plan: &Plan) -> Result<(), Violation> {
    let rooms = run.set_up(plan).await?;
    let dir = tempfile::tempdir().map_err(|error| broken(format!("a directory: {error}")))?;
    let scene = Scene::set(run, plan, dir.path(), INVARIANT).await.map_err(failed)?;
    let random = Random::stream(plan.seed, "siblings", 0);
    let mut siblings = Siblings { scene, random, said: Vec::new() };

    siblings.begin_together().await?;
    siblings.outlast_an_outage().await?;
    siblings.a_reader_answers().await?;
    siblings.a_request_outlives_its_reader().await?;
    siblings.a_late_letter_opens_what_was_missed().await?;

    run.publish(rooms[0], "after").await;
    run.converge().await?;
    run.scan(&rooms).await
}

fn broken(what: String) -> Violation {
    Violation { invariant: INVARIANT, what }
}

fn failed(error: Error) -> Violation {
    broken(error.to_string())
}

struct Siblings<'a> {
    scene: Scene<'a>,
    random: Random,
    /// The texts that Bob has published for Carol's newest device.
    said: Vec<String>,
}

impl Siblings<'_> {
    /// All programs find an empty store, and none may mistake the keys of another for a restored copy.
    async fn begin_together(&mut self) -> Result<(), Violation> {
        let carol = self.program(CAROL, "carol").await?;
        let (sender, warnings) = std::sync::mpsc::channel();
        on_warning(&self.scene.people[BOB], move |warning| _ = sender.send(warning.code));
        let delays: Vec<Duration> = (0..PROGRAMS).map(|_| Duration::from_millis(self.random.below(30))).collect();

        let run_program = async |(number, delay): (usize, Duration)| {
            SimRuntime::sleep(delay).await;
            let bob = self.program(BOB, "bob").await?;
            let texts = ["first", "second"].map(|text| format!("bob {number}: {text}"));
            for text in &texts {
                self.scene.say(&bob, text).await.map_err(failed)?;
            }
            Ok::<_, Violation>(texts)
        };
        let said = try_join_all(delays.into_iter().enumerate().map(run_program)).await?;
        self.said.extend(said.into_iter().flatten());

        if warnings.try_iter().any(|code| code == WarningCode::KeyStoreReset) {
            return Err(broken("a program has discarded the keys of an intact store".into()));
        }
        self.expect_all("siblings-began", &carol).await
    }

    async fn outlast_an_outage(&mut self) -> Result<(), Violation> {
        let Scene { run, subject, .. } = &self.scene;
        let mut programs = Vec::new();
        for number in 0..2 {
            let bob = self.program(BOB, "bob").await?;
            let publisher = open_sealed(&bob, subject).await.map_err(failed)?;
            let [before, during] = ["before", "during"].map(|time| format!("bob {number}: {time} the outage"));
            publisher.send(before.clone()).await.map_err(failed)?;
            self.said.extend([before, during.clone()]);
            programs.push((publisher, during));
        }
        SimRuntime::sleep(STALE).await;

        let nodes = run.cluster.ids();
        nodes.iter().for_each(|node| run.cluster.kill(*node, true));
        let restart = async {
            SimRuntime::sleep(OUTAGE).await;
            nodes.iter().for_each(|node| run.cluster.start(*node));
        };
        let publish = programs.iter().map(|(publisher, text)| publisher.send(text.clone()));
        futures::join!(try_join_all(publish), restart).0.map_err(failed)?;

        self.expect_all("siblings-outlasted", &self.program(CAROL, "carol").await?).await
    }

    /// A program that only reads takes Carol's request from the mailbox, and Bob never publishes again.
    async fn a_reader_answers(&mut self) -> Result<(), Violation> {
        let carol = self.ask_for_a_missed_key("carol-2", 637).await?;

        self.read(BOB, &self.program(BOB, "bob").await?).await?;

        self.expect_all("reader-answered", &carol).await
    }

    /// The reader that takes Carol's request ends at any moment.
    async fn a_request_outlives_its_reader(&mut self) -> Result<(), Violation> {
        let carol = self.ask_for_a_missed_key("carol-3", 638).await?;
        let reader = self.program(BOB, "bob").await?;
        // A reader makes about twenty calls until it has answered.
        let platform = self.scene.run.platform(636);
        let begun = platform.now();
        self.scene.people[BOB].who_am_i().await.map_err(failed)?;
        let lifetime = (platform.now() - begun) * self.random.below(80) as u32 / 4;

        select(pin!(self.read(BOB, &reader)), pin!(SimRuntime::sleep(lifetime))).await;
        self.say("bob: at last").await?;

        self.expect_all("request-kept", &carol).await
    }

    /// Bob's session goes on, and Carol's device gets its key without a request.
    async fn a_late_letter_opens_what_was_missed(&mut self) -> Result<(), Violation> {
        let carol = self.miss_a_key("carol-4", 639).await?;
        carol.be_ready().await.map_err(failed)?;

        self.say("bob: with a letter").await?;

        self.expect_all("letter-sent-late", &carol).await
    }

    /// Gives Carol a new device, and has Bob publish before that device has one-time keys. Returns its program.
    async fn miss_a_key(&mut self, keys: &str, client: u64) -> Result<Sealer, Violation> {
        let Scene { run, dir, .. } = self.scene;
        let platform = run.platform(client);
        let owner = &self.scene.people[CAROL];
        let fill = |bytes: &mut [u8]| platform.fill_random(bytes);
        let device = owner.identity().add_device(owner.cluster_id(), platform.wall_ms(), fill, |_| ());
        let device = device.expect("the first device has the user's key");
        owner.add_device(&device).await.map_err(failed)?;
        SimRuntime::sleep(STALE).await;

        self.said.clear();
        self.say(&format!("bob: for {keys}")).await?;
        Ok(Sealer::new(run.load().connect(&platform, &device, None).await, &dir.join(keys)))
    }

    /// Starts a program of Carol that has missed the key of a session which has ended, and so asks Bob for it.
    async fn ask_for_a_missed_key(&mut self, keys: &str, client: u64) -> Result<Sealer, Violation> {
        let carol = self.miss_a_key(keys, client).await?;
        // Any change of the policy begins a new epoch.
        self.scene.people[ALICE].update_room_policy(&self.scene.subject, |policy| policy).await.map_err(failed)?;
        self.read(CAROL, &carol).await?;
        // A message whose key Bob's next reader has to fetch from the mailbox.
        let alice = self.program(ALICE, &format!("alice-for-{keys}")).await?;
        self.scene.say(&alice, "alice").await.map_err(failed)?;
        Ok(carol)
    }

    /// Publishes with a new program of Bob.
    async fn say(&mut self, text: &str) -> Result<(), Violation> {
        self.said.push(text.into());
        self.scene.say(&self.program(BOB, "bob").await?, text).await.map_err(failed)
    }

    /// Checks that Carol reads everything that Bob has published for her device.
    async fn expect_all(&self, what: &'static str, carol: &Sealer) -> Result<(), Violation> {
        SimRuntime::sleep(A_WHILE).await;
        let mut found = self.read(CAROL, carol).await?;
        found.retain(|read| read.as_ref().is_ok_and(|text| text.starts_with("bob")));
        found.sort();
        let mut expected: Vec<Read> = self.said.iter().cloned().map(Ok).collect();
        expected.sort();
        self.scene.expect(what, &found, &expected)
    }

    async fn program(&self, person: usize, keys: &str) -> Result<Sealer, Violation> {
        self.scene.program(person, &self.scene.dir.join(keys)).await.map_err(failed)
    }

    async fn read(&self, person: usize, sealer: &Sealer) -> Result<Vec<Read>, Violation> {
        self.scene.read(person, sealer).await.map_err(failed)
    }
}
