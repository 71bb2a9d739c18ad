//! Consumers over filters. The cluster gives each matching room a consumer of the same name, including rooms that are
//! created later.

use std::time::Duration;

use unibus_macros::compiled_once;
use unibus_proto::id::{ConsumerName, Handle, RoomId};
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1;
use unibus_proto::v1::change_filter_request::Kind;

use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode};

unary!(wait change_filter, "WorkService/ChangeFilter", v1::ChangeFilterRequest, v1::ChangeFilterResponse);
unary!(read list_filters, "WorkService/ListFilters", v1::ListFiltersRequest, v1::ListFiltersResponse);
unary!(wait find_work, "WorkService/FindWork", v1::FindWorkRequest, v1::FindWorkResponse);

/// The changes to make to a consumer that covers all rooms of a subject filter. The default changes nothing.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct ConsumerUpdate {
    change: v1::ConsumerChange,
    key_header: String,
    from_latest: bool,
}

impl ConsumerUpdate {
    /// Changes the consumer's settings. Fields that are 0 keep their current values.
    pub fn settings(mut self, settings: v1::ConsumerSettings) -> Self {
        self.change.settings = Some(settings);
        self
    }

    /// Limits the deliveries in each room, for all workers together. A count of 0 removes the limit.
    pub fn rate(mut self, rate: v1::Rate) -> Self {
        self.change.rate = Some(rate);
        self
    }

    /// Pauses or resumes the deliveries.
    pub fn paused(mut self, paused: bool) -> Self {
        self.change.paused = Some(paused);
        self
    }

    /// Shares the consumer with these users, who replace those it was shared with before.
    pub fn share_with(mut self, users: &[Handle]) -> Self {
        self.change.sharing = Some(v1::Sharing { users: users.iter().map(Handle::to_string).collect() });
        self
    }

    /// Sets whether the consumer also extends to work queues outside its filter, when its user becomes a member or an
    /// admin of one. In such a room, the consumer begins with the waiting jobs.
    pub fn joins_queues(mut self, joins: bool) -> Self {
        self.change.joins_queues = Some(joins);
        self
    }

    /// Makes a new consumer keep messages in order by the value of this header.
    pub fn key(self, header: &str) -> Self {
        Self { key_header: header.into(), ..self }
    }

    /// Sets whether a new consumer reads existing rooms from their first message, as it does by default, or after their
    /// newest one.
    pub fn earliest(self, from_earliest: bool) -> Self {
        Self { from_latest: !from_earliest, ..self }
    }
}

#[compiled_once]
impl Client {
    /// Creates or changes a consumer over a filter. Each stored room that the filter selects and that the user may read
    /// gets a consumer of this name; later rooms have it from their first message on. Consumers that exist already keep
    /// their positions. Safe to repeat, and to be repeated after an error, which may leave some rooms unchanged.
    #[doc(hidden)]
    pub async fn put_filter_consumer(
        &self,
        filter: &SubjectFilter,
        name: &ConsumerName,
        update: ConsumerUpdate,
    ) -> Result<(), Error> {
        self.change_filter(Kind::Put, filter, name, update).await
    }

    /// Like [`put_filter_consumer`](Self::put_filter_consumer), but creates nothing.
    #[doc(hidden)]
    pub async fn update_filter_consumer(
        &self,
        filter: &SubjectFilter,
        name: &ConsumerName,
        update: ConsumerUpdate,
    ) -> Result<(), Error> {
        self.change_filter(Kind::Change, filter, name, update).await
    }

    /// Removes the consumers of this name from the rooms of a filter, together with the consumers over this filter or
    /// narrower ones. A room keeps its consumer if another filter of that name still selects it. It is no error if
    /// there is nothing to remove.
    #[doc(hidden)]
    pub async fn remove_filter_consumer(&self, filter: &SubjectFilter, name: &ConsumerName) -> Result<(), Error> {
        self.change_filter(Kind::Remove, filter, name, ConsumerUpdate::default()).await
    }

    /// Lists the user's consumers that cover a subject filter.
    #[doc(hidden)]
    pub async fn filter_consumers(&self) -> Result<Vec<v1::FilterConsumer>, Error> {
        Ok(self.core.list_filters(&self.core.target(Target::Any), v1::ListFiltersRequest {}).await?.consumers)
    }

    /// Combines the same-named consumers of single rooms into a consumer over `filter`, unless that exists.
    pub(crate) async fn adopt_filter(&self, filter: &SubjectFilter, name: &ConsumerName) -> Result<(), Error> {
        if self.consumers_of.is_some() {
            return Ok(());
        }
        self.change_filter(Kind::Adopt, filter, name, ConsumerUpdate::default()).await
    }

    /// Waits up to `wait` for rooms in which a fetch would probably find a message, and returns them. The rooms in
    /// `parked`, which the worker temporarily skips, are left out.
    pub(crate) async fn find_work(
        &self,
        filter: &SubjectFilter,
        name: &ConsumerName,
        parked: &[RoomId],
        worker_id: u64,
        wait: Duration,
    ) -> Result<Vec<RoomId>, Error> {
        let wait = wait.min(self.core.config.attempt_timeout.min(self.core.config.patience) / 2);
        let wait_ms = wait.as_micros().div_ceil(1_000) as u64;
        let parked_room_ids = parked.iter().map(|room| room.to_bytes()).collect();
        let request = v1::FindWorkRequest {
            filter: filter.to_string(),
            name: self.consumer_name(name),
            wait_ms,
            parked_room_ids,
            worker_id,
        };
        let found = self.core.find_work(&self.core.target(Target::Any), request).await?;
        Ok(found.room_ids.iter().filter_map(|id| RoomId::from_bytes(id).ok()).collect())
    }

    async fn change_filter(
        &self,
        kind: Kind,
        filter: &SubjectFilter,
        name: &ConsumerName,
        update: ConsumerUpdate,
    ) -> Result<(), Error> {
        if let Some(user) = self.consumers_of() {
            let message = format!(
                "consumer {name} of {user}: found an owner together with a filter; leave out the owner, or name a room"
            );
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        if let Some(rate) = update.change.rate {
            self.check_consumer_rate(name, rate)?;
        }
        let request = v1::ChangeFilterRequest {
            filter: filter.to_string(),
            name: name.to_string(),
            kind: kind.into(),
            change: Some(update.change),
            key_header: update.key_header,
            from_earliest: !update.from_latest,
        };
        self.core.change_filter(&self.core.target(Target::Any), request).await.map(drop)
    }
}
