//! The route of a seed. It has only a few features, so that their steps meet often.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use unibus_chaos::sim::random::Random;

use crate::route::{
    Action, Batch, Content, Fault, Health, Keeping, NodeChange, Place, Protection, Reading, Role, Route, Scope,
    Setting, Steering, Step, Terms, User,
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
}

impl Feature {
    /// The features that an action uses.
    pub fn of(action: Action) -> Vec<Self> {
        vec![match action {
            Action::CreateRoom(protection, keeping) => {
                let encryption = protection.encrypts().then_some(Self::Encryption);
                return encryption.into_iter().chain(Self::of(Action::Keep(keeping))).collect();
            }
            Action::Keep(Keeping::Entries(_) | Keeping::Seconds(_)) => Self::Retention,
            Action::Keep(Keeping::UntilDone) => Self::WorkQueues,
            Action::Publish(Batch { expires: true, .. }) => Self::Expiry,
            Action::Keep(Keeping::Always) | Action::Publish(_) | Action::Backup | Action::Wait(_) => return Vec::new(),
            Action::Purge(_) | Action::Erase(_) => Self::Deletion,
            Action::RemoveRoom => Self::Recreation,
            Action::Admit(..) | Action::Dismiss(_) => Self::Members,
            Action::ToggleGrant => Self::Grants,
            Action::PublishWithId(_) => Self::Ids,
            Action::PutFile(_) => Self::Files,
            Action::Delay(_) => Self::Delays,
            Action::Read(_) | Action::ReadBusy(_) => Self::Pages,
            Action::Bookmark | Action::Reply => Self::Positions,
            Action::Subscribe(_) => Self::Subscriptions,
            Action::Request(_) => Self::Requests,
            Action::PutConsumer(..) | Action::RemoveConsumer(_) | Action::Steer(_) => Self::Consumers,
            Action::StartWorker(_) | Action::Pull { .. } | Action::Drain(_) => Self::Consumers,
            Action::PutValue(_) | Action::DeleteValue(_) | Action::ReadValues => Self::Values,
            Action::ToggleLock => Self::Locks,
            Action::ToggleAccess => Self::Revocation,
            Action::Rekey | Action::NewDevice => Self::Devices,
            Action::Invite { .. } => Self::Invitations,
            Action::Restart => Self::Restarts,
            Action::Inspect | Action::TogglePolicy | Action::ChangeNodes(_) => Self::Operator,
            Action::Restore => Self::Restores,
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
            _ => 22,
        }
    }
}

pub fn route(seed: u64) -> Route {
    let mut random = Random::stream(seed, "walk", 0);
    let features = Feature::value_variants().iter().copied().filter(|it| random.below(100) < it.share()).collect();
    let mut draw =
        Draw { random, features, users: vec![User::Ada, User::Bob], has_all_disks: false, steps: Vec::new() };
    if draw.one_in(2) {
        draw.users.push(User::Cy);
    }
    draw.has_all_disks = draw.one_in(4);
    let everybody = [User::Ada, User::Bob, User::Cy, User::Eve].into_iter();
    let disks = everybody.filter(|_| draw.has_all_disks || draw.one_in(4)).collect();
    let setting = Setting { seed, disks, small_limits: !draw.one_in(4) };

    let places = &[Place::A, Place::B][..draw.pick(&[1, 2])];
    places.iter().for_each(|place| draw.open_room(*place));
    for _ in 0..draw.random.between(30, 80) {
        let place = draw.pick(places);
        draw.step(place);
    }
    Route { setting, steps: draw.steps }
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

    fn open_room(&mut self, place: Place) {
        let protection = match self.has(Feature::Encryption) && !self.one_in(6) {
            false => self.pick(&[Protection::Plaintext, Protection::Plaintext, Protection::Signed]),
            true if self.has_all_disks && self.one_in(2) => Protection::ForwardSecret,
            true if self.has(Feature::Grants) => Protection::Guests,
            true => self.pick(&[Protection::Encrypted, Protection::Encrypted, Protection::SharedHistory]),
        };
        let create = Action::CreateRoom(protection, self.keeping());
        self.steps.push(Step(User::Ada, place, create));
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
            Feature::Files => Action::PutFile(self.pick(&[0, 1, 257])),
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
            Feature::Values if self.one_in(2) => Action::PutValue(few),
            Feature::Values => self.pick(&[Action::DeleteValue(few), Action::ReadValues, Action::ReadValues]),
            Feature::Locks => Action::ToggleLock,
            Feature::Revocation => Action::ToggleAccess,
            Feature::Devices => self.pick(&[Action::Rekey, Action::NewDevice]),
            Feature::Invitations => Action::Invite { withdraws: self.one_in(3) },
            Feature::Restarts => Action::Restart,
            Feature::Operator => {
                let changes =
                    [NodeChange::MoveLeader, NodeChange::Drain, NodeChange::AddAndRemove, NodeChange::Replace];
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
            Feature::Encryption | Feature::Consumers | Feature::Recreation | Feature::WorkQueues => self.publish(false),
        }
    }

    /// Creates a consumer, or uses one that an earlier step has tried to create.
    fn consumer_step(&mut self, user: User, place: Place) {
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
            let put = Action::PutConsumer(self.scope(), terms);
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
