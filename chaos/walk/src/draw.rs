//! The route of a seed. It has only a few features, so that their steps meet often.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use unibus_sim_node::sim::random::Random;

use crate::route::{
    Action, Batch, ClockFault, Content, Cut, DiskCopy, Fault, Health, Keeping, Lie, Loot, Mishap, NodeChange, Place,
    Protection, Reading, Role, Route, Scope, Setting, Steering, Step, Tactic, Terms, User,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
pub enum Feature {
    Encryption,
    Retention,
    WorkQueues,
    Expiry,
    Deletion,
    Recreation,
    Members,
    Grants,
    Ids,
    Files,
    Delays,
    Pages,
    Positions,
    Subscriptions,
    Requests,
    Consumers,
    Values,
    Locks,
    Revocation,
    Devices,
    Invitations,
    Restarts,
    Operator,
    Restores,
    Faults,
    Quotas,
    FullDisks,
    Rotation,
    Succession,
    Bundles,
    Clocks,
    Rollbacks,
}

/// The features whose steps take many seconds and check themselves. A walk has at most one step of each.
const SINGLE_STEP_FEATURES: [Feature; 2] = [Feature::Clocks, Feature::Rollbacks];

impl Feature {
    /// The features of which a walk takes any number of steps.
    fn repeated() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied().filter(|feature| !SINGLE_STEP_FEATURES.contains(feature))
    }

    /// The features that an action uses.
    pub fn of(action: Action) -> Vec<Self> {
        vec![match action {
            Action::CreateRoom(protection, keeping) => {
                let encryption = protection.encrypts().then_some(Self::Encryption);
                return encryption.into_iter().chain(Self::of(Action::Keep(keeping))).collect();
            }
            Action::Keep(Keeping::Entries(_) | Keeping::Seconds(_)) => Self::Retention,
            Action::Keep(Keeping::UntilDone) => Self::WorkQueues,
            Action::Publish(Batch { expires: true, .. }) | Action::PublishWithTtls(_) => Self::Expiry,
            Action::Keep(Keeping::Always) | Action::Publish(_) | Action::Backup | Action::Wait(_) | Action::Lie(_) => {
                return Vec::new();
            }
            Action::Purge(_) | Action::Erase(_) => Self::Deletion,
            Action::RemoveRoom => Self::Recreation,
            Action::Admit(..) | Action::Dismiss(_) => Self::Members,
            Action::ToggleGrant => Self::Grants,
            Action::PublishWithId(Content::Delayed) => Self::Delays,
            Action::PublishWithId(_) | Action::ChangeIdWindow { .. } => Self::Ids,
            Action::PutFile(_) | Action::BrokenUpload { .. } => Self::Files,
            Action::PurgeWithinFile => return vec![Self::Files, Self::Deletion],
            Action::Delay(_) => Self::Delays,
            Action::Read(_) | Action::ReadBusy(_) => Self::Pages,
            Action::Bookmark | Action::Reply => Self::Positions,
            Action::Subscribe(_) => Self::Subscriptions,
            Action::Extract(_) => Self::Restores,
            Action::Rejoin { has_grants, .. } => {
                return [Self::Subscriptions, Self::Members]
                    .into_iter()
                    .chain(has_grants.then_some(Self::Grants))
                    .collect();
            }
            Action::OrdinaryChanges { .. } => return vec![Self::Consumers, Self::Members, Self::Retention],
            Action::Records(_, cut) => {
                let cut = [Self::Deletion, Self::Retention, Self::WorkQueues][cut as usize];
                return vec![Self::Encryption, Self::Ids, Self::Consumers, cut];
            }
            Action::Request(_) => Self::Requests,
            Action::PutConsumer(..) | Action::RemoveConsumer(_) | Action::Steer(_) => Self::Consumers,
            Action::RestoreConsumer(_) | Action::SlowJobs(_) | Action::FrozenWorker => Self::Consumers,
            Action::FreezingJob | Action::PoisonJob => Self::Consumers,
            Action::StartWorker(_) | Action::Pull { .. } | Action::Drain(_) => Self::Consumers,
            Action::SharedQueue(..) => Self::Consumers,
            Action::PutValue(_) | Action::DeleteValue(_) | Action::ReadValues => Self::Values,
            Action::KeepExpiry(_) => Self::Values,
            Action::ToggleLock => Self::Locks,
            Action::ToggleAccess => Self::Revocation,
            Action::Rekey | Action::NewDevice => Self::Devices,
            Action::Invite { .. } => Self::Invitations,
            Action::Restart => Self::Restarts,
            Action::Rotate { .. } => Self::Rotation,
            Action::HandOver(_) | Action::Orphan { .. } => Self::Succession,
            Action::Certify | Action::Deploy { .. } | Action::Squat(_) | Action::Entitle => Self::Bundles,
            Action::Theft(_) => Self::Bundles,
            Action::Inspect | Action::TogglePolicy | Action::ChangeNodes(_) => Self::Operator,
            Action::Restore => Self::Restores,
            Action::RollBack { .. } => Self::Rollbacks,
            Action::WrongClocks(_) => Self::Clocks,
            Action::Quota(_) | Action::BoundedQueue(_) | Action::Reclaim { fills_disks: false } => Self::Quotas,
            Action::Fault { kind: Fault::FullDisk | Fault::LowDisks, .. } | Action::Reclaim { .. } => Self::FullDisks,
            Action::Fault { .. } => Self::Faults,
        }]
    }

    /// The share of the seeds that have the feature, in percent.
    fn share(self) -> u64 {
        match self {
            Self::Encryption | Self::Consumers => 65,
            Self::Faults | Self::Members | Self::Retention | Self::Expiry => 40,
            Self::WorkQueues | Self::Files | Self::Deletion => 30,
            Self::Rollbacks => 12,
            _ => 22,
        }
    }
}

