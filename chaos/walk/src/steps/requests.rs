//! Requests. Each service has an encrypted room that stores nothing, and runs as long as its program.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join, join_all};
use parking_lot::Mutex;
use unibus_client::{Error, ErrorCode, Reply, Request, RoomSettings};
use unibus_proto::code::Outcome;
use unibus_proto::v1::{RoomPolicy, RoomRole};
use unibus_sim_node::sim::runtime::Handle;

use crate::coverage::api;
use crate::route::User;
use crate::site::{now, sleep};
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::{Bus, Journal, World};

const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout of the requests in a rush, which may fail.
const RUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// The time in which the extra repliers of a rush stop, and in which invitations end.
const SECOND: Duration = Duration::from_secs(1);

type Answer = BoxFuture<'static, Result<String, Infallible>>;

/// Returns a handler that answers in upper case after `work`.
fn handler(journal: Arc<Mutex<Journal>>, work: Duration) -> impl FnMut(Request) -> Answer + Send {
    move |request| {
        let question = String::from_utf8_lossy(&request.message.body).into_owned();
        journal.lock().handled.push(question.clone());
        sleep(work).map(move |()| Ok(question.to_uppercase())).boxed()
    }
}

/// Answers requests, and starts again after an error, as under a service manager. It takes no direct requests, so no
/// restart of its program may cost one.
async fn serve(bus: Bus, room: String, journal: Arc<Mutex<Journal>>) {
    loop {
        if let Ok(service) = Box::pin(api!(bus.serve(&room))).await {
            drop(service.direct(false).run(handler(journal.clone(), Duration::from_millis(200))).await);
        }
        sleep(SECOND).await;
    }
}

/// Answers requests, direct ones too, and stops gracefully at `end`.
async fn assist(bus: Bus, room: String, journal: Arc<Mutex<Journal>>, work: Duration, end: Duration) {
    if let Ok(service) = Box::pin(bus.serve(&room)).await {
        drop(service.run_until(sleep(end.saturating_sub(now())), handler(journal, work)).await);
    }
}

/// Sends consecutive requests, and ends at the first failure.
async fn ask_in_turn(bus: &Bus, room: &str, name: String) -> Vec<(String, Result<Reply, Error>)> {
    let mut results = Vec::new();
    for number in 0..5 {
        let question = format!("{name}.{number}");
        let result = Box::pin(bus.request(room, question.clone(), RUSH_TIMEOUT)).await;
        let has_failed = result.is_err();
        results.push((question, result));
        if has_failed {
            break;
        }
    }
    results
}

impl World {
    pub async fn request(&mut self, user: User, server: User) -> Checked<bool> {
        if !self.is_active(user) || !self.is_active(server) {
            return Ok(false);
        }
        // A room names its members' keys, so each rekeying begins new rooms.
        let room = format!("calls.{}.{}", server.name(), self.rekeyings);
        let admin = self.bus(User::Ada);
        let policy = RoomPolicy { encrypt: true, ..RoomPolicy::default() };
        self.ask(User::Ada, Wish::Create(room.clone(), RoomSettings::new(policy)));
        self.site.insist(async || api!(admin.ensure_room(&room, policy)).await).await?;
        for member in [user, server].into_iter().filter(|member| *member != User::Ada) {
            self.ask(User::Ada, Wish::Member(room.clone(), member.name(), Some(RoomRole::Member)));
            self.site
                .insist(async || admin.ensure_member(&room, member.name(), RoomRole::Member).await?.history)
                .await?;
        }
        let journal = self.journal.clone();
        let program = self.program(server);
        if program.served.insert(room.clone()) {
            drop(Handle::current().spawn_in(program.process, serve(program.bus.clone(), room.clone(), journal)));
        }

        let bus = self.bus(user);
        let question = format!("question {}", self.random.next_u64());
        let reply = self.site.insist(async || api!(bus.request(&room, question.clone(), REPLY_TIMEOUT)).await).await?;
        let is_right = reply.message.body == question.to_uppercase() && &*reply.message.user == server.name();
        ensure!(Kept, is_right, "the reply to {question:?} is {reply:?}");
        if !self.is_deceived {
            Box::pin(self.rush(user, server, &room, &question)).await?;
        }
        Ok(true)
    }

    /// Four tasks contend for three repliers. Two of the repliers stop meanwhile, and sometimes all of them crash.
    async fn rush(&mut self, user: User, server: User, room: &str, name: &str) -> Checked {
        let began = now();
        for work in [5, 40].map(Duration::from_millis) {
            let end = began + Duration::from_millis(self.random.below(1_000));
            let replier = assist(self.bus(server), room.into(), self.journal.clone(), work, end);
            drop(Handle::current().spawn_in(self.program(server).process, replier));
        }
        let crashes = user != server && self.random.below(4) == 0;
        let crash_delay = Duration::from_millis(self.random.below(500));

        let bus = self.bus(user);
        let asking = join_all((0..4).map(|task| ask_in_turn(&bus, room, format!("{name}.{task}"))));
        let crash = async {
            sleep(crash_delay).await;
            if crashes { Box::pin(self.restart(server)).await } else { Ok(false) }
        };
        let (results, restarted) = join(asking, crash).await;
        restarted?;
        sleep(SECOND).await;

        let may_fail = crashes || self.site.was_disturbed(began);
        for (question, result) in results.into_iter().flatten() {
            let runs = self.journal.lock().handled.iter().filter(|handled| **handled == question).count();
            ensure!(Kept, runs <= 1, "{question:?} has run {runs} times");
            match result {
                Ok(reply) => {
                    ensure!(Kept, reply.message.body == question.to_uppercase(), "{question:?} got {reply:?}");
                }
                Err(error) => {
                    ensure!(Unchanged, runs == 0 || error.outcome != Outcome::None, "{question:?} has run: {error}");
                    ensure!(Progress, may_fail || error.code == ErrorCode::Overloaded, "{question:?} failed: {error}");
                }
            }
        }
        Ok(())
    }
}
