//! Answers the calls with which the SDK reads messages, files and keys, from the contents of a backup. It verifies no
//! signature and decrypts nothing, because the SDK does both as it does for a node.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use prost::Message;
use tokio::sync::mpsc;
use unibus_client::internal::{SavedAnswers, SavedCluster};
use unibus_client::{Error, ErrorCode};
use unibus_machine::Machine;
use unibus_proto::delivery::DeliveryBatch;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::RoomId;
use unibus_proto::limits::{PAGE_BYTES_MAX, PAGE_DEFAULT, TOKEN_LIFETIME_MAX};
use unibus_proto::v1::subscribe_response::Item;
use unibus_proto::v1::{self, Delivery, page_request, room_ref, start_from};

use super::contents::{BackupContents, LoadedRoom};
use super::index::{IndexedTimeline, is_message};
use crate::base::exit::Failure;
use crate::base::time::now_ms;

/// Size in bytes at which a subscription's batch is sent. Only a few batches are in memory at a time.
const BATCH_BYTES: usize = 256 << 10;

type Result<T> = std::result::Result<T, Error>;
type Responses = mpsc::Sender<Result<Bytes>>;

/// Returns the stand-in for a cluster that answers from `contents`.
pub fn serve(contents: BackupContents) -> SavedCluster {
    let contents = Arc::new(contents);
    SavedCluster::new(contents.cluster, move |method, request| spawn_call(contents.clone(), method.into(), request))
}

/// Answers one call on a thread that may block on files. The thread waits while a response is not taken.
fn spawn_call(contents: Arc<BackupContents>, method: String, request: Bytes) -> SavedAnswers {
    let (responses, mut receiver) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        let last = contents.answer(&method, request, &responses);
        drop(responses.blocking_send(last));
    });
    stream::poll_fn(move |context| receiver.poll_recv(context)).boxed()
}

fn decode<M: Message + Default>(request: Bytes) -> Result<M> {
    M::decode(request).map_err(|error| Error::new(ErrorCode::Invalid, error.to_string()))
}

fn encode(response: impl Message) -> Bytes {
    response.encode_to_vec().into()
}

fn encode_item(item: Item) -> Bytes {
    encode(v1::SubscribeResponse { item: Some(item) })
}

fn damage_error(failure: Failure) -> Error {
    Error::new(ErrorCode::Corrupt, failure.message)
}

fn unanswered_error(call: &str) -> Error {
    Error::new(
        ErrorCode::Invalid,
        format!("{call}: a backup cannot answer this call; run the command without --backup"),
    )
}

fn missing_room_error() -> Error {
    Error::new(ErrorCode::RoomNotFound, "the backup has no such room")
}

