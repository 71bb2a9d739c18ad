//! One write of a key, a lock or a schedule, with its conditions.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use unibus_host::warning::WarningCode;
use unibus_proto::envelope::{IdKind, is_readable};
use unibus_proto::v1::timetable::Times;
use unibus_proto::v1::{
    ContentMatch, Fence, Header, StateContent, StateEntry, StateKind, StateTerms, WriteOutcome, WriteStateRequest,
    WriteStateResponse,
};
use unibus_proto::validate::check_write;

use super::resume::CLOCK_SKEW_MAX_MS;
use super::when::stable_description;
use super::{RoomState, StateError, When};
use crate::e2e::ValueRank;
use crate::e2e::digest::{Digester, hash_messages};
use crate::message::publication::millis_rounded_up;
use crate::rpc::verdict::reused_id_error;
use crate::{Comparison, Delayed, Error, ErrorCode, Message, MessageId};

/// A write of a key, a lock or a schedule, which is sent when it is awaited. The SDK retries it at other nodes, and it
/// is applied at most once.
#[must_use = "a write does nothing unless it is awaited"]
pub struct Write {
    state: RoomState,
    request: WriteStateRequest,
    terms: StateTerms,
    /// The headers that the caller has set for a schedule's messages. They move into `terms`, the part that is sent,
    /// once the position in a reply header has been checked.
    headers: Vec<Header>,
    /// The new value; `None` deletes the entry.
    body: Option<Bytes>,
    ttl: Option<Duration>,
    id: Option<MessageId>,
    /// True if the name stands for the id, so that an entry with this name is an earlier put of the same message.
    is_named_by_id: bool,
}

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The revision of the change; 0 if there was nothing to delete.
    pub revision: u64,
    /// The time at which the key expires, or the schedule fires first, in milliseconds since the Unix epoch.
    pub due_ms: Option<u64>,
    /// Set if the room already knew the write's [id](Write::id). Nothing has changed then, and the other fields
    /// describe the first put.
    pub duplicate: Option<Comparison>,
    /// The verdict on a write with an id, which equals `duplicate`.
    pub content: Option<Comparison>,
    /// True if the key had an expiry, which this put has removed. The SDK also raises the warning `EXPIRY_REMOVED`.
    pub has_removed_expiry: bool,
}

impl Write {
    pub(super) fn new(state: RoomState, kind: StateKind, name: &str, body: Option<Bytes>) -> Self {
        let room_id = state.inner.room.to_bytes();
        let request =
            WriteStateRequest { room_id, kind: kind.into(), name: name.into(), ..WriteStateRequest::default() };
        Self {
            state,
            request,
            terms: StateTerms::default(),
            headers: Vec::new(),
            body,
            ttl: None,
            id: None,
            is_named_by_id: false,
        }
    }

    pub(super) fn with_times(mut self, when: When) -> Self {
        self.terms.timetable = Some(when.0);
        self
    }

    /// Writes only if the entry has this revision. With 0, it writes only if the entry is absent.
    pub fn if_revision(mut self, revision: u64) -> Self {
        self.request.if_revision = Some(revision);
        self
    }

    /// Writes only if the entry is absent.
    pub fn if_absent(self) -> Self {
        self.if_revision(0)
    }

    /// Writes only while a lock of the same room is held with this token.
    pub fn fence(mut self, fence: Fence) -> Self {
        self.request.fence = Some(fence);
        self
    }

    /// Removes the key after this time. A later put replaces the expiry with its own or with none, unless it
    /// [keeps](Self::keep_expiry) it.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Changes only the value of a key, which expires at the same time as before, or stays permanent. An absent key
    /// fails with [`StateError::ConditionFailed`], so that a key which has just expired does not come back for ever.
    pub fn keep_expiry(mut self) -> Self {
        self.request.keep_expiry = true;
        self
    }

    /// Keeps the expiry of a key whose time to live this device has verified, and signs only that time to live.
    pub(super) fn keep_verified_expiry(mut self, ttl: Duration) -> Self {
        self.terms.ttl_ms = millis_rounded_up(ttl);
        self.keep_expiry()
    }

    /// Takes the headers and the id of its messages from a stored schedule, without checking them again.
    pub(super) fn with_labels_of(mut self, stored: &StateEntry) -> Self {
        let terms = stored.terms().cloned().unwrap_or_default();
        self.terms.headers = terms.headers;
        self.terms.id = terms.id;
        self
    }

