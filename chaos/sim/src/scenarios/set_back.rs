//! Devices whose keys were set back or lost. A machine that is restored from a copy encrypts no two messages with the
//! same key, and a sender repeats the key of a session only for key stores that it knew before, because a thief of
//! the identity file could ask for it too.

use std::path::Path;

use openraft_rt::AsyncRuntime;
use unibus_client::e2e::{Refusal, Sealer};
use unibus_client::internal::open_sealed;
use unibus_client::{Error, Platform};
use unibus_host::files::Identity;
use unibus_proto::v1::{DeviceKind, RoomRole, UserRole};
use unibus_sim_node::invariants::Violation;
use unibus_sim_node::plan::Plan;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::scene::{A_WHILE, ALICE, BOB, CAROL, Read, Scene};
use crate::clients::stolen;
use crate::run::{Report, Run, scripted};

const INVARIANT: &str = "P7 keys that were set back are not used, and none is given twice";

/// Sets devices back, and checks what the others read.
pub fn keys_set_back(seed: u64, trace: Option<&Path>) -> Report {
    let plan = Plan { nodes: 3, rooms: 1, faults: Vec::new(), ..Plan::of_seed(seed) };
    scripted(&plan, trace, script)
}

async fn script(run: &Run, plan: &Plan) -> Result<(), Violation> {
    let rooms = run.set_up(plan).await?;
    let dir = tempfile::tempdir().map_err(|error| broken(format!("a directory: {error}")))?;
    let scene =
        Scene::set(run, plan, dir.path(), INVARIANT).await.map_err(|error| broken(format!("at first: {error}")))?;
    scene.play().await.map_err(|error| broken(error.to_string()))??;
    scene.use_second_store().await.map_err(|error| broken(format!("a second key store: {error}")))??;
    scene.begin_twice(plan).await.map_err(|error| broken(format!("one identity on two machines: {error}")))??;
    stolen::play(run, plan, dir.path()).await?;
    run.publish(rooms[0], "after").await;
    run.converge().await?;
    run.scan(&rooms).await
}

fn broken(what: String) -> Violation {
    Violation { invariant: INVARIANT, what }
}