impl BackupContents {
    /// Returns the last response to a call. A subscription first sends its other responses to `responses`.
    fn answer(&self, method: &str, request: Bytes, responses: &Responses) -> Result<Bytes> {
        Ok(match method {
            "AuthService/Challenge" => encode(v1::ChallengeResponse {
                cluster_id: Bytes::copy_from_slice(&self.cluster.0),
                now_ms: now_ms(),
                token_lifetime_ms_max: TOKEN_LIFETIME_MAX.as_millis() as u64,
                ..v1::ChallengeResponse::default()
            }),
            "AuthService/SignIn" => encode(v1::SignInResponse {
                token: Some(v1::Token { claims: decode::<v1::SignInRequest>(request)?.claims }),
                feature_level: FEATURE_LEVEL,
                ..v1::SignInResponse::default()
            }),
            "RoomService/GetRoom" => {
                let room = self.room(decode::<v1::GetRoomRequest>(request)?.room)?;
                encode(v1::GetRoomResponse { room: Some(room.description.clone()) })
            }
            // The backup was loaded with the command's filter.
            "RoomService/ListRooms" => encode(v1::ListRoomsResponse {
                rooms: self.rooms.values().map(|room| room.description.clone()).collect(),
                next_page_token: String::new(),
            }),
            "RoomService/ReadRoster" => encode(self.read_roster(decode(request)?)?),
            "TrustService/GetRoomCreation" => encode(self.room_creation(decode(request)?)?),
            "TrustService/GetCertificates" => {
                let request: v1::GetCertificatesRequest = decode(request)?;
                encode(self.certificates(request.key_fingerprint[..].try_into().ok(), &request.root))
            }
            "AccessService/ReadAccess" => encode(self.read_access(&decode(request)?)),
            "KeyringService/GetKeyring" => encode(self.keyring(decode(request)?)?),
            "KeyringService/GetNamingKey" => {
                let room = self.room(decode::<v1::GetNamingKeyRequest>(request)?.room)?;
                let keyring = room.row.naming_keyring[..].try_into().ok().and_then(|id| self.stored_keyring(room, &id));
                encode(v1::GetNamingKeyResponse { keyring, ..v1::GetNamingKeyResponse::default() })
            }
            "RestoreService/ListRestores" => encode(v1::ListRestoresResponse {
                history: self.meta.restored_ms(),
                notices: self.meta.restore_notices(),
            }),
            "RestoreService/FindCut" => encode(self.find_cut(decode(request)?)?),
            "StateService/GetState" => {
                let request: v1::GetStateRequest = decode(request)?;
                let room = self.room_by_id(&request.room_id)?;
                encode(self.shard(room).state_entry(room.id, request.kind(), &request.name))
            }
            "StateService/ListState" => {
                let request: v1::ListStateRequest = decode(request)?;
                let room = self.room_by_id(&request.room_id)?;
                encode(self.shard(room).state_page(room.id, request.kind(), &request.prefix, &request.after))
            }
            // Nobody can be given keys in a backup.
            "StateService/FindMissingWraps" => encode(v1::FindMissingWrapsResponse::default()),
            "MessageService/FetchRange" => encode(self.fetch_range(decode(request)?)?),
            "MessageService/Subscribe" => encode_item(Item::CaughtUp(self.subscribe(decode(request)?, responses)?)),
            _ => return Err(unanswered_error(method)),
        })
    }

    fn room(&self, wanted: Option<v1::RoomRef>) -> Result<&LoadedRoom> {
        match wanted.and_then(|wanted| wanted.room) {
            Some(room_ref::Room::RoomId(id)) => self.room_by_id(&id),
            Some(room_ref::Room::Subject(subject)) => {
                self.rooms.values().find(|room| room.row.subject == subject).ok_or_else(missing_room_error)
            }
            None => Err(missing_room_error()),
        }
    }

    fn room_by_id(&self, id: &[u8]) -> Result<&LoadedRoom> {
        RoomId::from_bytes(id).ok().and_then(|id| self.rooms.get(&id)).ok_or_else(missing_room_error)
    }

    fn shard(&self, room: &LoadedRoom) -> &Machine {
        &self.shards[&room.description.shard]
    }

    fn read_roster(&self, request: v1::ReadRosterRequest) -> Result<v1::ReadRosterResponse> {
        let room = self.room(request.room)?;
        let shard = self.shard(room);
        let size = PAGE_DEFAULT as usize;
        let entries = shard.roster(room.id, request.from_height, size);
        let bumps = shard.epoch_bumps(room.id, request.from_epoch, size);
        let is_complete = entries.len() < size && bumps.len() < size;
        let keyrings = room.description.keyrings;
        Ok(v1::ReadRosterResponse {
            entries,
            bumps,
            is_complete,
            keyrings,
            history: shard.restored_ms(),
            key_ends: 0,
            access: self.meta.access_head(),
        })
    }

    fn room_creation(&self, request: v1::GetRoomCreationRequest) -> Result<v1::GetRoomCreationResponse> {
        let room = self.room(request.room)?;
        let creation = self.shard(room).roster(room.id, 0, 1).pop().ok_or_else(missing_room_error)?;
        let root = <[u8; 32]>::try_from(&request.root[..]).ok();
        let paths = root.map(|root| self.meta.room_certificates(&creation, root)).unwrap_or_default();
        let creator = v1::GetCertificatesResponse { paths, root: self.root(), end: None };
        Ok(v1::GetRoomCreationResponse { creation: Some(creation), creator: Some(creator) })
    }

    /// Returns a page of the access log with all seals, also if a brief one was asked for.
    fn read_access(&self, request: &v1::ReadAccessRequest) -> v1::ReadAccessResponse {
        let v1::AccessHead { height, hash } = self.meta.access_head().unwrap_or_default();
        let records = self.meta.access_records(request.from_height, PAGE_BYTES_MAX);
        v1::ReadAccessResponse { records, height, hash, root: self.root(), history: self.meta.restored_ms() }
    }