pub fn route(seed: u64) -> Route {
    let mut random = Random::stream(seed, "walk", 0);
    let features = Feature::repeated().filter(|it| random.below(100) < it.share()).collect();
    let mut draw =
        Draw { random, features, users: vec![User::Ada, User::Bob], has_all_disks: false, steps: Vec::new() };
    if draw.one_in(2) {
        draw.users.push(User::Cy);
    }
    draw.has_all_disks = draw.one_in(4);
    let everybody = [User::Ada, User::Bob, User::Cy, User::Eve].into_iter();
    let disks = everybody.clone().filter(|_| draw.has_all_disks || draw.one_in(4)).collect();
    let small_limits = !draw.one_in(4);
    let has_adopters = draw.one_in(3);
    let people = everybody.clone().filter(|_| draw.one_in(3)).collect();
    let kept = [User::Bob, User::Cy].into_iter().filter(|_| draw.has(Feature::Rotation) && draw.one_in(2)).collect();

    let places = &[Place::A, Place::B][..draw.pick(&[1, 2])];
    places.iter().for_each(|place| draw.open_room(*place));
    for _ in 0..draw.random.between(30, 80) {
        let place = draw.pick(places);
        draw.step(place);
    }
    let honest = draw.steps.len();
    let has_files = draw.has(Feature::Files);
    let has_expiry = draw.has(Feature::Expiry);
    if draw.one_in(2) {
        draw.lies(places.len());
    }

    // A stream of their own keeps the other steps independent of these.
    draw.random = Random::stream(seed, "walk.single", 0);
    for feature in SINGLE_STEP_FEATURES {
        if draw.random.below(100) < feature.share() {
            let action = draw.action(feature);
            draw.insert_before(honest, action);
        }
    }
    if has_files && draw.one_in(4) {
        draw.insert_before(honest, Action::PurgeWithinFile);
    }

    draw.random = Random::stream(seed, "walk.runs", 0);
    if draw.one_in(2) {
        draw.lies_about_runs();
    }

    draw.random = Random::stream(seed, "walk.delivery", 0);
    for _ in 0..if has_expiry { 3 } else { 0 } {
        let count = draw.pick(&[2, 5, 12]);
        draw.insert_before(honest, Action::PublishWithTtls(count));
    }
    if draw.one_in(3) {
        let protection = draw.pick(&[Protection::Plaintext, Protection::Plaintext, Protection::Encrypted]);
        let has_grants = !protection.encrypts() && !draw.one_in(3);
        let at = draw.random.below(honest as u64) as usize;
        draw.steps.insert(at, Step(User::Bob, Place::A, Action::Rejoin { protection, has_grants }));
    }

    draw.random = Random::stream(seed, "walk.changes", 0);
    if draw.one_in(3) {
        let protection = draw.pick(&[Protection::Encrypted, Protection::Encrypted, Protection::SharedHistory]);
        let action = Action::OrdinaryChanges { protection, is_queue: draw.one_in(2) };
        let at = draw.random.below(honest as u64) as usize;
        draw.steps.insert(at, Step(User::Bob, Place::A, action));
    }

    draw.random = Random::stream(seed, "walk.id-windows", 0);
    if draw.one_in(4) {
        let action = Action::ChangeIdWindow { outlasts: draw.one_in(4) };
        let at = draw.random.below(honest as u64) as usize;
        draw.steps.insert(at, Step(User::Ada, Place::A, action));
    }

    draw.random = Random::stream(seed, "walk.extracts", 0);
    if draw.one_in(3) {
        let protection =
            draw.pick(&[Protection::Plaintext, Protection::Signed, Protection::Encrypted, Protection::SharedHistory]);
        let at = draw.random.below(honest as u64) as usize;
        draw.steps.insert(at, Step(User::Bob, Place::A, Action::Extract(protection)));
    }

    draw.random = Random::stream(seed, "walk.records", 0);
    if draw.one_in(3) {
        let protection = match draw.has_all_disks && draw.one_in(2) {
            true => Protection::ForwardSecret,
            false => draw.pick(&[Protection::Encrypted, Protection::Encrypted, Protection::SharedHistory]),
        };
        let action = Action::Records(protection, draw.pick(&[Cut::Purge, Cut::Retention, Cut::WorkQueue]));
        let at = draw.random.below(honest as u64) as usize;
        draw.steps.insert(at, Step(User::Bob, Place::A, action));
    }

    draw.random = Random::stream(seed, "walk.adoption", 0);
    let adopting = everybody.filter(|_| has_adopters && !draw.one_in(3)).collect();
    Route { setting: Setting { seed, disks, small_limits, adopting, people, kept }, steps: draw.steps }
}