    /// Adds a header to the messages of a schedule. The put checks the position of a [reply](crate::headers::REPLY_TO).
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push(Header { name: name.into(), value: value.into() });
        self
    }

    /// Gives the put of a schedule an id. The put is dropped as a duplicate if the room remembers that id, which it
    /// does even after the schedule has fired or was removed. These ids are separate from the ids of published
    /// messages.
    ///
    /// The nodes compare the name, the headers, the body and the times, except for the length of a delay. Other content
    /// fails with `ID_REUSED`, unless the id [keeps the first](MessageId::keep_first). In an encrypted room, the nodes
    /// can compare only the puts of one device.
    pub fn id(mut self, id: impl Into<MessageId>) -> Self {
        let id = id.into();
        self.request.id = Some(id.0.clone());
        self.id = Some(id);
        self
    }

    /// Gives the put of a delayed message the id from which its name was derived. It never replaces a waiting message.
    pub(super) fn named_by_id(mut self, id: MessageId) -> Self {
        self.terms.id = id.0.shown();
        Self { is_named_by_id: true, ..self.id(id).if_absent() }
    }

    /// If a header says which message the scheduled message replies to, checks that no restore has lost that message,
    /// and replaces its position with a plain sequence. That is safe because a later restore that keeps the schedule
    /// also keeps the messages before it.
    async fn resolve_reply_header(&mut self) -> Result<(), Error> {
        let mut message = Message { headers: std::mem::take(&mut self.headers), body: Bytes::new() };
        Box::pin(self.state.inner.client.check_reply(self.state.room_id(), &message)).await?;
        message.take_reply_position();
        self.terms.headers.extend(message.without_protocol_headers().headers);
        Ok(())
    }

    /// Adds the digest of the content to the write's id.
    fn attach_digest_to_id(&mut self) {
        let Some(id) = self.id.clone() else { return };
        let client = &self.state.inner.client;
        let room = self.state.room_id();
        let digester = if self.state.is_encrypted() { Digester::secret(client, room) } else { Digester::Public };
        let message = Message { headers: self.terms.headers.clone(), body: self.body.clone().unwrap_or_default() };
        let times = self.terms.timetable.as_ref().map(stable_description).unwrap_or_default();
        // The name of a delayed message depends on the naming key, which the digest of a repeat must not.
        let name = match self.is_named_by_id {
            true => Delayed { due_ms: 0, tag: self.state.unkeyed_tag_of(&id) }.name(),
            false => self.request.name.clone(),
        };
        let hash = hash_messages(&[name.into(), times.into(), message]);
        self.request.id = Some(digester.attach(id, &hash).0);
    }

    /// Sends the write, and returns the nodes' decision. In an error message, the room's id is replaced by its subject,
    /// which is what the caller knows.
    pub(super) async fn send_for_decision(self) -> Result<WriteStateResponse, Error> {
        let state = self.state.clone();
        self.seal_and_send().await.map_err(|error| Error {
            message: error.message.replace(&state.room_id().to_string(), state.subject().as_str()),
            ..error
        })
    }

    /// Returns the time from which a schedule counts, in milliseconds since the Unix epoch. No earlier occurrence
    /// fires, even if the nodes' agreed time is behind.
    async fn schedule_start_ms(&self) -> Result<u64, Error> {
        let core = self.state.core();
        let own_ms = core.signing_ms();
        if self.state.inner.seals.is_none() {
            // Nothing is signed in this room, and the nodes' time keeps a clock that is ahead from holding the schedule back.
            return Ok(own_ms.min(core.cluster_ms()));
        }

        // Readers refuse a firing that is early by the signed time, so a node must not be able to move that time back.
        let times = self.terms.timetable.as_ref().and_then(|timetable| timetable.times.as_ref());
        let counts_from_start = !matches!(times, None | Some(Times::AtMs(_)));
        if counts_from_start && own_ms.saturating_sub(core.cluster_ms()) > CLOCK_SKEW_MAX_MS {
            // The time of the last sign-in is outdated if this machine was suspended since.
            let ahead_ms = own_ms.saturating_sub(self.state.inner.client.node_time_ms().await?);
            if ahead_ms > CLOCK_SKEW_MAX_MS {
                let message = format!(
                    "schedule {:?}: this machine's clock is {} s ahead of the nodes' clocks, expected at most {} s, \
                     because the schedule would be late by that time; nothing was written. Correct the clock that is \
                     wrong, which `date -u` shows here and on the nodes",
                    self.request.name,
                    ahead_ms / 1_000,
                    CLOCK_SKEW_MAX_MS / 1_000
                );
                return Err(Error::new(ErrorCode::Invalid, message));
            }
        }
        Ok(own_ms)
    }

    /// Validates the write, encrypts or signs it if the room requires that, and sends it. It is sealed and sent again
    /// if the room's members or the key's value have changed meanwhile.
    async fn seal_and_send(mut self) -> Result<WriteStateResponse, Error> {
        let name = &self.request.name;
        if self.ttl == Some(Duration::ZERO) {
            return Err(Error::new(
                ErrorCode::Invalid,
                format!("{name:?}: its time to live is 0; give a longer one, or none"),
            ));
        }
        if self.ttl.is_some() && self.request.keep_expiry {
            let message = format!("{name:?}: a put cannot both keep the expiry and set a time to live; leave one out");
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        self.resolve_reply_header().await?;
        self.terms.ttl_ms = self.ttl.map_or(self.terms.ttl_ms, millis_rounded_up);
        if self.request.kind() == StateKind::Schedule {
            self.terms.signed_ms = self.schedule_start_ms().await?;
        }
        self.request.content =
            self.body.clone().map(|body| StateContent { terms: Some(self.terms.clone()), body, ..Default::default() });
        check_write(&self.request).map_err(|reject| Error::new(reject.error_code(), reject.message))?;
        self.attach_digest_to_id();

        let Self { state, request, mut terms, body, id, .. } = self;
        let core = state.core();
        let kind = request.kind();
        let needs_seal = |body: &Bytes| kind != StateKind::Lock || !body.is_empty();
        let (Some(seals), Some(body)) = (&state.inner.seals, body.filter(needs_seal)) else {
            return state.send_with_id(request, id.as_ref()).await;
        };

        let ends = core.platform.now() + core.config.patience;
        if kind == StateKind::Key {
            terms.basis = state.inner.position.load(Ordering::Relaxed);
        }
        let takes_ttl_from_nodes = request.keep_expiry && terms.ttl_ms == 0;
        while core.platform.now() < ends {
            let renewals = seals.renewals();
            let names = match seals.is_encrypted() && (id.is_some() || !terms.headers.iter().all(is_readable)) {
                true => Some(Box::pin(seals.naming_key()).await.map_err(Error::without_effect)?),
                false => None,
            };
            let attempt = async {
                let key = names.as_ref().map(|names| &names.key);
                let sealed = Box::pin(seals.seal(kind, &request.name, terms.clone(), body.clone(), key)).await;
                let content = sealed.map_err(Error::without_effect)?;
                let rank = ValueRank::of(&content);
                let mut request = WriteStateRequest { content: Some(content), ..request.clone() };
                if let Some((key, id)) = key.zip(id.as_ref()) {
                    let digest = request.id.as_ref().and_then(|sent| sent.digest);
                    request.id.insert(key.hash_id(id, IdKind::Schedule).0).digest = digest;
                }
                Ok::<_, Error>((state.send_with_id(request, id.as_ref()).await?, rank))
            };
            match attempt.await {
                // Only the log gives this refusal, and remembers it, so an earlier attempt has not been applied either.
                Err(error) if error.code == ErrorCode::EpochStale => {
                    names.iter().for_each(|names| names.retire());
                    match seals.renew(&terms, renewals).await {
                        Err(error) if error.code != ErrorCode::EpochStale => return Err(error.without_effect()),
                        _ => {}
                    }
                }
                Ok((answer, _)) if answer.outcome() == WriteOutcome::BasisStale => {
                    terms.basis = answer.position;
                    if takes_ttl_from_nodes {
                        terms.ttl_ms = answer.previous_ttl_ms;
                    }
                }
                Ok((answer, rank)) if answer.outcome() == WriteOutcome::Done && kind == StateKind::Key => {
                    state.inner.bases.note(&request.name, rank, terms.ttl_ms > 0);
                    state.save_rollback_protection().await;
                    return Ok(answer);
                }
                answer => return answer.map(|(answer, _)| answer),
            }
        }
        let message = format!(
            "{:?} was not written, because others changed it or the room's members during each attempt; try again",
            request.name
        );
        Err(Error::new(ErrorCode::Overloaded, message))
    }
}

