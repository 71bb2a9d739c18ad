//! The consumer of a worker, in one room or in all rooms of a filter: its creation and its backlog.

use unibus_macros::compiled_once;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{Consumer, ConsumerSettings, Rate};

use super::parse_consumer_name;
use super::rooms_consumer::is_consumer_gone;
use crate::bus::{invalid_error, parse_room_id};
use crate::{ConsumerUpdate, Error, ErrorCode, Start, Unibus};

/// The settings for [`Unibus::ensure_consumer`]. By default, a new consumer begins with the earliest message.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct ConsumerSetup {
    start: Option<Start>,
    key: String,
    settings: ConsumerSettings,
    rate: Option<Rate>,
}

impl ConsumerSetup {
    /// Sets the start of a new consumer. One over a wildcard can start only at the earliest or the latest message.
    pub fn start(self, start: Start) -> Self {
        Self { start: Some(start), ..self }
    }

    /// Makes a new consumer deliver the jobs that have the same value of this header one after another.
    pub fn key(self, header: &str) -> Self {
        Self { key: header.into(), ..self }
    }

    /// Sets the consumer's settings. Fields that are 0 keep their current or default values.
    pub fn settings(self, settings: ConsumerSettings) -> Self {
        Self { settings, ..self }
    }

    /// Limits the deliveries in each room, for all workers together. A count of 0 removes the limit.
    pub fn rate(self, rate: Rate) -> Self {
        Self { rate: Some(rate), ..self }
    }
}

/// Counts of a consumer's unfinished jobs, by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// Number of jobs that no worker has had yet.
    pub undelivered: u64,
    /// Number of jobs that workers currently hold.
    pub running: u64,
    /// Number of jobs that wait to be delivered again.
    pub waiting: u64,
    /// Number of dead letters.
    pub dead: u64,
    /// Number of jobs that were set aside, because they are from outside the membership and cannot be decrypted.
    pub set_aside: u64,
}

pub(super) fn parse_filter(rooms: &str) -> Result<SubjectFilter, Error> {
    rooms.parse().map_err(|why| invalid_error(&format!("filter {rooms:?}"), why))
}

#[compiled_once]
impl Unibus {
    /// Creates the consumer of a room or a filter unless it exists. An existing consumer keeps its position, and the
    /// settings that are not given. The error is `FORBIDDEN` if another user has created it and it is not shared with this
    /// user. If the bus [names an owner](Self::with_consumers_of), the call changes nothing, and fails if settings are given.
    ///
    /// Cancel safe: a cancelled call may have taken effect, and can be repeated.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
    /// bus.ensure_consumer("orders.>", "billing", unibus_client::ConsumerSetup::default().key("customer")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn ensure_consumer(&self, rooms: &str, name: &str, setup: ConsumerSetup) -> Result<(), Error> {
        let filter = parse_filter(rooms)?;
        let name = parse_consumer_name(name)?;
        let ConsumerSetup { start, key, settings, rate } = setup;
        let start = start.unwrap_or(Start::Earliest);

        if let Some(owner) = self.client.consumers_of() {
            let is_unchanged = key.is_empty() && rate.is_none() && settings == ConsumerSettings::default();
            let why = "found settings together with an owner; leave out the owner, or the settings";
            return if is_unchanged { Ok(()) } else { Err(invalid_error(&format!("consumer {name} of {owner}"), why)) };
        }

        if let Some(room) = filter.as_subject() {
            if let Some(rate) = rate {
                self.client.check_consumer_rate(&name, rate)?;
            }
            self.client.change_ordered_consumer(&room, &name, &key, settings, Some(start), false).await?;
            if let Some(rate) = rate {
                self.client.set_consumer_rate(&room, &name, rate).await?;
            }
            return Ok(());
        }

        if !matches!(start, Start::Earliest | Start::Latest) {
            return Err(invalid_error(
                &format!("consumer {name} over {filter}"),
                "expected the start `earliest` or `latest`",
            ));
        }
        let update = ConsumerUpdate::default().settings(settings).key(&key).earliest(matches!(start, Start::Earliest));
        self.client.put_filter_consumer(&filter, &name, rate.into_iter().fold(update, ConsumerUpdate::rate)).await
    }

    /// Counts the unfinished jobs of a consumer. A wildcard takes one call for each of its rooms. The error is
    /// `CONSUMER_NOT_FOUND` if there are rooms, and none of them has that consumer.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
    /// println!("{} jobs are new", bus.backlog("orders.>", "billing").await?.undelivered);
    /// # Ok(()) }
    /// ```
    pub async fn backlog(&self, rooms: &str, name: &str) -> Result<Backlog, Error> {
        let mut backlog = Backlog::default();
        for consumer in self.list_consumers_named(rooms, name).await? {
            backlog.undelivered += consumer.undelivered;
            backlog.running += u64::from(consumer.unacked.saturating_sub(consumer.waiting));
            backlog.waiting += u64::from(consumer.waiting);
            backlog.dead += u64::from(consumer.dead);
            backlog.set_aside += consumer.set_aside;
        }
        Ok(backlog)
    }

    /// Returns the state of a consumer in each room that has it.
    pub(super) async fn list_consumers_named(&self, rooms: &str, name: &str) -> Result<Vec<Consumer>, Error> {
        let filter = parse_filter(rooms)?;
        let name = parse_consumer_name(name)?;
        let not_found = |place: String| {
            let of_owner = self.client.consumers_of().map(|owner| format!(" of {owner}")).unwrap_or_default();
            Error::new(ErrorCode::ConsumerNotFound, format!("{place}: found no consumer {name}{of_owner}"))
        };

        if let Some(room) = filter.as_subject() {
            let found = self.client.find_consumer(&room, &name).await?;
            return Ok(vec![found.ok_or_else(|| not_found(format!("room {room}")))?]);
        }

        let mut stored = self.client.list_rooms(Some(&filter)).await?;
        stored.retain(|room| room.policy.is_some_and(|policy| policy.persist));
        let mut found = Vec::new();
        let mut has_rooms = false;
        let mut refusal = None;
        for room in stored {
            match self.client.find_consumer(parse_room_id(&room)?, &name).await {
                Err(error) if error.code == ErrorCode::Forbidden => refusal = Some(error),
                Err(error) if is_consumer_gone(&error) => {}
                listed => {
                    has_rooms = true;
                    found.extend(listed?);
                }
            }
        }
        if found.is_empty() && (has_rooms || refusal.is_some()) {
            return Err(refusal.unwrap_or_else(|| not_found(format!("the rooms of {filter}"))));
        }
        Ok(found)
    }
}
