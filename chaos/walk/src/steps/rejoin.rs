//! Subscriptions to a filter, whose user gains and loses a room while they are connected or not.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use unibus_client::{Error, Item, PurgeBefore};
use unibus_proto::position::Sequence;
use unibus_proto::principal::Principal;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{Right, RoomRole};
use unibus_sim_node::sim::executor::Domain;
use unibus_sim_node::sim::hub::Endpoint;
use unibus_sim_node::sim::runtime::Handle;

use super::read::CATCH_UP_TIMEOUT;
use super::rooms::settings;
use crate::route::{Keeping, Protection, User};
use crate::site::{now, sleep};
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::World;

/// The filter that selects the rooms which steps create for themselves.
const OWN_ROOMS: &str = "own.>";
/// The number of random events, which is enough for several absences.
const EVENT_COUNT: usize = 16;
/// The time in which a connected subscriber learns that it has lost a room.
const NOTICE_LAG: Duration = Duration::from_secs(1);

/// A program that subscribes to new messages.
struct Subscriber {
    endpoint: Endpoint,
    process: Domain,
    /// The sequences of the room's messages, and the error that has ended the subscription.
    received: Arc<Mutex<Vec<Result<u64, Error>>>>,
}

/// A room of the admin, with what its subscribers must receive.
struct Scene {
    user: User,
    subject: Subject,
    /// The first one stays connected, and the second one does not.
    subscribers: [Subscriber; 2],
    is_member: bool,
    is_granted: bool,
    is_cut_off: bool,
    /// The messages that were published while the user could read, and that are not deleted.
    owed: BTreeSet<u64>,
    barred: BTreeSet<u64>,
    newest: u64,
}

impl Scene {
    fn may_read(&self) -> bool {
        self.is_member || self.is_granted
    }

    fn check(&self) -> Checked {
        for (subscriber, name) in self.subscribers.iter().zip(["connected", "reconnecting"]) {
            let received: Vec<u64> = subscriber.received.lock().iter().cloned().collect::<Result<_, _>>()?;
            let is_right = received.is_sorted_by(|one, next| one < next)
                && self.owed.iter().all(|sequence| received.contains(sequence))
                && !received.iter().any(|sequence| self.barred.contains(sequence));
            let Self { owed, barred, .. } = self;
            ensure!(Access, is_right, "the {name} one got {received:?}, expected {owed:?} and none of {barred:?}");
        }
        Ok(())
    }
}

impl World {
    /// Adds and removes a user at random, between messages, purges and broken connections. The user's subscriptions must
    /// go on, and deliver each message once that was published while the user could read. They deliver none from before
    /// they began, and without grants none from an absence.
    pub async fn rejoin(&mut self, user: User, protection: Protection, has_grants: bool) -> Checked<bool> {
        let is_allowed = protection.encrypts() || !self.model.forbids_plaintext;
        if user == User::Ada || !self.is_active(user) || !is_allowed || !self.come_to_rest().await? {
            return Ok(false);
        }
        let admin = self.bus(User::Ada);
        let subject = self.own_room(User::Ada, settings(protection, Keeping::Always).private(true)).await?;
        let newest = Box::pin(admin.publisher(subject.as_str()).await?.send("before")).await?.sequence.0;
        let is_member = self.random.below(2) == 0;
        if is_member {
            self.set_reader(&subject, user, true).await?;
        }
        let subscribers = [self.start_subscriber(user, &subject).await?, self.start_subscriber(user, &subject).await?];
        let mut scene = Scene {
            user,
            subject,
            subscribers,
            is_member,
            is_granted: false,
            is_cut_off: false,
            owed: BTreeSet::new(),
            barred: [newest].into(),
            newest,
        };

        // A subscriber that has not heard of the end of its grant counts as too slow if the room deletes its position.
        let mut knows_losses = true;
        for _ in 0..EVENT_COUNT {
            match self.random.below(6) {
                0..2 => {
                    scene.is_member = !scene.is_member;
                    self.set_reader(&scene.subject, user, scene.is_member).await?;
                }
                2 if has_grants => Box::pin(self.toggle_read_grant(&mut scene)).await?,
                2..4 => {
                    knows_losses = !has_grants;
                    self.toggle_connection(&mut scene);
                }
                _ if !scene.may_read() && knows_losses => {
                    sleep(NOTICE_LAG).await;
                    let before = PurgeBefore::Sequence(Sequence(scene.newest + 1));
                    admin.client().purge_room(&scene.subject, before).await?;
                    scene.owed.clear();
                }
                _ => {}
            }
            Box::pin(self.publish_to_scene(&mut scene, has_grants)).await?;
        }

        if !scene.is_member {
            scene.is_member = true;
            self.set_reader(&scene.subject, user, true).await?;
        }
        Box::pin(self.publish_to_scene(&mut scene, has_grants)).await?;
        if scene.is_granted {
            Box::pin(self.toggle_read_grant(&mut scene)).await?;
        }
        self.await_subscribers(&mut scene).await?;
        scene.subscribers.iter().for_each(|subscriber| Handle::current().kill(subscriber.process));
        self.remove_own_room(User::Ada, &scene.subject).await?;
        Ok(true)
    }