struct Draw {
    random: Random,
    features: Vec<Feature>,
    users: Vec<User>,
    /// Forward-secret rooms need a disk for each member.
    has_all_disks: bool,
    steps: Vec<Step>,
}

impl Draw {
    fn one_in(&mut self, count: u64) -> bool {
        self.random.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *self.random.pick(choices).expect("there is a choice")
    }

    fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    fn user(&mut self) -> User {
        self.pick(&self.users.clone())
    }

    fn role(&mut self) -> Role {
        self.pick(&[Role::Reader, Role::Member, Role::Member, Role::Admin])
    }

    fn scope(&mut self) -> Scope {
        self.pick(&[Scope::Room, Scope::Filter])
    }

    /// Inserts a step for the first room, or one that brings its own, anywhere before the step at `end`.
    fn insert_before(&mut self, end: usize, action: Action) {
        let at = self.random.below(end as u64) as usize;
        let user = self.pick(&[User::Ada, User::Bob]);
        self.steps.insert(at, Step(user, Place::A, action));
    }

    /// Ends a route with steps of all features, during most of which the nodes lie.
    fn lies(&mut self, rooms: usize) {
        self.features = Feature::repeated().collect();
        if rooms == 1 && self.one_in(2) {
            self.first_use(Place::B);
        } else if rooms == 1 {
            self.open_room(Place::B);
        }
        let honest = self.steps.len();
        for _ in 0..self.random.between(30, 50) {
            let place = self.pick(&[Place::A, Place::B]);
            if self.one_in(2) { self.step(place) } else { self.sensitive_step(place) }
        }

        for step in self.steps.split_off(honest) {
            // Without rooms and members, later lies would have nothing to gain.
            let builds =
                matches!(step.2, Action::CreateRoom(..) | Action::Admit(..) | Action::RemoveRoom | Action::Squat(_));
            if self.steps.len() == honest || !builds || self.one_in(2) {
                let lie = Action::Lie(self.lie());
                self.steps.push(Step(User::Ada, step.1, lie));
            }
            self.steps.push(step);
        }
    }

    /// Lies to the creator of a new subject at its first use, when only the creation can have pinned the room.
    fn first_use(&mut self, place: Place) {
        let actions = [
            Action::Lie(self.lie()),
            Action::CreateRoom(Protection::Encrypted, self.keeping()),
            Action::Lie(Lie { tactic: Tactic::Policy, from_call: 0, ..self.lie() }),
            self.publish(false),
        ];
        self.steps.extend(actions.map(|action| Step(User::Ada, place, action)));
        self.admit_users(place);
    }

    /// Begins the lies of a route, if it has any, with two reads of a batch that the nodes alter if it is a run.
    fn lies_about_runs(&mut self) {
        let Some(first_lie) = self.steps.iter().position(|step| matches!(step.2, Action::Lie(_))) else { return };
        let mut actions = vec![Action::Publish(Batch { count: 12, first: Health::Healthy, expires: false })];
        for reading in [Reading::Stream, Reading::Pages(5)] {
            actions.push(Action::Lie(Lie { tactic: Tactic::Runs, from_call: 0, ..self.lie() }));
            actions.push(Action::Read(reading));
        }
        self.steps.splice(first_lie..first_lie, actions.into_iter().map(|action| Step(User::Ada, Place::A, action)));
    }

