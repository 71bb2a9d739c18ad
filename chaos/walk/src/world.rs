//! The state of a walk: the cluster, the users' programs and the model, with the checks that all steps share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tempfile::TempDir;
use unibus_client::state::{Lock, RoomState};
use unibus_client::{Error, ErrorCode, Position, Received, RoomPublisher, Start, Unibus};
use unibus_host::files::Identity;
use unibus_proto::id::RoomId;
use unibus_sim::root;
use unibus_sim_node::cluster::Saved;
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::hub::Endpoint;
use unibus_sim_node::sim::random::Random;
use unibus_sim_node::sim::runtime::Handle;

use crate::coverage::api;
use crate::model::{Fate, Model, Number, Room, Sent, has_content_of, number_of};
use crate::route::{Keeping, Place, Role, Scope, Setting, User};
use crate::site::{Site, now};
use crate::verdict::{Checked, ensure};
use crate::wire::Wire;
use crate::witness::{Sender, Wish};

pub type Bus = Unibus;
/// A message as a job of one consumer.
pub type JobId = (User, Scope, Number);

pub struct World {
    pub site: Site,
    pub model: Model,
    pub programs: BTreeMap<User, Program>,
    /// The identities that hold the users' keys.
    pub identities: BTreeMap<User, Identity>,
    pub journal: Arc<Mutex<Journal>>,
    /// The users who were ever entitled to read each message. A restore cannot take that back.
    pub entitled: BTreeMap<Number, BTreeSet<User>>,
    /// The users whose identities are keepers.
    pub kept: BTreeSet<User>,
    pub recovery: Identity,
    pub stranger: Option<Identity>,
    /// Nodes have lied, so the model may be wrong. It still chooses the calls of the steps.
    pub is_deceived: bool,
    /// The saved positions, which outlive programs, rooms and restores.
    pub bookmarks: BTreeMap<Place, Bookmark>,
    /// The first room of each place in which a lock was requested.
    pub first_locked: BTreeMap<Place, RoomId>,
    pub backup: Option<Backup>,
    pub restores: u64,
    pub rekeyings: u64,
    /// The number of consumers that were handed over.
    pub hand_overs: u64,
    pub has_new_node: bool,
    pub random: Random,
    pub setting: Setting,
    key_stores: TempDir,
}

/// The running program of a user, with the handles that it keeps from step to step.
pub struct Program {
    pub bus: Bus,
    pub endpoint: Endpoint,
    pub sender: Sender,
    pub process: Domain,
    pub publishers: BTreeMap<Place, Arc<RoomPublisher>>,
    /// A lying node can give two subjects the same room id.
    pub states: BTreeMap<(Place, RoomId), RoomState>,
    pub locks: BTreeMap<Place, Lock>,
    pub tasks: Vec<Task>,
    /// The rooms in which it answers requests.
    pub served: BTreeSet<String>,
}

/// A subscription or a worker that runs beside the steps.
pub struct Task {
    pub place: Place,
    pub scope: Scope,
    pub is_worker: bool,
    /// Its user has lost what the task needs, so it may end.
    pub may_end: bool,
    /// The messages that a subscription must deliver, unless they are deleted.
    pub owed: BTreeSet<(Place, Number)>,
    /// The messages that a subscription must not deliver: those from before it began, and those that one of its
    /// `older_rooms` has stored while its user was no member.
    pub barred: BTreeSet<Number>,
    /// The rooms that existed when a subscription to the filter began.
    pub older_rooms: BTreeSet<RoomId>,
    pub progress: Arc<Mutex<Progress>>,
}

#[derive(Default)]
pub struct Progress {
    pub delivered: Vec<Number>,
    pub ended: Option<Error>,
}

/// The things that subscriptions and workers have seen and done.
#[derive(Default)]
pub struct Journal {
    /// Decrypted messages that are not checked yet.
    pub seen: Vec<(User, Received)>,
    pub ever_finished: BTreeSet<JobId>,
    /// The jobs that were finished since their consumer was last moved.
    pub finished: BTreeSet<JobId>,
    pub failed: BTreeSet<JobId>,
    /// The question of each request handler that has started.
    pub handled: Vec<String>,
}

#[derive(Clone)]
pub struct Bookmark {
    pub message: Received,
    pub position: Position,
    /// The number of restores before it was saved.
    pub restores: u64,
}

pub struct Backup {
    pub saved: Saved,
    pub model: Model,
    /// The lowest role of each member whose role has changed since; `None` for one who was removed.
    pub reduced: BTreeMap<(RoomId, User), Option<Role>>,
}

impl World {
    pub fn new(setting: Setting, has_lies: bool) -> Self {
        let site = Site::new(&setting, has_lies);
        let mut random = Random::stream(setting.seed, "world", 0);
        let recovery = root::recovery(&mut random);
        site.witness.lock().meet(&recovery);
        Self {
            site,
            model: Model::default(),
            programs: BTreeMap::new(),
            identities: BTreeMap::new(),
            journal: Arc::default(),
            entitled: BTreeMap::new(),
            kept: BTreeSet::new(),
            recovery,
            stranger: None,
            is_deceived: false,
            bookmarks: BTreeMap::new(),
            first_locked: BTreeMap::new(),
            backup: None,
            restores: 0,
            rekeyings: 0,
            hand_overs: 0,
            has_new_node: false,
            random,
            setting,
            key_stores: tempfile::tempdir().expect("a temporary directory for key stores"),
        }
    }

