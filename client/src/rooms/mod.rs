//! Finding, creating and removing rooms, and changing their members. `succession.rs` hands a user's rooms over to a
//! successor, and `aftermath.rs` has the steps that end a user's key.

pub(crate) mod aftermath;
mod expected;
pub(crate) mod key_uses;
pub(crate) mod succession;

use unibus_host::files::Root;
use unibus_macros::compiled_once;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::signed::sha256;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{Room, RoomMember, RoomPolicy, RoomRole};
use unibus_proto::validate::check_id_window;

pub use self::expected::NamedSwitches;
use crate::bus::{Unibus, invalid_error, parse_room_id, parse_subject};
use crate::e2e::GivenHistory;
use crate::{CreatedRoom, Error, ErrorCode, RoomSettings};

/// The result of adding a member to a room.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[must_use = "sharing the room's history may have failed"]
pub struct AddedMember {
    /// The sequence from which the user is a member.
    pub sequence: Sequence,
    /// The number of stored messages that the room does not share with the new member, who gets them as
    /// [`NotShared`](crate::e2e::Refusal::NotShared). An admin opens them with `unibusctl room member share ROOM USER
    /// --all-history`. It is 0 if the user was a member already.
    pub closed_messages: u64,
    /// The result of giving the new member the keys of earlier messages; `Ok(None)` if the room shares
    /// none. After an error the user is a member all the same, and [`Unibus::share_history`] tries again.
    pub history: Result<Option<GivenHistory>, Error>,
}