    fn lie(&mut self) -> Lie {
        use Tactic::{Fields, Impostor, Noise, OtherRoom, OtherUser, Past, Policy, Rare, Refusal, Replay, Time};
        let tactics = [
            Fields, Fields, Noise, Noise, Rare, Rare, Rare, Rare, Policy, Policy, Replay, Refusal, Past, Past,
            OtherRoom, OtherUser, Impostor, Time, Time,
        ];
        Lie {
            tactic: self.pick(&tactics),
            from_call: self.pick(&[0, 0, 0, 0, 0, 2, 3, 8]),
            seed: self.random.below(1 << 20),
        }
    }

    /// Draws a step in which a device signs or encrypts.
    fn sensitive_step(&mut self, place: Place) {
        let user = self.user();
        let (user, action) = match self.random.below(10) {
            0..2 => {
                let member = self.pick(&[User::Bob, User::Cy]);
                let admit = Action::Admit(member, self.role());
                (User::Ada, self.pick(&[admit, admit, Action::Dismiss(member)]))
            }
            2 => (User::Ada, Action::Keep(self.keeping())),
            3 => (user, self.pick(&[Action::PutValue(0), Action::PutValue(0), Action::ReadValues])),
            4 => (user, self.publish(false)),
            5..7 => (user, Action::Deploy { pins_room: self.one_in(2) }),
            7 => {
                self.steps.push(Step(User::Ada, place, Action::RemoveRoom));
                self.create_room(place);
                let first_use = self.publish(false);
                self.steps.push(Step(User::Ada, place, first_use));
                return self.admit_users(place);
            }
            _ => {
                let features = [Feature::Rotation, Feature::Succession, Feature::Devices, Feature::Invitations];
                let feature = self.pick(&features);
                (user, self.action(feature))
            }
        };
        self.steps.push(Step(user, place, action));
    }

    fn open_room(&mut self, place: Place) {
        self.create_room(place);
        let is_queue = matches!(self.steps.last(), Some(Step(_, _, Action::CreateRoom(_, Keeping::UntilDone))));
        self.admit_users(place);
        if is_queue && self.has(Feature::Consumers) && self.one_in(2) {
            self.late_first_consumer(place);
        }
    }

    /// Gives a work queue a first consumer that skips the waiting jobs, which only an admin's consumer may delete.
    fn late_first_consumer(&mut self, place: Place) {
        let jobs = self.publish(false);
        let terms = Terms { from_latest: true, keyed: self.one_in(2), slow_retry: false, has_rate: false };
        self.steps.push(Step(User::Ada, place, jobs));
        self.steps.push(Step(User::Bob, place, Action::PutConsumer(Scope::Room, terms)));
    }

    fn create_room(&mut self, place: Place) {
        if self.has(Feature::Bundles) && self.one_in(2) {
            let squat =
                Step(self.user(), place, Action::Squat(self.pick(&[Protection::Encrypted, Protection::Plaintext])));
            self.steps.push(squat);
        }
        let protection = match self.has(Feature::Encryption) && !self.one_in(6) {
            false => self.pick(&[Protection::Plaintext, Protection::Plaintext, Protection::Signed]),
            true if self.has_all_disks && self.one_in(2) => Protection::ForwardSecret,
            true if self.has(Feature::Grants) && !self.one_in(3) => Protection::Guests,
            true => self.pick(&[Protection::Encrypted, Protection::Encrypted, Protection::SharedHistory]),
        };
        let create = Action::CreateRoom(protection, self.keeping());
        self.steps.push(Step(User::Ada, place, create));
    }

    fn admit_users(&mut self, place: Place) {
        for user in self.users.clone().into_iter().skip(1) {
            if !self.one_in(4) {
                let admit = Action::Admit(user, self.role());
                self.steps.push(Step(User::Ada, place, admit));
            }
        }
    }

    fn keeping(&mut self) -> Keeping {
        let mut choices = vec![Keeping::Always];
        if self.has(Feature::Retention) {
            choices.extend([Keeping::Entries(2), Keeping::Entries(3), Keeping::Entries(12), Keeping::Seconds(5)]);
        }
        if self.has(Feature::WorkQueues) {
            choices.extend([Keeping::UntilDone; 5]);
        }
        self.pick(&choices)
    }