    pub fn bus(&self, user: User) -> Bus {
        self.programs[&user].bus.clone()
    }

    pub fn program(&mut self, user: User) -> &mut Program {
        self.programs.get_mut(&user).expect("the step has a user")
    }

    /// Starts a program on a device, and kills the one that the user ran before.
    pub fn start_program(&mut self, user: User, device: Identity) -> Bus {
        let has_disk = self.setting.disks.contains(&user);
        let wire = self.site.wire(user.name(), &device, has_disk);
        let bus = self.site.bus(wire.clone(), device);
        let bus = match has_disk {
            true => api!(bus.keys_in(self.key_stores.path())),
            false => api!(bus.keys_in_memory()),
        };
        self.install(user, &wire, bus.clone());
        bus
    }

    pub fn install(&mut self, user: User, wire: &Wire, bus: Bus) {
        let endpoint = wire.network.endpoint();
        let program = Program {
            bus,
            sender: wire.sender,
            endpoint,
            process: Handle::current().open_domain(&format!("{} at {}", user.name(), endpoint.0)),
            publishers: BTreeMap::new(),
            states: BTreeMap::new(),
            locks: BTreeMap::new(),
            tasks: Vec::new(),
            served: BTreeSet::new(),
        };
        if let Some(old) = self.programs.insert(user, program) {
            Handle::current().kill(old.process);
        }
    }

    pub fn ask(&self, user: User, wish: Wish) {
        self.site.ask(user.name(), wish);
    }

    /// Like [`attempt`](Self::attempt), for a change of a room that the user's device signs and then pins.
    pub async fn change_room<T>(
        &mut self,
        user: User,
        place: Place,
        wish: Wish,
        is_allowed: bool,
        call: impl AsyncFn() -> Result<T, Error>,
    ) -> Checked<bool> {
        let sender = self.programs[&user].sender;
        let witness = self.site.witness.clone();
        self.ask(user, wish);
        let change = async || {
            witness.lock().take_last_event(sender);
            call().await?;
            let mut witness = witness.lock();
            let event = witness.take_last_event(sender);
            witness.pin(sender, &event);
            Ok(())
        };
        self.attempt(place, is_allowed, change).await
    }

    /// Makes a call that must succeed if it `is_allowed`, and must otherwise leave the room as it is. Returns
    /// `is_allowed`.
    pub async fn attempt<T>(
        &mut self,
        place: Place,
        is_allowed: bool,
        call: impl AsyncFn() -> Result<T, Error>,
    ) -> Checked<bool> {
        let repeats = self.site.repeats.get();
        match self.site.insist(call).await {
            Ok(_) => {
                ensure!(Access, is_allowed, "the call succeeded, although the user may not make it");
            }
            // The first attempt has done it. The audit after the step would notice if it had not.
            Err(error) if is_allowed && self.site.repeats.get() > repeats && error.code != ErrorCode::Corrupt => {}
            Err(error) if is_allowed => return Err(error.into()),
            Err(error) => self.check_unchanged(place, &error).await?,
        }
        Ok(is_allowed)
    }

    /// Checks that a refused call has added no entry to a room.
    pub async fn check_unchanged(&mut self, place: Place, refusal: &Error) -> Checked {
        let Some(room) = self.model.rooms.get(&place).filter(|room| !room.has_pending()) else { return Ok(()) };
        let before = room.head;
        self.audit(place).await?;
        let added = self.model.room(place).head - before;
        ensure!(Unchanged, added == 0, "a refused call has stored {added} entries: {refusal}");
        Ok(())
    }

    /// Looks at a room as its admin, and checks that each message which it has deleted was allowed to go.
    pub async fn audit(&mut self, place: Place) -> Checked {
        self.audit_under(place, None).await
    }

    /// Like [`audit`](Self::audit), for a room that had an `earlier` policy at the last audit.
    pub async fn audit_under(&mut self, place: Place, earlier: Option<Keeping>) -> Checked {
        if self.is_deceived {
            return Ok(());
        }
        let bus = self.bus(User::Ada);
        let Some(id) = self.model.rooms.get(&place).map(|room| room.id) else { return Ok(()) };
        self.find_pending(place).await?;
        let gaps = self.find_gaps(place, earlier).await?;
        let found = self.site.insist(async || api!(bus.room_by_id(id)).await).await?;
        let room = self.model.room(place);
        ensure!(Kept, found.head >= room.head, "the head went back from {} to {}", room.head, found.head);
        room.floor = found.floor;
        room.head = found.head;

        let room = &self.model.rooms[&place];
        let is_deleted = |sequence: u64| sequence < found.floor || gaps.contains(&sequence);
        for (sequence, sent) in room.stored().into_iter().filter(|(sequence, _)| is_deleted(*sequence)) {
            let allows = |keeping| self.may_be_deleted(room, keeping, sequence, sent);
            ensure!(Kept, allows(room.keeping) || earlier.is_some_and(allows), "{} has deleted {sent:?}", place.name());
        }
        let messages = self.model.room(place).messages.values_mut();
        messages.filter(|sent| sent.sequence().is_some_and(is_deleted)).for_each(|it| it.fate = Fate::Deleted);
        Ok(())
    }