    /// Returns the root without the hash of the ends of keys, so that the reader does not ask for them.
    fn root(&self) -> Option<v1::ClusterRoot> {
        self.meta.root().map(|root| v1::ClusterRoot { key_ends: 0, ..root })
    }

    fn certificates(&self, key: Option<[u8; 32]>, root: &[u8]) -> v1::GetCertificatesResponse {
        let root = <[u8; 32]>::try_from(root).ok();
        let paths = key.zip(root).map(|(key, root)| self.meta.certificates(key, root)).unwrap_or_default();
        v1::GetCertificatesResponse { paths, root: self.root(), end: None }
    }

    fn keyring(&self, request: v1::GetKeyringRequest) -> Result<v1::GetKeyringResponse> {
        let room = self.room(request.room)?;
        let shard = self.shard(room);
        let Ok(id) = <[u8; 32]>::try_from(&request.keyring_id[..]) else {
            return Ok(v1::GetKeyringResponse::default());
        };
        let session = <[u8; 32]>::try_from(&request.session_id[..]).ok();
        Ok(v1::GetKeyringResponse {
            keyring: self.stored_keyring(room, &id),
            ticket: session.and_then(|session| shard.ticket(room.id, &id, &session)).unwrap_or_default(),
        })
    }

    /// Returns a keyring with the reader's wraps, including those from after the backup.
    fn stored_keyring(&self, room: &LoadedRoom, id: &[u8; 32]) -> Option<v1::StoredKeyring> {
        let mut keyring = self.shard(room).keyring(room.id, id, &self.readers)?;
        keyring.wraps.extend(self.later_wraps.get(id).into_iter().flatten().cloned());
        Some(keyring)
    }

    fn find_cut(&self, request: v1::FindCutRequest) -> Result<v1::FindCutResponse> {
        let room = self.room(request.room)?;
        let shard = self.shard(room);
        Ok(v1::FindCutResponse {
            sequence: shard.cut(&room.row, request.history),
            history: shard.restored_ms(),
            is_history_unknown: shard.is_history_unknown(request.history),
        })
    }

    /// Returns `sequence` if a read can begin there. `history` is that of the position from which it comes, if any.
    fn check_start(&self, room: &LoadedRoom, sequence: u64, history: Option<u64>) -> Result<u64> {
        let shard = self.shard(room);
        let is_other_history = history.is_some_and(|history| {
            shard.is_history_unknown(history) || shard.cut(&room.row, history).is_some_and(|cut| cut < sequence)
        });
        let v1::Room { subject, floor, head, .. } = &room.description;
        // A reader misses nothing if all entries between its start and the floor have expired.
        let lowest = room.row.floor.saturating_sub(room.row.expired);
        let why = if is_other_history {
            "a restore lies between the position and the backup, so the position may name another message".into()
        } else if !(lowest..=room.row.next_sequence).contains(&sequence) {
            format!("found sequence {sequence}, but the backup has the sequences {floor} to {head}")
        } else {
            return Ok(sequence);
        };
        Err(Error::new(ErrorCode::OutOfRange, format!("room {subject}: {why}")))
    }

    fn resolve_start(&self, room: &LoadedRoom, start: Option<v1::StartFrom>) -> Result<u64> {
        match start.and_then(|start| start.from) {
            Some(start_from::From::Earliest(_)) => Ok(room.row.floor),
            Some(start_from::From::Sequence(sequence)) => self.check_start(room, sequence, None),
            Some(start_from::From::TimeMs(time_ms)) => timeline_of(room)?.first_at(time_ms).map_err(damage_error),
            Some(start_from::From::Latest(_)) | None => Ok(room.row.next_sequence),
        }
    }

    fn fetch_range(&self, request: v1::FetchRangeRequest) -> Result<v1::FetchRangeResponse> {
        let room = self.room(request.room)?;
        let (deliveries, page) = match request.page {
            Some(page) => self.read_page(room, page).map(|(deliveries, extent)| (deliveries, Some(extent)))?,
            None => {
                let from = self.check_start(room, request.from_sequence, None)?;
                (read_entries(room, from, request.count_max.max(1).into(), |_| true)?, None)
            }
        };
        Ok(v1::FetchRangeResponse { deliveries, floor: room.description.floor, head: room.description.head, page })
    }