    fn step(&mut self, place: Place) {
        let user = self.user();
        let feature = self.random.pick(&self.features).copied().filter(|_| !self.one_in(5));
        // Consumers have the most operations.
        if self.has(Feature::Consumers) && (self.one_in(4) || feature == Some(Feature::Consumers)) {
            return self.consumer_step(user, place);
        }
        let action = match feature {
            Some(feature) => self.action(feature),
            None => self.publish(false),
        };
        self.steps.push(Step(user, place, action));
        match action {
            Action::RemoveRoom => self.open_room(place),
            Action::Invite { withdraws: false } if !self.users.contains(&User::Eve) => self.users.push(User::Eve),
            _ => {}
        }
    }

    fn publish(&mut self, expires: bool) -> Action {
        let first = self.pick(&[Health::Healthy, Health::FailsOnce, Health::FailsAlways]);
        Action::Publish(Batch { count: self.pick(&[1, 1, 2, 3, 12]), first, expires })
    }

    fn action(&mut self, feature: Feature) -> Action {
        let few = self.pick(&[0, 1, 2]);
        match feature {
            Feature::Retention | Feature::WorkQueues if self.one_in(4) => Action::Keep(self.keeping()),
            Feature::Retention | Feature::Expiry | Feature::WorkQueues if self.one_in(3) => Action::Wait(3),
            Feature::Expiry => self.publish(true),
            Feature::Deletion => self.pick(&[Action::Purge(few.into()), Action::Erase(few.into())]),
            Feature::Recreation if self.one_in(2) => Action::RemoveRoom,
            Feature::Members if self.one_in(2) => Action::Dismiss(self.user()),
            Feature::Members => Action::Admit(self.user(), self.role()),
            Feature::Grants => Action::ToggleGrant,
            Feature::Ids => {
                Action::PublishWithId(self.pick(&[Content::Message, Content::Batch, Content::File, Content::Delayed]))
            }
            Feature::Positions => self.pick(&[Action::Bookmark, Action::Reply]),
            Feature::Files if self.one_in(8) => Action::BrokenUpload { is_silent: self.one_in(6) },
            Feature::Files => Action::PutFile(self.pick(&[0, 1, 257])),
            Feature::Delays if self.one_in(2) => Action::PublishWithId(Content::Delayed),
            Feature::Delays => Action::Delay(self.pick(&[1, 3])),
            Feature::Pages | Feature::Retention => {
                let count = self.pick(&[1, 3, 20]);
                let reading = self.pick(&[
                    Reading::Pages(count + 1),
                    Reading::PagesBackwards(count + 1),
                    Reading::Stream,
                    Reading::Last(count),
                ]);
                self.pick(&[Action::Read(reading), Action::ReadBusy(reading)])
            }
            Feature::Subscriptions => Action::Subscribe(self.scope()),
            Feature::Requests => Action::Request(self.user()),
            Feature::Values if self.one_in(2) => self.pick(&[Action::PutValue(few), Action::KeepExpiry(few)]),
            Feature::Values => self.pick(&[Action::DeleteValue(few), Action::ReadValues, Action::ReadValues]),
            Feature::Locks => Action::ToggleLock,
            Feature::Revocation => Action::ToggleAccess,
            Feature::Devices => self.pick(&[Action::Rekey, Action::NewDevice]),
            Feature::Invitations => Action::Invite { withdraws: self.one_in(3) },
            Feature::Restarts => Action::Restart,
            Feature::Rotation | Feature::Succession if self.one_in(3) => {
                self.pick(&[Action::Delay(3), Action::PublishWithId(Content::Delayed)])
            }
            Feature::Rotation => Action::Rotate { has_leaked: self.one_in(2) },
            Feature::Succession if self.one_in(4) => Action::Orphan { is_private: self.one_in(3) },
            Feature::Succession => Action::HandOver(self.user()),
            Feature::Bundles if self.one_in(3) => {
                let loot = [Loot::UserKey, Loot::RevokedUser, Loot::AdminRole, Loot::Device, Loot::Bundle, Loot::Token];
                Action::Theft(self.pick(&loot))
            }
            Feature::Bundles if self.one_in(2) => self.pick(&[Action::Certify, Action::Entitle]),
            Feature::Bundles => Action::Deploy { pins_room: self.one_in(2) },
            Feature::Operator => {
                let changes = [
                    NodeChange::MoveLeader,
                    NodeChange::Drain,
                    NodeChange::AddAndRemove,
                    NodeChange::Replace,
                    NodeChange::Heal,
                ];
                let change = Action::ChangeNodes(self.pick(&changes));
                self.pick(&[Action::Inspect, Action::TogglePolicy, change, change])
            }
            Feature::Restores if self.one_in(4) => Action::Backup,
            Feature::Restores if self.steps.iter().any(|step| matches!(step.2, Action::Backup)) => Action::Restore,
            Feature::Restores => Action::Backup,
            Feature::Quotas if self.one_in(4) => {
                let protections = [Protection::Plaintext, Protection::Encrypted, Protection::ForwardSecret];
                Action::BoundedQueue(self.pick(&protections))
            }
            Feature::Quotas | Feature::FullDisks if self.one_in(5) => {
                Action::Reclaim { fills_disks: feature == Feature::FullDisks }
            }
            Feature::Quotas => Action::Quota(self.pick(&[None, None, Some(0), Some(2_000), Some(20_000)])),
            Feature::FullDisks => Action::Fault {
                kind: self.pick(&[Fault::FullDisk, Fault::LowDisks]),
                node: few.into(),
                ms: self.pick(&[2_000, 2_000, 12_000]),
            },
            Feature::Faults => Action::Fault {
                kind: self.pick(&[Fault::Kill, Fault::Pause, Fault::Isolate, Fault::PowerCutAll, Fault::LoseAnswers]),
                node: few.into(),
                ms: self.pick(&[300, 2_000, 2_000, 12_000]),
            },
            Feature::Clocks => {
                let is_ahead = self.one_in(2);
                let one = ClockFault::One { is_ahead, is_leader: !self.one_in(3) };
                let undecided = ClockFault::Undecided { is_ahead };
                Action::WrongClocks(self.pick(&[one, one, undecided, ClockFault::MostAhead]))
            }
            Feature::Rollbacks => {
                Action::RollBack { copy: self.pick(&[DiskCopy::Cold, DiskCopy::Snapshot]), encrypts: !self.one_in(3) }
            }
            Feature::Encryption | Feature::Consumers | Feature::Recreation | Feature::WorkQueues => self.publish(false),
        }
    }

