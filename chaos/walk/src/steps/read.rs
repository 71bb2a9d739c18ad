//! Pages, streams, downloads and subscriptions.

use std::time::Duration;

use futures::TryStreamExt;
use futures::future::join;
use unibus_client::e2e::Refusal;
use unibus_client::{Entry, Error, ErrorCode, Item, PageStart, Received, Start};

use super::publish::file_content;
use crate::coverage::api;
use crate::model::{Fate, Number, Room, Sent, number_of};
use crate::route::{Place, Reading, Scope, User};
use crate::site::{now, sleep};
use crate::verdict::{Checked, ensure};
use crate::world::{Bus, Task, World};

/// The number of messages that are published during a busy read.
const BUSY_MESSAGES: usize = 5;
/// The time in which a subscription must catch up after the faults have ended.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
struct ReadResult {
    messages: Vec<(Received, Option<Refusal>)>,
    /// The room has deleted the next message after the reader had begun.
    is_overtaken: bool,
}

async fn read_into(read: &mut ReadResult, bus: &Bus, place: Place, reading: Reading) -> Result<(), Error> {
    let subscribe = api!(bus.subscribe(place.name())).until_end();
    let mut stream = match reading {
        Reading::Stream => subscribe.from_earliest().await?,
        Reading::Last(count) => subscribe.from_last(count as u64).await?,
        Reading::Pages(count) | Reading::PagesBackwards(count) => {
            let reader = api!(bus.reader());
            let is_forward = reading == Reading::Pages(count);
            let mut start = if is_forward { PageStart::From(Start::Earliest) } else { PageStart::Last };
            loop {
                let page = reader.page(place.name(), start, count).await?;
                start = if is_forward { page.later() } else { page.earlier() };
                let at = if is_forward { read.messages.len() } else { 0 };
                read.messages.splice(at..at, page.messages.into_iter().map(|opened| (opened.message, opened.refusal)));
                if page.at_end {
                    return Ok(());
                }
            }
        }
    };
    while let Some(item) = stream.next_item().await {
        if let (Item::Message(message), refusal) = item? {
            read.messages.push((message, refusal));
        }
    }
    Ok(())
}

async fn read_all(bus: &Bus, place: Place, reading: Reading) -> Result<ReadResult, Error> {
    let mut read = ReadResult::default();
    match Box::pin(read_into(&mut read, bus, place, reading)).await {
        Err(error) if error.code == ErrorCode::OutOfRange && !read.messages.is_empty() => read.is_overtaken = true,
        result => result?,
    }
    Ok(read)
}

impl World {
    pub async fn read(&mut self, user: User, place: Place, reading: Reading, is_busy: bool) -> Checked<bool> {
        let bus = self.bus(user);
        if !self.model.may_read(user, place) {
            let read = self.site.insist(async || read_all(&bus, place, reading).await).await;
            let count = read.map_or(0, |read| read.messages.len());
            ensure!(Access, count == 0, "a stranger has got {count} messages");
            return Ok(false);
        }

        let before = self.model.room(place).clone();
        let began = now();
        let read = match is_busy {
            true => Box::pin(self.read_while_publishing(&bus, place, reading)).await?,
            false => self.site.insist(async || read_all(&bus, place, reading).await).await?,
        };
        let accepted = read.messages.iter().filter(|(_, refusal)| refusal.is_none());
        self.journal.lock().seen.extend(accepted.map(|(message, _)| (user, message.clone())));
        self.audit(place).await?;
        self.check_read(user, place, &read, (&before, began))?;
        self.check_complete(place, reading, &read, &before)?;
        Box::pin(self.download(user, place)).await?;
        Ok(true)
    }

    async fn read_while_publishing(&mut self, bus: &Bus, place: Place, reading: Reading) -> Checked<ReadResult> {
        let admin = self.bus(User::Ada);
        let publisher = self.site.insist(async || admin.publisher(place.name()).await).await?;
        let began = now();
        let all: Vec<_> = (0..BUSY_MESSAGES).map(|_| self.compose(User::Ada, place)).collect();
        let publish = async {
            let mut answers = Vec::new();
            for sent in &all {
                answers.push(publisher.send(sent.message()).await.map(|ack| ack.sequence.0));
            }
            answers
        };
        let (answers, read) = join(publish, self.site.insist(async || read_all(bus, place, reading).await)).await;

        all.into_iter().zip(&answers).try_for_each(|(sent, answer)| self.record(place, sent, answer))?;
        if let Some(error) = answers.into_iter().find_map(Result::err) {
            self.judge(place, true, began, error).await?;
        }
        Ok(read?)
    }

    /// Checks each message that was read, with the room as it was when the read began.
    fn check_read(&self, user: User, place: Place, read: &ReadResult, (before, began): (&Room, Duration)) -> Checked {
        let room = &self.model.rooms[&place];
        let is_ordered = read.messages.is_sorted_by(|(one, _), (next, _)| one.sequence < next.sequence);
        ensure!(Counts, is_ordered, "the sequences do not ascend");

        for (message, refusal) in &read.messages {
            let sequence = message.sequence.0;
            let number = number_of(message).or_else(|| Some(before.stored().get(&sequence)?.number));
            let Some(number) = number else { continue };
            ensure!(Unchanged, room.messages.contains_key(&number), "the refused message {number} is at {sequence}");
            let sent = &room.messages[&number];
            ensure!(Counts, sent.sequence().is_none_or(|it| it == sequence), "{sent:?} is also at {sequence}");
            let was_gone = before.messages.get(&number).is_some_and(|sent| sent.was_gone_at(began));
            ensure!(Access, !was_gone, "{sent:?} was read after its deletion");

            let is_promised = room.promises(user, sent) && sent.sequence().is_some();
            ensure!(Access, refusal.is_none() || !is_promised, "{refusal:?} for {sent:?}");
        }
        Ok(())
    }

