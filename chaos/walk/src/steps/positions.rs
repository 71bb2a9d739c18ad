//! Saved positions: one never names another message, whatever has happened to its room.

use unibus_client::{Entry, PageStart};

use crate::coverage::api;
use crate::model::number_of;
use crate::route::{Place, User};
use crate::site::now;
use crate::verdict::{Checked, ensure};
use crate::world::{Bookmark, World};

impl World {
    pub async fn bookmark(&mut self, place: Place) -> Checked<bool> {
        let reader = self.bus(User::Ada).reader();
        let mut page = self.site.insist(async || reader.page(place.name(), PageStart::Last, 1).await).await?;
        let Some(opened) = page.messages.pop() else { return Ok(false) };
        let position = page.position_of(&opened.message);
        self.bookmarks.insert(place, Bookmark { message: opened.message, position, restores: self.restores });
        Ok(true)
    }

    pub async fn reply(&mut self, user: User, place: Place) -> Checked<bool> {
        let bookmark = self.bookmarks.get(&place).filter(|_| self.model.may_read(user, place));
        let Some(Bookmark { message, position, restores }) = bookmark.cloned() else { return Ok(false) };
        let Some(number) = number_of(&message) else { return Ok(false) };
        let bus = self.bus(user);
        let question = self.model.room(place).messages.get(&number);
        let is_lost = question.is_none();
        // A delayed message may fire again elsewhere. A second restore may lose the history of the position.
        let is_kept = question.is_some_and(|sent| restores == self.restores || restores == 0 && !sent.is_delayed);

        let read = self.site.insist(async || bus.reader().read_at(place.name(), position.into()).await).await;
        if let Ok(Entry::Message(opened)) = &read {
            ensure!(Kept, opened.message.time_ms == message.time_ms, "{position} names another message: {opened:?}");
        }
        if is_kept {
            self.site.insist(async || api!(bus.check_kept(position)).await).await?;
        }

        let began = now();
        let sent = self.compose(user, place);
        let send = async || {
            let reply = sent.message().replying_at(&message, position);
            bus.publisher(place.name()).await?.send_with_id(sent.number.to_string(), reply).await
        };
        match self.site.insist(send).await {
            Ok(ack) => {
                ensure!(Kept, !is_lost, "a reply to the lost message at {position} was stored");
                self.record(place, sent, &Ok(ack.sequence.0)).map(|()| true)
            }
            Err(error) => self.judge(place, is_kept && self.model.may_publish(user, place), began, error).await,
        }
    }
}