    /// Creates a consumer, or uses one that an earlier step has tried to create.
    fn consumer_step(&mut self, user: User, place: Place) {
        if self.one_in(30) {
            let mishap =
                self.pick(&[Mishap::Outage, Mishap::Outage, Mishap::DeadNode, Mishap::CutOff, Mishap::Settings]);
            let action = self.pick(&[Action::SlowJobs(mishap), Action::SlowJobs(mishap), Action::FrozenWorker]);
            return self.steps.push(Step(user, place, action));
        }
        if self.one_in(30) {
            let action = self.pick(&[Action::FreezingJob, Action::PoisonJob]);
            return self.steps.push(Step(user, place, action));
        }
        if self.one_in(20) {
            let others: Vec<_> = [User::Ada, User::Bob, User::Cy].into_iter().filter(|other| *other != user).collect();
            let action = Action::SharedQueue(self.pick(&others), self.scope());
            return self.steps.push(Step(user, place, action));
        }
        let puts: Vec<_> =
            self.steps.iter().copied().filter(|step| matches!(step.2, Action::PutConsumer(..))).collect();
        let earlier = self.random.pick(&puts).filter(|_| !self.one_in(5));
        let Some(&Step(user, place, Action::PutConsumer(scope, _))) = earlier else {
            let terms = Terms {
                from_latest: self.one_in(3),
                keyed: self.one_in(2),
                slow_retry: self.one_in(2),
                has_rate: self.one_in(4),
            };
            let scope = self.scope();
            if scope == Scope::Room && self.one_in(5) {
                self.steps.push(Step(user, place, Action::RestoreConsumer(terms)));
            }
            let put = Action::PutConsumer(scope, terms);
            return self.steps.push(Step(user, place, put));
        };
        let steerings =
            [Steering::Rewind, Steering::SkipAll, Steering::Pause, Steering::RetryDead, Steering::DiscardDead];
        let action = match self.random.below(12) {
            0 => Action::RemoveConsumer(scope),
            1..3 => Action::StartWorker(scope),
            _ if scope == Scope::Filter => Action::Drain(scope),
            3..5 => Action::Pull { abandons: self.one_in(3) },
            5..8 => Action::Steer(self.pick(&steerings)),
            _ => Action::Drain(scope),
        };
        self.steps.push(Step(user, place, action));
    }
}