    /// Reads a page forwards, or counts the room's last messages. The commands read no other page backwards.
    fn read_page(&self, room: &LoadedRoom, request: v1::PageRequest) -> Result<(Vec<Delivery>, v1::PageExtent)> {
        let start = match request.start {
            Some(page_request::Start::Position(at)) => self.check_start(room, at.sequence, Some(at.history))?,
            Some(page_request::Start::From(from)) => self.resolve_start(room, Some(from))?,
            None => room.row.floor,
        };
        let extent = |first_sequence: u64, next_sequence: u64, messages: u64, at_end: bool| v1::PageExtent {
            room: Some(room.description.clone()),
            first_sequence,
            next_sequence,
            messages,
            at_end,
            head_time_ms: 0,
        };

        if !request.backward {
            let entries = read_entries(room, start, request.messages_max, is_message)?;
            let next = start + entries.len() as u64;
            let messages = entries.iter().filter(|entry| is_message(entry)).count() as u64;
            return Ok((entries, extent(start, next, messages, next == room.row.next_sequence)));
        }
        if !request.count_only || start != room.row.next_sequence {
            return Err(unanswered_error("read a page backwards"));
        }
        let (first, messages) = timeline_of(room)?.first_of_last(request.messages_max).map_err(damage_error)?;
        Ok((Vec::new(), extent(first, start, messages, first == room.row.floor)))
    }

    /// Sends the entries of all loaded rooms, one room after another, and returns the positions at their ends.
    fn subscribe(&self, request: v1::SubscribeRequest, responses: &Responses) -> Result<v1::CaughtUp> {
        let mut starts = Vec::new();
        for room in self.rooms.values() {
            let start = match request.resume.iter().find(|position| position.room_id == room.description.room_id) {
                Some(position) => self.check_start(room, position.next_sequence, request.history)?,
                None => self.resolve_start(room, request.start)?,
            };
            starts.push((room, start));
        }

        let send = |item: Item| responses.blocking_send(Ok(encode_item(item))).is_ok();
        let restore = v1::Restore { history: self.meta.restored_ms(), ..v1::Restore::default() };
        let mut is_read = send(Item::Heartbeat(v1::Heartbeat { restore: Some(restore), ..v1::Heartbeat::default() }));
        let mut positions = Vec::new();
        for (room, start) in starts {
            let mut batch = Vec::new();
            let mut bytes = 0;
            let visit = |entry: Delivery| {
                let is_last = entry.sequence == room.description.head;
                bytes += entry.encoded_len();
                batch.push(entry);
                if is_last || bytes >= BATCH_BYTES {
                    is_read = send(Item::Batch(DeliveryBatch::of(room.id.to_bytes(), &room.row.subject, &batch)));
                    batch.clear();
                    bytes = 0;
                }
                is_read
            };
            timeline_of(room)?.visit_from(start, visit).map_err(damage_error)?;
            let next_sequence = room.row.next_sequence;
            positions.push(v1::RoomPosition { room_id: room.id.to_bytes(), next_sequence, time_ms: 0 });
        }
        Ok(v1::CaughtUp { positions })
    }
}

fn timeline_of(room: &LoadedRoom) -> Result<&IndexedTimeline> {
    room.timeline.as_ref().ok_or_else(|| unanswered_error("read messages"))
}

/// Reads consecutive entries from the sequence `from` on, until `is_counted` has accepted `count` of them, or they fill
/// a page.
fn read_entries(room: &LoadedRoom, from: u64, count: u64, is_counted: fn(&Delivery) -> bool) -> Result<Vec<Delivery>> {
    let mut entries = Vec::new();
    let mut counted = 0;
    let mut bytes = 0;
    let visit = |entry: Delivery| {
        counted += u64::from(is_counted(&entry));
        bytes += entry.encoded_len();
        entries.push(entry);
        counted < count && bytes < PAGE_BYTES_MAX
    };
    if count > 0 {
        timeline_of(room)?.visit_from(from, visit).map_err(damage_error)?;
    }
    Ok(entries)
}