    async fn start_subscriber(&mut self, user: User, subject: &Subject) -> Checked<Subscriber> {
        let device = self.bus(user).identity().clone();
        let wire = self.site.wire(user.name(), &device, false);
        let endpoint = wire.network.endpoint();
        let mut messages = self.site.bus(wire, device).subscribe(OWN_ROOMS).await?;
        let process = Handle::current().open_domain("subscriber");
        let subscriber = Subscriber { endpoint, process, received: Arc::default() };

        let received = subscriber.received.clone();
        let subject = subject.clone();
        drop(Handle::current().spawn_in(process, async move {
            while let Some(item) = messages.next_item().await {
                match item {
                    Ok((Item::Message(message), _)) if *message.subject == *subject.as_str() => {
                        received.lock().push(Ok(message.sequence.0));
                    }
                    Ok(_) => {}
                    Err(error) if error.is_transient() => sleep(Duration::from_millis(200)).await,
                    Err(error) => received.lock().push(Err(error)),
                }
            }
        }));
        Ok(subscriber)
    }

    async fn set_reader(&self, subject: &Subject, user: User, is_member: bool) -> Checked {
        let admin = self.bus(User::Ada);
        self.ask(User::Ada, Wish::Member(subject.to_string(), user.name(), is_member.then_some(RoomRole::Reader)));
        if is_member {
            Box::pin(admin.add_member(subject.as_str(), user.name(), RoomRole::Reader)).await?.history?;
        } else {
            Box::pin(admin.remove_member(subject.as_str(), user.name())).await?;
        }
        Ok(())
    }

    async fn publish_to_scene(&self, scene: &mut Scene, has_grants: bool) -> Checked {
        let publisher = self.bus(User::Ada).publisher(scene.subject.as_str()).await?;
        scene.newest = publisher.send("news").await?.sequence.0;
        if scene.may_read() {
            scene.owed.insert(scene.newest);
        } else if !has_grants {
            scene.barred.insert(scene.newest);
        }
        Ok(())
    }

    async fn toggle_read_grant(&self, scene: &mut Scene) -> Checked {
        let admin = self.bus(User::Ada);
        let principal = Principal::User(scene.user.handle());
        let filter: SubjectFilter = scene.subject.as_str().parse().expect("a subject is a filter");
        self.ask(User::Ada, Wish::Grant(scene.user.name(), Right::Subscribe));
        let changed = if scene.is_granted {
            // Nodes know only the present grants, so this one must last until its messages are delivered.
            self.await_subscribers(scene).await?;
            admin.client().remove_grant(&principal, &filter, &[Right::Subscribe]).await?.missing
        } else {
            admin.client().add_grant(&principal, &filter, &[Right::Subscribe]).await?.missing
        };
        scene.is_granted = !scene.is_granted;
        self.await_missing(&changed).await.map(drop)
    }

    fn toggle_connection(&self, scene: &mut Scene) {
        scene.is_cut_off = !scene.is_cut_off;
        let hub = self.site.cluster.hub();
        let subscriber = scene.subscribers[1].endpoint;
        for node in self.site.cluster.ids().into_iter().map(Endpoint::node) {
            if scene.is_cut_off {
                hub.cut(subscriber, node);
                hub.break_pair(subscriber, node, "the subscriber is cut off");
            } else {
                hub.heal(subscriber, node);
            }
        }
    }

    /// Connects both subscribers, and waits until they have received what they must.
    async fn await_subscribers(&self, scene: &mut Scene) -> Checked {
        if scene.is_cut_off {
            self.toggle_connection(scene);
        }
        let deadline = now() + CATCH_UP_TIMEOUT;
        while scene.check().is_err() && now() < deadline {
            sleep(Duration::from_millis(100)).await;
        }
        scene.check()
    }
}
