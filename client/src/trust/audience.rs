//! The audience of a room with keyrings: the public keys of all its readers, which this module fetches and verifies.

use std::collections::BTreeMap;

use bytes::Bytes;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::limits::{INVITEES_MAX, ROOM_MEMBERS_MAX};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{AudienceMember, GetAudienceRequest, GetAudienceResponse, KeyringTerms};
use unibus_trust::{Acquaintance, ReaderKey, ReportedMember, VerifiedDevices};

use super::acquaintance::list_pinned_users;
use super::rooms::VerifiedRooms;
use super::verifier::Verifier;
use crate::{Error, ErrorCode, RoomKey};

/// The maximum number of attempts to get a consistent view of a room's signed membership history and its members'
/// devices. An attempt fails if the room changes while it is read.
const AUDIENCE_READ_ATTEMPTS_MAX: usize = 16;

/// The devices and invitations that may read an encrypted room, after verification. A publisher encrypts a copy of its
/// secret for the room (its keyring) for each of them.
pub(crate) struct Audience {
    pub room: RoomId,
    /// The public inputs, such as the room and its roster, from which this device derives its keyring for these
    /// readers.
    pub terms: KeyringTerms,
    /// The readers of the room's keys, locks and schedules: the members' devices and the open invitations.
    pub state_readers: Vec<ReaderKey>,
    /// The readers of the room's messages: the members' devices, and the open invitations if the room shares its
    /// history.
    pub readers: Vec<ReaderKey>,
    /// The id of the keyring that this device stored last, according to the nodes.
    pub stored_keyring_id: Bytes,
    /// The number of times that the client had learnt ends of keys when the readers were verified.
    pub known_end_changes: u64,
}

impl Verifier {
    /// Updates a room's roster in `rooms`, verifies the devices of its members, and returns them as the room's
    /// audience.
    pub(crate) async fn read_audience(&self, rooms: &mut VerifiedRooms, room: RoomId) -> Result<Audience, Error> {
        Box::pin(self.read_audience_of(rooms, room, None)).await
    }

    /// Returns the [readers](Audience::readers) that belong to `user`. For a member, it fetches no other member's devices.
    pub(crate) async fn read_readers_of(
        &self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
        user: &Handle,
    ) -> Result<Vec<ReaderKey>, Error> {
        // An invitation counts only if its signer is among the readers, so it needs all of them.
        let only = Some(user).filter(|user| rooms.roster(room).is_some_and(|it| it.reader_key(user).is_some()));
        let mut readers = Box::pin(self.read_audience_of(rooms, room, only)).await?.readers;
        readers.retain(|reader| reader.user == *user);
        Ok(readers)
    }

    /// With `only`, the audience lacks the other members, so no keyring may be made from its terms.
    async fn read_audience_of(
        &self,
        rooms: &mut VerifiedRooms,
        room: RoomId,
        only: Option<&Handle>,
    ) -> Result<Audience, Error> {
        for _ in 0..AUDIENCE_READ_ATTEMPTS_MAX {
            // Load the known users before asking the nodes: a newer device list that another program saves meanwhile
            // must not make the nodes' answer look outdated.
            let met = match only {
                Some(user) => vec![user.clone()],
                None => self.read(list_pinned_users).await?,
            };
            let known = self.load_user_pins(&met).await?;
            let Some(mut answer) = self.fetch_audience(rooms, room, only).await? else { continue };
            self.client.notice_access(answer.roster.as_ref().and_then(|page| page.access.as_ref())).await?;
            self.read_roster_from_page(rooms, room, answer.roster.take()).await?;

            let roster = &rooms[room];
            if roster.head() == answer.roster_hash && roster.epoch() == answer.epoch {
                return self.verify_audience(rooms, room, only, &known, answer).await;
            }
            // The room has changed meanwhile, or a restore has lost the newest events or bumps of the loaded roster.
            rooms.drop_roster(room);
        }
        let message = format!(
            "room {room}: nothing was sent, because the room's members changed during each of \
             {AUDIENCE_READ_ATTEMPTS_MAX} attempts to read their keys; try again"
        );
        Err(Error::new(ErrorCode::EpochStale, message))
    }

