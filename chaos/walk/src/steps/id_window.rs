//! A room whose id window changes. An id is a duplicate within the window, and is stored again after it.

use std::collections::BTreeMap;
use std::time::Duration;

use unibus_client::{Ack, Message, RoomSettings};
use unibus_proto::limits::{MESSAGE_ID_LIFETIME, MESSAGE_ID_LIFETIME_MIN};
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;

use super::rooms::settings;
use crate::coverage::api;
use crate::route::{Keeping, Protection, User};
use crate::site::sleep;
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::World;

/// The number of random events. Together they take far less than the shortest window.
const EVENT_COUNT: usize = 10;
/// So few ids that most are repeated.
const ID_COUNT: u64 = 3;
const WINDOWS: [Duration; 3] = [MESSAGE_ID_LIFETIME_MIN, Duration::from_secs(3_600), MESSAGE_ID_LIFETIME];
/// The time by which an id may outlast the shortest window, because ids expire in groups and at ticks.
const EXPIRY_LAG: Duration = Duration::from_secs(10);

/// A room of the admin.
struct IdRoom {
    subject: Subject,
    window: Duration,
    /// The sequence of each id that the room must remember.
    remembered: BTreeMap<u64, Sequence>,
}

impl World {
    /// Publishes under a few ids between changes of the room's settings. With `outlasts`, the room then gets the shortest
    /// window, which must end the ids that it has.
    pub async fn change_id_window(&mut self, outlasts: bool) -> Checked<bool> {
        if !self.come_to_rest().await? {
            return Ok(false);
        }
        let chosen = self.draw_id_window();
        let mut first = settings(Protection::Encrypted, Keeping::Always).private(true);
        first.id_window = chosen;
        let subject = self.own_room(User::Ada, first).await?;
        let mut room = IdRoom { subject, window: chosen.unwrap_or(MESSAGE_ID_LIFETIME), remembered: BTreeMap::new() };

        for _ in 0..EVENT_COUNT {
            if self.random.below(3) == 0 {
                let chosen = self.draw_id_window();
                Box::pin(self.choose_id_window(&mut room, chosen)).await?;
            } else {
                let id = self.random.below(ID_COUNT);
                Box::pin(self.publish_under_id(&mut room, id)).await?;
            }
        }

        if outlasts {
            Box::pin(self.choose_id_window(&mut room, Some(MESSAGE_ID_LIFETIME_MIN))).await?;
            sleep(MESSAGE_ID_LIFETIME_MIN + EXPIRY_LAG).await;
            room.remembered.clear();
            // A longer window brings no id back.
            Box::pin(self.choose_id_window(&mut room, Some(MESSAGE_ID_LIFETIME))).await?;
            for id in (0..ID_COUNT).chain(0..ID_COUNT) {
                Box::pin(self.publish_under_id(&mut room, id)).await?;
            }
        }
        self.remove_own_room(User::Ada, &room.subject).await?;
        Ok(true)
    }

    fn draw_id_window(&mut self) -> Option<Duration> {
        WINDOWS.get(self.random.below(WINDOWS.len() as u64 + 1) as usize).copied()
    }

    /// Changes the room's settings. Without a `chosen` window, the room must keep its own.
    async fn choose_id_window(&self, room: &mut IdRoom, chosen: Option<Duration>) -> Checked {
        let mut wanted = RoomSettings::new(settings(Protection::Encrypted, Keeping::Always).policy);
        wanted.id_window = chosen;
        self.ask(User::Ada, Wish::Keep(room.subject.to_string(), wanted));
        let admin = self.bus(User::Ada);
        admin.client().update_room_with(&room.subject, |_| wanted).await?;

        room.window = chosen.unwrap_or(room.window);
        let found = Duration::from_millis(api!(admin.room(room.subject.as_str())).await?.id_window_ms);
        ensure!(Kept, found == room.window, "the id window is {found:?}, expected {:?}", room.window);
        Ok(())
    }

    async fn publish_under_id(&self, room: &mut IdRoom, id: u64) -> Checked {
        let outbox = self.bus(User::Ada).outbox(room.subject.as_str())?;
        let Ack { sequence, duplicate, .. } = outbox.send(Message::new("same").with_id(id.to_string())).await?;

        let first = room.remembered.insert(id, sequence);
        let is_right = first.map_or(!duplicate, |first| duplicate && sequence == first);
        ensure!(Counts, is_right, "id {id} got {sequence:?} (duplicate: {duplicate}), and was known at {first:?}");
        Ok(())
    }
}