impl RoomState {
    /// Acts on the nodes' comparison `duplicate` of a write of the entry `name` that has an id, and returns that verdict.
    fn judge_write(
        &self,
        name: &str,
        id: &MessageId,
        duplicate: Option<Comparison>,
    ) -> Result<Option<Comparison>, Error> {
        self.inner.client.accept_verdict(self.room_id(), id, duplicate, || self.describe_schedule(name))
    }

    fn describe_schedule(&self, name: &str) -> String {
        format!("the schedule {name:?} of {}", self.subject())
    }

    /// Sends a write that may have an `id`, and acts on the refusal of other content in a plaintext room.
    async fn send_with_id(
        &self,
        mut request: WriteStateRequest,
        id: Option<&MessageId>,
    ) -> Result<WriteStateResponse, Error> {
        let Some(id) = id else { return self.send_write_request(request).await };
        match self.send_write_request(request.clone()).await {
            Err(error) if error.code == ErrorCode::IdReused && id.keeps_first() => {}
            Err(error) if error.code == ErrorCode::IdReused => {
                return Err(reused_id_error(&self.describe_schedule(&request.name)));
            }
            answer => return answer,
        }

        // Without a digest, the nodes have nothing to compare, and repeat their answer to the first put.
        request.id.iter_mut().for_each(|sent| sent.digest = None);
        let answer = self.send_write_request(request).await?;
        Ok(WriteStateResponse { duplicate: answer.duplicate.and(Some(ContentMatch::Different.into())), ..answer })
    }

