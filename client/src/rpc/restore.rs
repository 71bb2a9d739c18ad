//! Calls about restores of the cluster: finding where a restore has cut a room's timeline, and reading the
//! signed notices that confirm restores. Also restores a single room and its consumers from a backup.

use unibus_macros::compiled_once;
use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::limits::BATCH_MESSAGES_MAX;
use unibus_proto::position::Sequence;
use unibus_proto::v1;
use unibus_proto::v1::restore_consumer_request::Step;
use unibus_proto::v1::restore_room_request::Step as RoomStep;

use crate::transport::nodes::Target;
use crate::transport::platform::random;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode, Position, RoomKey};

unary!(read find_cut, "RestoreService/FindCut", v1::FindCutRequest, v1::FindCutResponse);
unary!(restore_consumer, "RestoreService/RestoreConsumer", v1::RestoreConsumerRequest, v1::RestoreConsumerResponse);
unary!(restore_room, "RestoreService/RestoreRoom", v1::RestoreRoomRequest, v1::RestoreRoomResponse);
unary!(read restores_list, "RestoreService/ListRestores", v1::ListRestoresRequest, v1::ListRestoresResponse);

#[compiled_once]
impl Client {
    /// Returns the first sequence of a room that may name another entry than it did in an earlier `history`, or `None`
    /// if the cluster was not restored since.
    ///
    /// A program that saves a sequence should save [`v1::Room::history`] with it, as read before the subscription
    /// began. It then resumes at the saved sequence or at the cut, whichever is lower.
    #[doc(hidden)]
    pub async fn find_cut(&self, room: impl Into<RoomKey>, history: u64) -> Result<Option<Sequence>, Error> {
        Ok(self.fetch_restore_cut(room.into(), history, None).await?.sequence.map(Sequence))
    }

    /// Returns the room's first lost sequence if a restore or a rollback has lost the entry at `position`, and
    /// otherwise `None`.
    pub(crate) async fn cut_before(&self, position: Position) -> Result<Option<Sequence>, Error> {
        let found =
            self.fetch_restore_cut(position.room_id.into(), position.history, Some(position.sequence.0)).await?;
        let cut = if found.is_history_unknown { Some(1) } else { found.sequence };
        Ok(cut.map(Sequence).filter(|cut| *cut <= position.sequence))
    }

    async fn fetch_restore_cut(
        &self,
        room: RoomKey,
        history: u64,
        sequence: Option<u64>,
    ) -> Result<v1::FindCutResponse, Error> {
        let request = v1::FindCutRequest { room: Some(room.wire()), history, sequence };
        match self.core.find_cut(&self.core.target(Target::Any), request).await {
            Err(error) if error.code == ErrorCode::VersionSkew => Ok(v1::FindCutResponse::default()),
            found => found,
        }
    }

    /// Returns the time of the cluster's last restore or recovery, in milliseconds since the Unix epoch.
    #[doc(hidden)]
    pub async fn last_restore_ms(&self) -> Result<Option<u64>, Error> {
        Ok(Some(self.list_restores().await?.history).filter(|history| *history > 0))
    }

    /// Returns a random producer id.
    #[doc(hidden)]
    pub fn new_producer_id(&self) -> ProducerId {
        ProducerId(random(&self.core.platform))
    }

    /// Returns how far a room has been filled from a backup, or `None` if it is no copy. Only for admins of the room.
    #[doc(hidden)]
    pub async fn room_copy(&self, room: RoomId) -> Result<Option<v1::RoomCopy>, Error> {
        self.send_room_restore_step(room, RoomStep::Unspecified, None, Vec::new()).await
    }

    /// Begins to fill a new room from a backup, or continues an incomplete copy, and returns its progress. Until
    /// [`finish_room_copy`](Self::finish_room_copy), only the producer of `copy` can publish there.
    #[doc(hidden)]
    pub async fn begin_room_copy(&self, room: RoomId, copy: v1::RoomCopy) -> Result<v1::RoomCopy, Error> {
        let copy = self.send_room_restore_step(room, RoomStep::Begin, Some(copy), Vec::new()).await?;
        copy.ok_or_else(|| Error::new(ErrorCode::VersionSkew, "restore a room: the node's response contains no copy"))
    }