    /// Returns the sequences of the model's messages that were deleted above the floor: finished jobs of a work queue,
    /// and files that have lost a part.
    async fn find_gaps(&self, place: Place, earlier: Option<Keeping>) -> Checked<BTreeSet<u64>> {
        let room = &self.model.rooms[&place];
        let is_queue = room.keeping == Keeping::UntilDone || earlier == Some(Keeping::UntilDone);
        let may_be_gap = |sent: &Sent| (is_queue || sent.file_bytes.is_some()) && !sent.may_have_expired();
        let mut gaps: BTreeSet<_> =
            room.stored().into_iter().filter(|(_, sent)| may_be_gap(sent)).map(|it| it.0).collect();
        if gaps.is_empty() {
            return Ok(gaps);
        }
        let bus = self.bus(User::Ada);
        let page = self.site.insist(async || bus.read(place.name(), Start::Earliest, 10_000).await).await?;
        page.messages.iter().for_each(|opened| _ = gaps.remove(&opened.message.sequence.0));
        Ok(gaps)
    }

    /// Learns the sequences of delayed messages, and of those whose answers were lost.
    async fn find_pending(&mut self, place: Place) -> Checked {
        if !self.model.room(place).has_pending() {
            return Ok(());
        }
        let bus = self.bus(User::Ada);
        let page = self.site.insist(async || api!(bus.read(place.name(), Start::Earliest, 10_000)).await).await?;
        let room = self.model.room(place);
        for opened in page.messages {
            let sent = number_of(&opened.message).and_then(|number| room.messages.get_mut(&number));
            if let Some(sent) = sent.filter(|sent| sent.is_pending()) {
                ensure!(Kept, !matches!(sent.fate, Fate::Due(due) if now() < due), "{sent:?} is published early");
                sent.fate = Fate::Stored(opened.message.sequence.0);
            }
        }
        Ok(())
    }

    fn may_be_deleted(&self, room: &Room, keeping: Keeping, sequence: u64, sent: &Sent) -> bool {
        let is_due = match keeping {
            Keeping::Always => false,
            Keeping::Entries(count) => room.first_entry_of(sequence, sent) + count <= room.head,
            Keeping::Seconds(seconds) => sent.began + Duration::from_secs(seconds) <= now(),
            Keeping::UntilDone => {
                let finished = &self.journal.lock().ever_finished;
                // A consumer sets aside the jobs that its user has no right to read.
                let entitled = &self.entitled[&sent.number];
                let mut owing =
                    room.consumers.iter().filter(|((user, _), it)| it.from <= sequence && entitled.contains(user));
                finished.iter().any(|(.., number)| *number == sent.number)
                    && owing.all(|(&(user, scope), _)| finished.contains(&(user, scope, sent.number)))
            }
        };
        is_due || sent.is_given_up || sent.may_have_expired()
    }

    /// Checks that each decrypted message is intact, and that its reader was entitled to it.
    pub fn check_seen(&self) -> Checked {
        for (user, message) in self.journal.lock().seen.drain(..) {
            let number = number_of(&message).unwrap_or_default();
            let is_entitled = self.entitled.get(&number).is_some_and(|users| users.contains(&user));
            ensure!(Access, is_entitled, "{user:?} has read message {number} at sequence {}", message.sequence);
            let is_intact = message.blob().is_some() || has_content_of(&message, number);
            ensure!(Kept, is_intact, "message {number} is {message:?}");
        }
        Ok(())
    }
}

impl Program {
    /// Runs a task until it fails or the program ends.
    pub fn spawn(&mut self, task: Task, work: impl Future<Output = Result<(), Error>> + Send + 'static) {
        let progress = task.progress.clone();
        self.tasks.push(task);
        drop(Handle::current().spawn_in(self.process, async move {
            let ended =
                work.await.err().unwrap_or_else(|| Error::new(ErrorCode::Internal, "it ended without an error"));
            progress.lock().ended = Some(ended);
        }));
    }

    /// Records that the user has lost a room. The tasks of a filter must go on with the other rooms.
    pub fn lose(&mut self, place: Place) {
        for task in &mut self.tasks {
            task.owed.retain(|(of, _)| *of != place);
            task.may_end |= task.scope == Scope::Room && task.place == place;
        }
    }
}

impl Task {
    pub fn new(place: Place, scope: Scope, is_worker: bool) -> Self {
        Self {
            place,
            scope,
            is_worker,
            may_end: false,
            owed: BTreeSet::new(),
            barred: BTreeSet::new(),
            older_rooms: BTreeSet::new(),
            progress: Arc::default(),
        }
    }

    pub fn covers(&self, place: Place) -> bool {
        self.scope == Scope::Filter || self.place == place
    }
}