    async fn send_write_request(&self, request: WriteStateRequest) -> Result<WriteStateResponse, Error> {
        let answer = self.core().write_state(&self.target(), request).await?;
        self.core().nodes().note_leader(self.inner.shard, answer.leader);
        self.note_position(answer.position);
        Ok(answer)
    }

    fn warn_of_removed_expiry(&self, key: &str) {
        self.core().warn(WarningCode::ExpiryRemoved.with(format!(
            "key {key:?} of {} no longer expires, because this put has no time to live; if it should expire, put it \
             again with one; to change only a value, use keep_expiry (keepExpiry in TypeScript), or `kv put` with \
             --ttl keep",
            self.subject()
        )));
    }
}

pub(super) fn unexpected_outcome_error(answer: &WriteStateResponse) -> StateError {
    let message =
        format!("the node answered a write with the unexpected outcome {}; upgrade this client", answer.outcome);
    Error::new(ErrorCode::VersionSkew, message).into()
}

impl IntoFuture for Write {
    type Output = Result<Written, StateError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let name = self.request.name.clone();
            let lock = self.request.fence.as_ref().map(|fence| fence.lock.clone());
            let state = self.state.clone();
            let is_put = self.body.is_some();
            let id = self.id.clone();
            let repeat = self.body.clone().filter(|_| self.is_named_by_id);
            let repeat = repeat.map(|body| Message { headers: self.headers.clone(), body });
            let answer = self.send_for_decision().await?;
            let revision = answer.revision;
            match answer.outcome() {
                WriteOutcome::Done => {
                    let duplicate = answer.duplicate.is_some().then(|| Comparison::of(answer.duplicate()));
                    let due_ms = Some(answer.due_ms).filter(|due_ms| *due_ms > 0);
                    let has_removed_expiry = is_put && answer.previous_ttl_ms > 0 && due_ms.is_none();
                    if has_removed_expiry {
                        state.warn_of_removed_expiry(&name);
                    }
                    let content = match &id {
                        Some(id) => state.judge_write(&name, id, duplicate)?,
                        None => None,
                    };
                    Ok(Written { revision, due_ms, duplicate, content, has_removed_expiry })
                }
                WriteOutcome::ConditionFailed => match id.zip(repeat).filter(|_| revision > 0) {
                    Some((id, repeat)) => Box::pin(state.judge_repeat_of_waiting(&name, revision, &id, repeat)).await,
                    None => Err(StateError::ConditionFailed { name, revision }),
                },
                WriteOutcome::LockLost => Err(StateError::LockLost { name: lock.unwrap_or_default() }),
                _ => Err(unexpected_outcome_error(&answer)),
            }
        })
    }
}