    /// Makes an incomplete copy remember message ids, which must be in the order of their age. Safe to repeat.
    #[doc(hidden)]
    pub async fn restore_ids(&self, room: RoomId, ids: &[v1::SavedId]) -> Result<(), Error> {
        for page in ids.chunks(BATCH_MESSAGES_MAX) {
            self.send_room_restore_step(room, RoomStep::Ids, None, page.to_vec()).await?;
        }
        Ok(())
    }

    /// Completes the copy of a room, so that its members can publish. Safe to repeat.
    #[doc(hidden)]
    pub async fn finish_room_copy(&self, room: RoomId) -> Result<(), Error> {
        self.send_room_restore_step(room, RoomStep::Finish, None, Vec::new()).await.map(drop)
    }

    async fn send_room_restore_step(
        &self,
        room: RoomId,
        step: RoomStep,
        copy: Option<v1::RoomCopy>,
        ids: Vec<v1::SavedId>,
    ) -> Result<Option<v1::RoomCopy>, Error> {
        let request = v1::RestoreRoomRequest { room: Some(RoomKey::from(room).wire()), step: step.into(), copy, ids };
        Ok(self.core.restore_room(&self.core.target(Target::Any), request).await?.copy)
    }

    /// Creates a consumer from a backup in the restored copy of its room, and keeps it paused until
    /// [`restore_consumer`](Self::restore_consumer). Returns whether the consumer now waits for that call.
    ///
    /// An existing consumer stays as it is, unless `replaces` is set and no restore has created it. Only for admins of
    /// the room.
    #[doc(hidden)]
    pub async fn hold_consumer(&self, room: RoomId, saved: &v1::SavedConsumer, replaces: bool) -> Result<bool, Error> {
        let consumer = v1::SavedConsumer { jobs: Vec::new(), ..saved.clone() };
        self.send_consumer_restore_step(room, consumer, if replaces { Step::Replace } else { Step::Hold }).await
    }

    /// Sets the position and the jobs of a [paused](Self::hold_consumer) consumer, and lets it run. The sequences in
    /// `saved` must be those of the restored room. Safe to repeat.
    #[doc(hidden)]
    pub async fn restore_consumer(&self, room: RoomId, saved: &v1::SavedConsumer) -> Result<(), Error> {
        let bare = v1::SavedConsumer { jobs: Vec::new(), ..saved.clone() };
        for jobs in saved.jobs.chunks(BATCH_MESSAGES_MAX) {
            let next_sequence = jobs.last().map_or(0, |last| last.sequence.saturating_add(1)).min(saved.next_sequence);
            let page = v1::SavedConsumer { next_sequence, jobs: jobs.to_vec(), ..bare.clone() };
            self.send_consumer_restore_step(room, page, Step::Advance).await?;
        }
        self.send_consumer_restore_step(room, bare, Step::Finish).await.map(drop)
    }

    async fn send_consumer_restore_step(
        &self,
        room: RoomId,
        consumer: v1::SavedConsumer,
        step: Step,
    ) -> Result<bool, Error> {
        let room = Some(RoomKey::from(room).wire());
        let request = v1::RestoreConsumerRequest { room, consumer: Some(consumer), step: step.into() };
        Ok(self.core.restore_consumer(&self.core.target(Target::Any), request).await?.is_held)
    }

    /// Returns the notices of restores that carry a valid signature of the cluster's certificate authority for clients.
    pub(crate) async fn fetch_verified_restore_notices(&self) -> Result<Vec<v1::RestoreNotice>, Error> {
        let mut notices = self.list_restores().await?.notices;
        notices.retain(|notice| self.has_authority_signature(notice));
        Ok(notices)
    }

    /// Returns the notice of the cluster's last restore according to the nodes, if it has one.
    pub(crate) async fn last_restore_notice(&self) -> Result<Option<v1::RestoreNotice>, Error> {
        let listed = self.list_restores().await?;
        Ok(listed.notices.into_iter().find(|notice| notice.history == listed.history))
    }

    async fn list_restores(&self) -> Result<v1::ListRestoresResponse, Error> {
        self.core.restores_list(&self.core.target(Target::Any), v1::ListRestoresRequest {}).await
    }

    fn has_authority_signature(&self, notice: &v1::RestoreNotice) -> bool {
        let signed = notice.signed_bytes(self.cluster_id());
        notice.signatures.iter().any(|signature| self.core.platform.is_signed_by_authority(&signed, signature))
    }
}
