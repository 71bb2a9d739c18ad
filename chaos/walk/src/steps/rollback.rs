//! A rollback of all disks. Only the step's own room has changes to lose, so the model stays as it is.

use std::time::Duration;

use unibus_client::state::{Change, Watch};
use unibus_client::{ErrorCode, Message, Messages, PageStart, Position, Received};
use unibus_sim_node::sim::hub::Endpoint;

use super::rooms::settings;
use crate::route::{DiskCopy, Keeping, Protection, User};
use crate::site::sleep;
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::{Bus, World};

const KEPT: [&str; 2] = ["kept 1", "kept 2"];
const LOST: [&str; 2] = ["lost 1", "lost 2"];
/// The new messages reach beyond the lost ones, so the end of the room does not give the loss away.
const NEW: [&str; 3] = ["new 1", "new 2", "new 3"];
/// The time between the copy and the first lost change, and the time for which a rollback stops the nodes.
const PAUSE: Duration = Duration::from_millis(500);

/// A message with the position at which it was read.
struct ReadMessage {
    message: Received,
    position: Position,
}

async fn publish(bus: &Bus, room: &str, bodies: &[&'static str]) -> Checked {
    let publisher = Box::pin(bus.publisher(room)).await?;
    for body in bodies {
        Box::pin(publisher.send(*body)).await?;
    }
    Ok(())
}

/// Checks that a subscription delivers the cut, if one is expected, and then `bodies`. Returns the last message.
async fn expect_messages(messages: &mut Messages, cut: Option<u64>, bodies: &[&str]) -> Checked<ReadMessage> {
    let describe_cut = |sequence: u64| format!("a cut at {sequence}");
    let mut expected: Vec<_> = cut.map(describe_cut).into_iter().collect();
    expected.extend(bodies.iter().map(|body| body.to_string()));

    let mut found = Vec::new();
    loop {
        match Box::pin(messages.next()).await.expect("the subscription has no end") {
            Ok(message) => {
                found.push(String::from_utf8_lossy(&message.body).into_owned());
                if found.last() == expected.last() {
                    ensure!(Kept, found == expected, "a subscription has delivered {found:?}, expected {expected:?}");
                    let saved = messages.last_position().expect("the room stores its messages").to_string();
                    return Ok(ReadMessage { message, position: saved.parse()? });
                }
            }
            Err(error) => match error.cut() {
                Some(cut) => found.push(describe_cut(cut.0)),
                None if error.is_transient() => sleep(PAUSE).await,
                None => return Err(error.into()),
            },
        }
    }
}

async fn expect_snapshot(watch: &mut Watch, keys: &[&str]) -> Checked {
    let change = Box::pin(watch.next()).await?;
    let is_right = match &change {
        Change::Snapshot(snapshot) => snapshot.entries.iter().map(|entry| entry.name.as_str()).eq(keys.iter().copied()),
        _ => false,
    };
    ensure!(Kept, is_right, "a watch shows {change:?}, expected a snapshot of {keys:?}");
    Ok(())
}

async fn expect_put(watch: &mut Watch, key: &str) -> Checked {
    let change = Box::pin(watch.next()).await?;
    let is_right = matches!(&change, Change::Put(entry) if entry.name == key);
    ensure!(Kept, is_right, "a watch shows {change:?}, expected the put of {key:?}");
    Ok(())
}

/// Checks that a page from a message's position and a reply to the message both fail with `refusal`, or both succeed.
async fn check_page_and_reply(bus: &Bus, room: &str, read: &ReadMessage, refusal: Option<ErrorCode>) -> Checked {
    let ReadMessage { message, position } = read;
    let reader = bus.reader();
    let page = Box::pin(reader.page(room, PageStart::FromPosition(*position), 10)).await;
    let found = page.as_ref().err().map(|error| error.code);
    ensure!(Kept, found == refusal, "a page from {:?} at {position} gives {page:?}", message.body);

    let publisher = Box::pin(bus.publisher(room)).await?;
    let reply = Box::pin(publisher.send(Message::new("reply").replying_at(message, *position))).await;
    let found = reply.as_ref().err().map(|error| error.code);
    ensure!(Kept, found == refusal, "a reply to {:?} at {position} gives {reply:?}", message.body);
    Ok(())
}

impl World {
    /// Copies all disks, lets a program see later changes, and starts all nodes from the copies while it keeps running.
    pub async fn roll_back(&mut self, copy: DiskCopy, encrypts: bool) -> Checked<bool> {
        if !self.come_to_rest().await? {
            return Ok(false);
        }
        let protection =
            if encrypts || self.model.forbids_plaintext { Protection::Encrypted } else { Protection::Plaintext };
        let subject = self.own_room(User::Ada, settings(protection, Keeping::Always).private(true)).await?;
        self.ask(User::Ada, Wish::Write(subject.to_string()));
        let bus = self.site.container(User::Ada.name(), self.bus(User::Ada).identity().clone());

        Box::pin(self.outlive_rollback(&bus, subject.as_str(), copy)).await?;
        self.site.await_calm().await?;
        self.remove_own_room(User::Ada, &subject).await?;
        Ok(true)
    }

    async fn outlive_rollback(&self, bus: &Bus, room: &str, copy: DiskCopy) -> Checked {
        let cluster = &self.site.cluster;
        let state = Box::pin(bus.state(room)).await?;
        let mut open = bus.subscribe(room).from_earliest().await?;
        let mut watch = state.watch("");
        publish(bus, room, &KEPT).await?;
        let kept_revision = state.put("kept", "value").await?.revision;
        let kept = expect_messages(&mut open, None, &KEPT).await?;
        expect_snapshot(&mut watch, &["kept"]).await?;

        // The other programs' letters, one-time keys and acknowledgements must not be lost.
        self.cut_off_programs(true);
        if copy == DiskCopy::Cold {
            self.stop_nodes();
        }
        let copies: Vec<_> = cluster.ids().into_iter().filter_map(|id| Some((id, cluster.disk(id)?.copy()))).collect();
        sleep(PAUSE).await;
        self.site.heal().await?;

        // After a cold copy, these checks also show that an ordinary restart gives no cut and no snapshot.
        publish(bus, room, &LOST).await?;
        let lost_revision = state.put("lost", "value").await?.revision;
        let lost = expect_messages(&mut open, None, &LOST).await?;
        expect_put(&mut watch, "lost").await?;

        self.stop_nodes();
        copies.into_iter().for_each(|(id, files)| cluster.replace_disk(id, files));
        self.cut_off_programs(false);
        sleep(PAUSE).await;
        self.site.heal().await?;

        // The lost positions lie beyond the end at first, and then name new entries.
        check_page_and_reply(bus, room, &lost, Some(ErrorCode::OutOfRange)).await?;
        expect_snapshot(&mut state.watch("").after(lost_revision), &["kept"]).await?;
        publish(bus, room, &NEW).await?;
        state.put("new", "value").await?;
        check_page_and_reply(bus, room, &lost, Some(ErrorCode::OutOfRange)).await?;
        expect_snapshot(&mut watch, &["kept", "new"]).await?;

        let cut = Some(kept.position.sequence.0 + 1);
        expect_messages(&mut open, cut, &NEW).await?;
        let mut resumed = bus.subscribe(room).after(lost.position).await?;
        expect_messages(&mut resumed, cut, &NEW).await?;

        let mut unaffected = bus.subscribe(room).after(kept.position).await?;
        expect_messages(&mut unaffected, None, &NEW).await?;
        expect_put(&mut state.watch("").after(kept_revision), "new").await?;
        check_page_and_reply(bus, room, &kept, None).await
    }

    /// Stops all nodes until the site is healed.
    fn stop_nodes(&self) {
        let cluster = &self.site.cluster;
        cluster.ids().into_iter().for_each(|id| cluster.kill(id, false));
        self.site.disturb(Duration::ZERO);
    }

    /// Cuts the links between the users' programs and the nodes, or heals them.
    fn cut_off_programs(&self, is_cut: bool) {
        let hub = self.site.cluster.hub();
        for node in self.site.cluster.ids().into_iter().map(Endpoint::node) {
            let links = self.programs.values().flat_map(|it| [(it.endpoint, node), (node, it.endpoint)]);
            links.for_each(|(from, to)| if is_cut { hub.cut(from, to) } else { hub.heal(from, to) });
        }
    }
}