    /// Checks that a read has each message that was there all the time.
    fn check_complete(&self, place: Place, reading: Reading, read: &ReadResult, before: &Room) -> Checked {
        let room = &self.model.rooms[&place];
        let found: Vec<_> = read.messages.iter().map(|(message, _)| message.sequence.0).collect();
        if read.is_overtaken {
            ensure!(Progress, found.last() < Some(&room.floor), "OUT_OF_RANGE behind the floor {}", room.floor);
            return Ok(());
        }
        let wanted = if let Reading::Last(count) = reading { count } else { usize::MAX };
        let count_max = wanted.saturating_add((room.head - before.head) as usize);
        ensure!(Counts, found.len() <= count_max, "the last {wanted} messages are {found:?}");

        for (sequence, sent) in room.stored().into_iter().rev().take(wanted) {
            let is_owed = sequence <= before.head && !sent.may_have_expired();
            ensure!(Kept, !is_owed || found.contains(&sequence), "{sent:?} is not among {found:?}");
        }
        Ok(())
    }

    /// Fetches the newest file of a room, or else its newest message, by sequence.
    async fn download(&mut self, user: User, place: Place) -> Checked {
        let bus = self.bus(user);
        let room = &self.model.rooms[&place];
        let readable = room.stored().into_iter().filter(|(_, sent)| room.promises(user, sent));
        let Some((sequence, sent)) = readable.max_by_key(|(_, sent)| sent.file_bytes.is_some()) else { return Ok(()) };
        let sent = sent.clone();
        let download = async || match sent.file_bytes {
            Some(bytes) => {
                let file = api!(bus.get_file(place.name(), sequence)).await?;
                Ok(file.into_stream().try_collect::<Vec<_>>().await?.concat() == file_content(sent.number, bytes))
            }
            None => {
                let entry = api!(bus.read_one(place.name(), sequence)).await?;
                Ok(matches!(entry, Entry::Message(opened) if opened.message.body == sent.message().body))
            }
        };
        let is_intact = self.site.insist(download).await;
        if is_intact != Ok(true) {
            self.audit(place).await?;
            let room = self.model.room(place);
            // A tick can run out of rows between the parts of a finished job and its message.
            let is_going = room.has_been_queue && room.first_entry_of(sequence, &sent) < room.floor;
            let is_deleted = is_going || room.messages[&sent.number].fate == Fate::Deleted;
            ensure!(Kept, is_deleted || sent.may_have_expired(), "fetching {sent:?} gave {is_intact:?}");
        }
        Ok(())
    }

    pub async fn subscribe(&mut self, user: User, place: Place, scope: Scope) -> Checked<bool> {
        if !self.model.may_read(user, place) {
            return Ok(false);
        }
        let bus = self.bus(user);
        let mut messages = self.site.insist(async || bus.subscribe(scope.rooms(place)).content_max(0).await).await?;
        let mut task = Task::new(place, scope, false);
        for room in self.model.rooms.values() {
            task.barred.extend(room.stored().values().map(|sent| sent.number));
            task.older_rooms.extend((scope == Scope::Filter).then_some(room.id));
        }
        let progress = task.progress.clone();
        let journal = self.journal.clone();
        self.program(user).spawn(task, async move {
            while let Some(message) = messages.next().await {
                match message {
                    Ok(message) => {
                        progress.lock().delivered.extend(number_of(&message));
                        journal.lock().seen.push((user, message));
                    }
                    Err(error) if error.refusal().is_some() || error.cut().is_some() => {}
                    Err(error) if error.is_transient() => sleep(Duration::from_millis(200)).await,
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        });
        Ok(true)
    }

    /// Checks that subscriptions and workers still run, and that the subscriptions catch up.
    pub async fn check_tasks(&mut self) -> Checked {
        let deadline = now() + CATCH_UP_TIMEOUT;
        loop {
            for place in self.model.places() {
                self.audit(place).await?;
            }
            let mut tasks = self.programs.iter().flat_map(|(user, it)| it.tasks.iter().map(|task| (*user, task)));
            match tasks.try_for_each(|(user, task)| self.check_task(user, task)) {
                Err(_) if now() < deadline => sleep(Duration::from_secs(1)).await,
                checked => return checked,
            }
        }
    }

    fn check_task(&self, user: User, task: &Task) -> Checked {
        let progress = task.progress.lock();
        let kind = if task.is_worker { "worker" } else { "subscription" };
        let name = format!("the {kind} of {user:?} for {}", task.scope.rooms(task.place));
        // A restore takes positions and members back.
        let barred = progress.delivered.iter().find(|number| task.barred.contains(number) && self.restores == 0);
        ensure!(Access, barred.is_none(), "{name} has delivered the old message {barred:?}");
        if task.may_end {
            return Ok(());
        }
        if let Some(error) = &progress.ended {
            let is_overtaken = !task.is_worker && error.code == ErrorCode::OutOfRange;
            ensure!(Progress, is_overtaken, "{name} has ended: {error}");
            return Ok(());
        }

        let find = |(place, number): &(Place, Number)| self.model.rooms.get(place)?.messages.get(number);
        let is_kept = |sent: &&Sent| sent.sequence().is_some() && !sent.may_have_expired();
        for sent in task.owed.iter().filter_map(find).filter(is_kept) {
            let count = progress.delivered.iter().filter(|number| **number == sent.number).count();
            ensure!(Access, count == 1, "{name} has delivered {count} times: {sent:?}");
        }
        Ok(())
    }
}
