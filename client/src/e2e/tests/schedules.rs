//! Random schedules of members who join, leave, publish and read, while devices are away, programs restart and days
//! pass: members read the messages that are sent while they are members, and a removed user reads nothing newer with
//! any key that they ever had.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use unibus_host::files::Identity;
use unibus_proto::v1::{RoomRole, SealedBody};

use super::{CLUSTER, Events, NOW, ROOM, identity, opening, seal_single};
use crate::e2e::Refusal;
use crate::e2e::messages::inbound::{InboundSession, ReportedMessage};
use crate::e2e::messages::outbound::OutboundSession;

const PEOPLE: [&str; 4] = ["alice", "bob", "carol", "dave"];

struct Said {
    by: usize,
    sequence: u64,
    sealed: SealedBody,
    /// The members at that time.
    members: BTreeSet<usize>,
}

const DAY_MS: u64 = 24 * 3600 * 1_000;

/// An event in a member's life.
#[derive(Clone, Copy, Debug)]
enum Step {
    Speaks,
    JoinsOrLeaves,
    /// The device goes away, or comes back and gets its letters.
    ComesOrGoes,
    /// The program restarts with its saved state.
    Restarts,
    /// A day passes: existing sessions are too old.
    Sleeps,
}

struct World {
    now_ms: u64,
    away: BTreeSet<usize>,
    /// Letters that were not read yet.
    letters: Vec<Vec<(Vec<u8>, InboundSession)>>,
    people: Vec<Identity>,
    events: Events,
    members: BTreeSet<usize>,
    sealing: BTreeMap<usize, OutboundSession>,
    /// All keys that each member ever got, by session.
    keys: Vec<BTreeMap<Vec<u8>, InboundSession>>,
    said: Vec<Said>,
}

impl World {
    fn new() -> Self {
        let people: Vec<_> = PEOPLE.map(identity).into();
        let keys = PEOPLE.map(|_| BTreeMap::new()).into();
        let events = Events::of(&people[0]);
        let letters = PEOPLE.map(|_| Vec::new()).into();
        let (away, members, sealing, said) = (BTreeSet::new(), [0].into(), BTreeMap::new(), Vec::new());
        Self { now_ms: NOW, away, letters, people, events, members, sealing, keys, said }
    }

    fn take(&mut self, step: Step, who: usize) {
        match step {
            Step::Speaks if self.members.contains(&who) && !self.away.contains(&who) => self.say(who),
            Step::JoinsOrLeaves if who > 0 => self.join_or_leave(who),
            Step::ComesOrGoes if self.away.remove(&who) => self.read_letters(who),
            Step::ComesOrGoes => drop(self.away.insert(who)),
            Step::Restarts => self.restart(who),
            Step::Sleeps => self.now_ms += DAY_MS,
            Step::Speaks | Step::JoinsOrLeaves => {}
        }
    }

    /// The first key of a session stays, as in the sealer.
    fn read_letters(&mut self, who: usize) {
        for (session, key) in std::mem::take(&mut self.letters[who]) {
            self.keys[who].entry(session).or_insert(key);
        }
    }

    fn restart(&mut self, who: usize) {
        fn kept<T: serde::Serialize + serde::de::DeserializeOwned>(value: &T) -> T {
            serde_json::from_slice(&serde_json::to_vec(value).expect("a record")).expect("the same one")
        }
        self.keys[who].values_mut().for_each(|key| *key = kept(key));
        if let Some(sealing) = self.sealing.get_mut(&who) {
            // `given` is saved as a record of its own.
            let given = kept(&sealing.given);
            *sealing = kept(sealing);
            sealing.given = given;
        }
    }

    fn join_or_leave(&mut self, who: usize) {
        let [admin, who_is] = [&self.people[0], &self.people[who]];
        match self.members.remove(&who) {
            true => self.events.remove(admin, who_is),
            false => {
                self.events.add(admin, who_is, RoomRole::Member);
                self.members.insert(who);
            }
        }
    }

    /// Works as the sealer does: a session for the current members, its key to those who lack it, then the message.
    fn say(&mut self, by: usize) {
        let roster = self.events.roster().expect("signed as it must be");
        let device = |who: &usize| self.people[*who].device_id().to_string();
        let live: BTreeSet<String> = self.members.iter().map(device).collect();
        let is_good = |sealing: &OutboundSession| {
            sealing.is_within_limits(self.now_ms) && sealing.is_valid_for(roster.epoch(), &live)
        };
        let kept = self.sealing.remove(&by).filter(is_good);
        let person = &self.people[by];
        let mut sealing = kept.unwrap_or_else(|| OutboundSession::new(person, CLUSTER, ROOM, &roster, self.now_ms));
        for member in &self.members {
            if sealing.given.to.insert(device(member), 0).is_none() {
                let key = opening(person, &sealing.key()).expect("the device's own");
                self.letters[*member].push((sealing.id(), key));
            }
        }
        let sealed = seal_single(&mut sealing, &person.device_name(), "hi");
        // The roster's events stand at even places.
        let sequence = self.events.next_sequence() - 1;
        (0..PEOPLE.len())
            .filter(|who| !self.away.contains(who))
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|who| self.read_letters(who));
        self.said.push(Said { by, sequence, sealed, members: self.members.clone() });
        self.sealing.insert(by, sealing);
    }

    fn read(&mut self, who: usize, at: usize) -> Result<Bytes, Refusal> {
        let (said, roster) = (&self.said[at], self.events.roster().expect("signed as it must be"));
        let Some(key) = self.keys[who].get_mut(&said.sealed.session_id.to_vec()) else {
            return Err(Refusal::KeyPending);
        };
        let device = self.people[said.by].device_id().0;
        let shown = ReportedMessage {
            room: ROOM,
            sequence: said.sequence,
            ephemeral_now_ms: None,
            user: PEOPLE[said.by],
            device: &device,
            headers: &[],
            record: None,
            read_from: 0,
        };
        key.open(&shown, &said.sealed, &roster).map(|plaintext| plaintext.body)
    }
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => Just(Step::Speaks),
        3 => Just(Step::JoinsOrLeaves),
        1 => Just(Step::ComesOrGoes),
        1 => Just(Step::Restarts),
        1 => Just(Step::Sleeps),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn p7_members_read_and_nobody_else_does(steps in prop::collection::vec((step(), 0usize..4), 1..32)) {
        let mut world = World::new();
        steps.into_iter().for_each(|(step, who)| world.take(step, who));
        // Members who are away come back in the end.
        (0..PEOPLE.len()).for_each(|who| world.read_letters(who));
        for at in 0..world.said.len() {
            for (who, name) in PEOPLE.iter().enumerate() {
                let (was_member, read) = (world.said[at].members.contains(&who), world.read(who, at));
                prop_assert_eq!(read.is_ok(), was_member, "{} and message {}: {:?}", name, at, read);
            }
        }
    }
}