    /// Fetches all pages of a room's members and their devices. Returns `None` if the room changed between two pages.
    async fn fetch_audience(
        &self,
        rooms: &VerifiedRooms,
        room: RoomId,
        only: Option<&Handle>,
    ) -> Result<Option<GetAudienceResponse>, Error> {
        let roster = rooms.roster(room);
        let request = GetAudienceRequest {
            room: Some(RoomKey::from(room).wire()),
            from_height: roster.map_or(0, |roster| roster.next_height()),
            from_epoch: roster.map_or(0, |roster| roster.next_bump_epoch()),
            page_token: String::new(),
            only_user: only.map(Handle::to_string).unwrap_or_default(),
        };
        let mut answer = self.client.audience(request.clone()).await?;
        while !answer.next_page_token.is_empty() {
            let page_token = std::mem::take(&mut answer.next_page_token);
            let page = self.client.audience(GetAudienceRequest { page_token, ..request.clone() }).await?;
            let is_endless = page.members.is_empty() || answer.members.len() > ROOM_MEMBERS_MAX as usize;
            if is_endless || page.roster_hash != answer.roster_hash || page.epoch != answer.epoch {
                return Ok(None);
            }
            answer.members.extend(page.members);
            answer.next_page_token = page.next_page_token;
        }
        Ok(Some(answer))
    }

    async fn verify_audience(
        &self,
        rooms: &VerifiedRooms,
        room: RoomId,
        only: Option<&Handle>,
        known: &BTreeMap<Handle, Acquaintance>,
        answer: GetAudienceResponse,
    ) -> Result<Audience, Error> {
        let shown: BTreeMap<&str, &AudienceMember> =
            answer.members.iter().filter_map(|member| Some((&*member.user.as_ref()?.handle, member))).collect();
        let known_end_changes = self.client.core.ends.lock().changes();
        let wanted = match only {
            Some(user) => Vec::from_iter(rooms[room].reader_key(user).map(|fingerprint| (user.clone(), fingerprint))),
            None => rooms[room].readers(),
        };
        let mut members = Vec::new();
        for (user, fingerprint) in wanted {
            let member = shown.get(user.as_str()).copied();
            members.extend(self.verify_member_devices(room, member, user, fingerprint).await?);
        }
        let mut admitted = self.select_trusted_member_devices(&rooms[room], known, members).await?;
        admitted.sort_by(|one, other| one.user.cmp(&other.user));

        let mut hashed = Vec::new();
        let mut readers = Vec::new();
        for devices in admitted {
            let member = shown[devices.user.as_str()];
            let own = devices.readers(member.devices.as_ref().map_or(&[][..], |answer| &answer.user_key))?;
            hashed.extend([devices.user.as_str().as_bytes(), &[0], &devices.fingerprint, &devices.hash].concat());
            hashed.extend((own.len() as u32).to_be_bytes());
            hashed.extend(own.iter().flat_map(|reader| reader.key));
            readers.extend(own);
        }

        let roster = &rooms[room];
        let now_ms = self.client.core.platform.wall_ms();
        let proofs = answer.invitations.iter().take(INVITEES_MAX);
        let has_ended = |id| self.client.has_ended(id);
        let mut invitees: Vec<_> =
            proofs.filter_map(|proof| ReaderKey::of_invitation(roster, &readers, proof, has_ended, now_ms)).collect();
        invitees.sort_by_key(|invitee| invitee.key);
        invitees.dedup_by_key(|invitee| invitee.key);
        hashed.extend(invitees.iter().flat_map(|invitee| invitee.key));
        let state_readers = [&readers[..], &invitees[..]].concat();
        if roster.policy().share_history || roster.shares_waiting_jobs() {
            readers.extend(invitees);
        }

        let writer = self.client.identity().device_name();
        let terms = KeyringTerms {
            room_id: room.to_bytes(),
            user: writer.user,
            device_id: writer.device_id,
            epoch: answer.epoch,
            roster_hash: answer.roster_hash,
            recovered_ms: answer.recovered_ms,
            audience_hash: Bytes::copy_from_slice(&sha256(&hashed)),
            ..KeyringTerms::default()
        };
        Ok(Audience { room, terms, state_readers, readers, stored_keyring_id: answer.keyring_id, known_end_changes })
    }

    /// Verifies the devices that a node has returned (`shown`) for a member of the signed roster. Returns `None` for a
    /// revoked user, and fails if the node has left the member out.
    async fn verify_member_devices(
        &self,
        room: RoomId,
        shown: Option<&AudienceMember>,
        user: Handle,
        fingerprint: [u8; 32],
    ) -> Result<Option<ReportedMember>, Error> {
        let Some(AudienceMember { user: Some(about), devices: Some(answer), .. }) = shown else {
            let message = format!(
                "room {room}: the node has left out the devices of the member {user}, who could not read your messages, so \
                 nothing was sent. The node is faulty or compromised; use another one, and tell the cluster's admins"
            );
            return Err(Error::new(ErrorCode::Corrupt, message));
        };
        let cluster = self.client.cluster_id();
        let devices = VerifiedDevices::read_or_none(cluster, user, answer, self.client.core.platform.wall_ms())?;
        Ok(ReportedMember::new(about, self.client.find_key_replacement(about).await?, devices, fingerprint))
    }
}