impl Scene<'_> {
    async fn play(&self) -> Result<Result<(), Violation>, Error> {
        let [hers, copy, his, new] = ["alice", "copy", "bob", "new"].map(|name| self.dir.join(name));
        // Nobody else was there for the first message.
        let readable = |texts: &[&str]| {
            let read = texts.iter().map(|text| Ok((*text).to_owned()));
            [Err(Refusal::NotShared)].into_iter().chain(read).collect::<Vec<Read>>()
        };
        let bob = self.program(BOB, &his).await?;
        let alice = self.program(ALICE, &hers).await?;
        self.say(&alice, "one").await?;
        copy_files(&hers, &copy);
        self.say(&alice, "two").await?;

        let alice = self.program(ALICE, &copy).await?;
        self.say(&alice, "three").await?;
        let found = self.read(BOB, &bob).await?;
        if let Err(violation) = self.expect("store-set-back", &found, &readable(&["one", "two", "three"])) {
            return Ok(Err(violation));
        }

        // On a new device the first message of a session stays unreadable, and keeps no other from being read.
        let key = bob.begin_backup().await?;
        SimRuntime::sleep(A_WHILE).await;
        let platform = self.run.platform(635);
        let fill = |bytes: &mut [u8]| platform.fill_random(bytes);
        let owner = &self.people[BOB];
        let laptop = owner.identity().add_device(owner.cluster_id(), platform.wall_ms(), fill, |_| ());
        let laptop = laptop.expect("the first device has the user's key");
        owner.add_device(&laptop).await?;
        let client = self.run.load().connect(&platform, &laptop, None).await;
        let restored = Sealer::new(client, &self.dir.join("restored"));
        restored.restore_backup(&key).await?;
        let found = self.read(BOB, &restored).await?;
        if let Err(violation) = self.expect("backup-restored", &found, &readable(&["one", "two", "three"])) {
            return Ok(Err(violation));
        }

        // The identity file without its key store opens nothing of the sessions that have ended.
        let withheld = |count: usize, text: &str| {
            std::iter::repeat_n(Err(Refusal::Withheld), count).chain([Ok(text.to_owned())]).collect::<Vec<Read>>()
        };
        let bob = self.program(BOB, &new).await?;
        let found = self.read(BOB, &bob).await?;
        let pending = std::iter::repeat_n(Refusal::KeyPending, 3);
        let expected: Vec<Read> = [Refusal::NotShared].into_iter().chain(pending).map(Err).collect();
        if let Err(violation) = self.expect("store-lost", &found, &expected) {
            return Ok(Err(violation));
        }
        SimRuntime::sleep(A_WHILE).await;
        self.say(&alice, "four").await?;
        let found = self.read(BOB, &bob).await?;
        if let Err(violation) = self.expect("key-given-once", &found, &withheld(4, "four")) {
            return Ok(Err(violation));
        }

        // Carol was a member all the time, but nobody could have sent her a key.
        let carol = self.program(CAROL, &self.dir.join("carol")).await?;
        self.read(CAROL, &carol).await?;
        SimRuntime::sleep(A_WHILE).await;
        self.say(&alice, "five").await?;
        let found = self.read(CAROL, &carol).await?;
        let expected = readable(&["one", "two", "three", "four", "five"]);
        if let Err(violation) = self.expect("key-given-late", &found, &expected) {
            return Ok(Err(violation));
        }

        // A late key is not given twice either. The session of "four" and "five" ends, so that Carol reads on.
        let carol = self.program(CAROL, &self.dir.join("carol-empty")).await?;
        self.read(CAROL, &carol).await?;
        SimRuntime::sleep(A_WHILE).await;
        self.say(&alice, "six").await?;
        let found = self.read(CAROL, &carol).await?;
        if let Err(violation) = self.expect("lost-session-ended", &found, &withheld(6, "six")) {
            return Ok(Err(violation));
        }

        // Both have lost their keys, so the sender has none to give.
        let alice = self.program(ALICE, &self.dir.join("empty")).await?;
        let bob = self.program(BOB, &self.dir.join("third")).await?;
        self.read(BOB, &bob).await?;
        SimRuntime::sleep(A_WHILE).await;
        self.say(&alice, "seven").await?;
        let found = self.read(BOB, &bob).await?;
        Ok(self.expect("key-withheld", &found, &withheld(7, "seven")))
    }

    /// Lets a second key store of a device take the letters that wait for the first one, which still reads everything.
    async fn use_second_store(&self) -> Result<Result<(), Violation>, Error> {
        let alice = self.program(ALICE, &self.dir.join("empty")).await?;
        let last_two = async |store: &str| {
            let carol = self.program(CAROL, &self.dir.join(store)).await?;
            let mut found = self.read(CAROL, &carol).await?;
            Ok::<_, Error>(found.split_off(found.len() - 2))
        };
        let recover = async |missed: &str, next: &str| {
            last_two("carol-empty").await?;
            SimRuntime::sleep(A_WHILE).await;
            self.say(&alice, next).await?;
            let expected = [missed, next].map(|text| Ok(text.to_owned()));
            Ok::<_, Error>(self.expect("key-repeated", &last_two("carol-empty").await?, &expected))
        };

        // The letter for "seven" begins an Olm session.
        last_two("carol-second").await?;
        if let Err(violation) = recover("seven", "eight").await? {
            return Ok(Err(violation));
        }

        // Bob's request ends the running session, so "nine" needs a letter, in an Olm session that Carol has used.
        self.read(BOB, &self.program(BOB, &self.dir.join("fourth")).await?).await?;
        SimRuntime::sleep(A_WHILE).await;
        self.say(&alice, "nine").await?;
        last_two("carol-third").await?;
        if let Err(violation) = recover("nine", "ten").await? {
            return Ok(Err(violation));
        }

        // The letter for "eleven" is encrypted for the other store, whose request was the last that Alice has read.
        last_two("carol-fourth").await?;
        SimRuntime::sleep(A_WHILE).await;
        self.say(&alice, "eleven").await?;
        recover("eleven", "twelve").await
    }

    /// Uses one identity file on two machines, for the first time on both at once: both publish.
    async fn begin_twice(&self, plan: &Plan) -> Result<Result<(), Violation>, Error> {
        let mut random = Random::stream(plan.seed, "dave", 0);
        let name = "dave".parse().expect("a handle");
        let dave = Identity::generate(name, DeviceKind::Service, 1, |buffer| random.fill(buffer));
        let admin = self.run.client().await;
        admin.add_user(&dave.public_card(), UserRole::Member).await?;
        admin.add_member(&self.subject, &dave.handle, RoomRole::Member).await?;
        let machine = async |number, keys: &str| {
            let client = self.run.load().connect(&self.run.platform(number), &dave, None).await;
            let sealer = Sealer::new(client.clone(), &self.dir.join(keys));
            open_sealed(&sealer, &self.subject).await?.send(keys.to_owned()).await.map(drop)
        };
        futures::try_join!(machine(633, "desk"), machine(634, "laptop"))?;
        let alice = self.program(ALICE, &self.dir.join("empty")).await?;
        let mut found = self.read(ALICE, &alice).await?;
        let mut found = found.split_off(found.len() - 2);
        found.sort();
        Ok(self.expect("begun-twice", &found, &["desk", "laptop"].map(|text| Ok(text.to_owned()))))
    }
}

/// Copies the key store of a device, with all its folders.
fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("it is there").map(|entry| entry.expect("readable")) {
        let copy = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_files(&entry.path(), &copy);
        } else {
            std::fs::copy(entry.path(), copy).expect("copied");
        }
    }
}