#[compiled_once]
impl Unibus {
    /// Creates an encrypted room that stores its messages, with the caller as its first admin. The error is
    /// `ALREADY_EXISTS` if the subject is taken.
    ///
    /// Not cancel safe: a cancelled call may have created the room. [`ensure_room`](Self::ensure_room) can be repeated.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// bus.create_room("team.secrets").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn create_room(&self, room: &str) -> Result<CreatedRoom, Error> {
        let policy = RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() };
        self.client.create_room(&parse_subject(room)?, policy).await
    }

    /// Looks up a room. It never creates one: the error is `ROOM_NOT_FOUND` if the room does not exist or the caller
    /// may not read it.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// println!("the newest sequence is {}", bus.room("team.chat").await?.head);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn room(&self, room: &str) -> Result<Room, Error> {
        self.client.room(parse_subject(room)?).await
    }

    /// Looks up a room by its id. Unlike a subject, an id never refers to a room that was created again.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus, message: unibus_client::Received)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// println!("the newest sequence is {}", bus.room_by_id(message.room_id).await?.head);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn room_by_id(&self, room: RoomId) -> Result<Room, Error> {
        self.client.room(room).await
    }

    /// Lists up to `page_size` of the rooms that the caller may read, ordered by subject, and returns them with the
    /// token of the next page. Pass an empty token for the first page. The last page returns an empty token.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let (rooms, next_token) = bus.list_rooms_page(None, 100, "").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn list_rooms_page(
        &self,
        filter: Option<&SubjectFilter>,
        page_size: u32,
        page_token: &str,
    ) -> Result<(Vec<Room>, String), Error> {
        self.client.list_rooms_page(filter, page_size, page_token).await
    }

    /// Returns the room with this subject, and creates it first if it does not exist. The error is `ALREADY_EXISTS` if
    /// the existing room differs in a setting that `policy` names, or if the caller may not read it. It is `FORBIDDEN` if
    /// the trust file would refuse the new room, or if the existing room was created by another user who is not entitled to
    /// it, and no admin has certified the room.
    ///
    /// A policy names `encrypt` and `persist`, the other switches that it turns on, and the limits that it sets. All other
    /// settings are left to the room's admins.
    ///
    /// Cancel safe: a cancelled call may have created the room, and the next call finds it.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// use unibus_client::proto::v1::RoomPolicy;
    ///
    /// let policy = RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() };
    /// bus.ensure_room("team.chat", policy).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn ensure_room(&self, room: &str, policy: RoomPolicy) -> Result<CreatedRoom, Error> {
        Box::pin(self.ensure_room_with(room, RoomSettings::new(policy))).await
    }

    /// Like [`ensure_room`](Self::ensure_room), with further settings. An existing room must match every setting that
    /// is given. It counts as private unless the spare admin is a member.
    ///
    /// Cancel safe: the next call completes a cancelled one.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// use unibus_client::RoomSettings;
    /// use unibus_client::proto::v1::RoomPolicy;
    ///
    /// let policy = RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() };
    /// bus.ensure_room_with("hr.reviews", RoomSettings::new(policy).private(true)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn ensure_room_with(&self, room: &str, settings: RoomSettings) -> Result<CreatedRoom, Error> {
        Box::pin(self.ensure_room_naming(room, settings, NamedSwitches::of(settings.policy))).await
    }

    /// Like [`ensure_room_with`](Self::ensure_room_with), for a language whose callers can omit each switch of the policy.
    /// An existing room must match `named` instead of these switches.
    ///
    /// Cancel safe: the next call completes a cancelled one.
    #[doc(hidden)]
    pub async fn ensure_room_naming(
        &self,
        room: &str,
        settings: RoomSettings,
        named: NamedSwitches,
    ) -> Result<CreatedRoom, Error> {
        let policy = settings.policy;
        let subject = parse_subject(room)?;
        // An impossible window is no difference from an existing room, which `room update` could mend.
        if let Some(window) = settings.id_window {
            check_id_window(window, policy.persist).map_err(|reject| {
                Error::new(ErrorCode::Invalid, format!("ensure room {subject}: {}", reject.message))
            })?;
        }
        let found = match self.client.room(&subject).await {
            Err(error) if error.code == ErrorCode::RoomNotFound => {
                self.keys().check_new_room(&subject, policy)?;
                self.keys().prepare_for_room(&settings).await?;
                match self.client.create_room_with(&subject, settings).await {
                    // Another program has created the room meanwhile, or the caller is not a member.
                    Err(taken) if taken.code == ErrorCode::AlreadyExists => {
                        let found = self.client.room(&subject).await;
                        found.map_err(|error| if error.code == ErrorCode::RoomNotFound { taken } else { error })?
                    }
                    created => return created,
                }
            }
            found => found?,
        };

        self.keys.verifier().check_adoption(&subject, parse_room_id(&found)?, found.policy.unwrap_or_default()).await?;
        expected::require_named_settings(&found, &settings, named)?;

        if settings.private {
            Box::pin(self.require_private_room(room)).await?;
        }
        Ok(CreatedRoom { room: found, created: false })
    }

    async fn require_private_room(&self, room: &str) -> Result<(), Error> {
        let root = self.client.find_root().await?.filter(|root| *root != Root::of(self.identity()));
        let Some(root) = root else { return Ok(()) };
        let members = self.members(room).await?;
        let Some(spare) = members.iter().find(|member| member.key_fingerprint == root.0[..]) else { return Ok(()) };
        let message = format!(
            "ensure room {room}: found the spare admin {0} among its members, expected a private room; an admin of the room \
             can run: unibusctl room member remove {room} {0}",
            spare.user
        );
        Err(Error::new(ErrorCode::AlreadyExists, message))
    }

    /// Adds the [spare admin](crate::Client::spare_admin) to an existing room, and gives it the keys of all earlier
    /// messages that this device can read. Returns `None` if there is no spare admin, if it is or was a member, or if the
    /// room is private, forward-secret or for an agent's answers.
    ///
    /// Not cancel safe: a cancelled call may have added the member without those keys, which
    /// [`give_keys_to_spare_admin`](Self::give_keys_to_spare_admin) then gives.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// for room in bus.client().rooms_without_spare_admin().await? {
    ///     if let Some(added) = bus.add_spare_admin(room.as_str()).await? {
    ///         added.history?;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn add_spare_admin(&self, room: &str) -> Result<Option<AddedMember>, Error> {
        let subject = parse_subject(room)?;
        let Some(spare) = self.client.spare_admin().await? else { return Ok(None) };
        let found = self.client.room(&subject).await?;
        let chain = Box::pin(self.client.verify_chain(&found, Some(&subject))).await?;
        if !Box::pin(self.client.wants_spare_admin(&chain)).await? {
            return Ok(None);
        }
        let added = self.client.append_spare_admin(chain.room.into(), &subject, &spare).await?;
        let Some(added) = added else { return Ok(None) };
        let history = self.give_keys_to_spare_admin(&subject, &spare).await;
        Ok(Some(AddedMember { sequence: Sequence(added.sequence), closed_messages: 0, history }))
    }

    /// Gives all keys of a room to its spare admin, whether or not the room shares its history, because the spare admin can
    /// restore only the keys that it has. Safe to repeat.
    #[doc(hidden)]
    pub async fn give_keys_to_spare_admin(
        &self,
        subject: &Subject,
        spare: &Handle,
    ) -> Result<Option<GivenHistory>, Error> {
        let history = Box::pin(self.keys().share_history(subject, spare)).await;
        Box::pin(self.keys().pass_keyrings(subject, None, spare)).await.and(history)
    }

    /// Removes a room with all its messages. Its readers and publishers end with `ROOM_CLOSED`.
    ///
    /// Not cancel safe: a cancelled call may have removed the room.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// bus.remove_room("team.chat").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn remove_room(&self, room: &str) -> Result<(), Error> {
        self.client.remove_room(parse_subject(room)?).await
    }

    /// Lists the members of a room, ordered by handle. In an encrypted or signed room, the list is verified.
    ///
    /// Cancel safe.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// for member in bus.members("team.chat").await? {
    ///     println!("{} is {:?}", member.user, member.role());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn members(&self, room: &str) -> Result<Vec<RoomMember>, Error> {
        Ok(self.keys().room_with_members(&parse_subject(room)?).await?.1)
    }

    /// Adds a member to a room, and gives the member the keys of earlier messages if the room shares its history or is a
    /// work queue. The user's key must be certified, or have been verified on this device, so that a node cannot
    /// substitute another one.
    ///
    /// Not cancel safe: a cancelled call may have added the member without sharing the history.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// use unibus_client::proto::v1::RoomRole;
    ///
    /// bus.add_member("team.chat", "bob", RoomRole::Member).await?.history?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn add_member(&self, room: &str, user: &str, role: RoomRole) -> Result<AddedMember, Error> {
        let subject = parse_subject(room)?;
        let user = parse_user(user)?;
        let added = self.client.add_member(&subject, &user, role).await?;
        let history = Box::pin(self.keys().share_history(&subject, &user)).await;
        Ok(AddedMember { sequence: Sequence(added.sequence), closed_messages: added.closed_messages, history })
    }

    /// Like [`add_member`](Self::add_member), but succeeds if the user is already a member with this role, and then
    /// still shares the history. The error is `ALREADY_EXISTS` if the member has another role or another user key.
    ///
    /// Cancel safe: repeating a cancelled call completes it.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// use unibus_client::proto::v1::RoomRole;
    ///
    /// bus.ensure_member("team.chat", "bob", RoomRole::Member).await?.history?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn ensure_member(&self, room: &str, user: &str, role: RoomRole) -> Result<AddedMember, Error> {
        let exists = match Box::pin(self.add_member(room, user, role)).await {
            Err(error) if error.code == ErrorCode::AlreadyExists => error,
            added => return added,
        };

        let fingerprint = sha256(&self.client.device_list(&parse_user(user)?).await?.user_key);
        let is_wanted = |member: &RoomMember| {
            member.user == user && member.role() == role && member.key_fingerprint == fingerprint[..]
        };
        let member = self.members(room).await?.into_iter().find(is_wanted).ok_or(exists)?;
        let history = Box::pin(self.share_history(room, user)).await;
        Ok(AddedMember { sequence: Sequence(member.since_sequence), closed_messages: 0, history })
    }

    /// Gives a member the keys of earlier messages, as far as this device has them. Returns `None` if the room does
    /// not share its history.
    ///
    /// Cancel safe: a cancelled call may have shared some keys, and repeating it does no harm.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// if let Some(given) = bus.share_history("team.chat", "bob").await? {
    ///     println!("shared {} keys", given.keys);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn share_history(&self, room: &str, user: &str) -> Result<Option<GivenHistory>, Error> {
        self.keys().share_history(&parse_subject(room)?, &parse_user(user)?).await
    }

    /// Removes a member, and returns the sequence from which that user can neither read nor publish.
    ///
    /// Not cancel safe: a cancelled call may have removed the member.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// bus.remove_member("team.chat", "bob").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn remove_member(&self, room: &str, user: &str) -> Result<Sequence, Error> {
        self.request_channels().drop_invitations();
        let removed = self.client.remove_member(parse_subject(room)?, &parse_user(user)?).await?;
        Ok(Sequence(removed.sequence))
    }
}

fn parse_user(text: &str) -> Result<Handle, Error> {
    text.parse().map_err(|why| invalid_error(&format!("user {text:?}"), why))
}
