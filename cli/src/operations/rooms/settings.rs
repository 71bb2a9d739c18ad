//! Creates a room, and changes its settings.

use std::time::Duration;

use unibus_client::{Reason, RoomSettings};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Room, RoomPolicy, RoomRetention};

use super::describe_retention;
use super::impact::Impact;
use crate::base::exit::{Failure, Result};
use crate::base::time::exact_duration;
use crate::base::warning::WarningCode;
use crate::operations::{Context, Summary};
use crate::session::{During, sealer};

/// Changes of a room's retention. `None` keeps a setting, and 0 removes a limit.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct RetentionChange {
    /// Whether the room is a work queue. `None` keeps the current setting.
    pub work: Option<bool>,
    pub age_ms: Option<u64>,
    pub bytes: Option<u64>,
    pub messages: Option<u64>,
    /// The time for which the room remembers a message id.
    pub id_window: Option<Duration>,
}

/// The subject and settings of a new room, as the options of `room create` give them.
pub struct NewRoom {
    pub subject: Subject,
    pub plaintext: bool,
    pub sign: bool,
    pub ephemeral: bool,
    pub share_history: bool,
    pub forward_secret: bool,
    pub guests: bool,
    pub private: bool,
    pub retain: RetentionChange,
}

impl NewRoom {
    /// Describes the room that `room create` makes without options.
    pub fn encrypted(subject: Subject) -> Self {
        Self {
            subject,
            plaintext: false,
            sign: false,
            ephemeral: false,
            share_history: false,
            forward_secret: false,
            guests: false,
            private: false,
            retain: RetentionChange::default(),
        }
    }

    fn settings(&self) -> Result<RoomSettings> {
        let Self { plaintext, sign, ephemeral, share_history, forward_secret, guests, private, retain, .. } = *self;
        let rules = [
            (sign && !plaintext, "--sign needs --plaintext"),
            (ephemeral && retain.id_window.is_some(), "--ephemeral cannot be used with --id-window"),
            (ephemeral && retain != RetentionChange::default(), "--ephemeral cannot be used with any --retain option"),
            (share_history && plaintext, "--share-history cannot be used with --plaintext"),
            (share_history && ephemeral, "--share-history cannot be used with --ephemeral"),
            (forward_secret && plaintext, "--forward-secret cannot be used with --plaintext"),
            (guests && plaintext, "--guests cannot be used with --plaintext"),
            (guests && forward_secret, "--guests cannot be used with --forward-secret"),
        ];
        if let Some((_, rule)) = rules.iter().find(|(is_broken, _)| *is_broken) {
            return Err(
                Failure::usage(format!("create room {}: {rule}", self.subject)).remedy("unibusctl help room create")
            );
        }

        let policy =
            RoomPolicy { encrypt: !plaintext, persist: !ephemeral, sign, share_history, ..RoomPolicy::default() };
        let mut settings = RoomSettings::new(with_retention(policy, retain)).private(private);
        settings.until_acked = retain.work.filter(|is_on| *is_on);
        settings.keyrings = forward_secret.then_some(false);
        settings.guests = guests.then_some(true);
        settings.id_window = retain.id_window;
        Ok(settings)
    }
}

/// The result of `room create`: the new room, the requested settings, and any spare admin that was added.
pub struct CreatedRoom {
    pub room: Room,
    requested: RoomSettings,
    spare_admin: Option<Handle>,
}

/// Creates a room with the caller as its admin.
pub async fn create(cx: &Context, input: NewRoom) -> Result<CreatedRoom> {
    let client = &cx.client;
    let subject = &input.subject;
    let settings = input.settings()?;
    sealer(client.clone())?.prepare_for_room(&settings).await.during(format!("create room {subject}"))?;
    let made = client.create_room_with(subject, settings).await;
    let made = made.during(format!("create room {subject}")).map_err(|failure| {
        if failure.code == ErrorCode::AlreadyExists.as_str() {
            return failure.remedy(format!("unibusctl room info {subject}"));
        }
        if failure.reasons.has(Reason::PlaintextForbidden) {
            return failure.remedy("run the command without --plaintext and --sign");
        }
        failure
    })?;

    let spare = client.spare_admin().await.ok().flatten();
    let spare_admin = spare.filter(|spare| settings.takes_spare_admin(subject) && *spare != client.identity().handle);
    Ok(CreatedRoom { room: made.room, requested: settings, spare_admin })
}

impl CreatedRoom {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let subject = &self.room.subject;
        let policy = self.requested.policy;
        let mut summary = Summary::line(subject);
        if policy.encrypt && self.requested.keyrings.is_none() && !self.room.keyrings {
            summary = summary.warn(WarningCode::ForwardSecretRoom.with(format!(
                "the room is forward-secret, because not every node supports keyrings yet, so each reader needs \
                 a key store on disk; once all nodes are upgraded, run: unibusctl room update {subject} --keyrings"
            )));
        }
        let next = match (policy.encrypt, policy.persist) {
            (true, _) => {
                let history = match policy.share_history || (self.room.until_acked && self.room.keyrings) {
                    true => "both new and earlier messages",
                    false => "the messages published from then on",
                };
                let condition = match self.room.keyrings {
                    true => "",
                    false => ". Each new reader must first run `unibusctl whoami` once on each device",
                };
                format!("unibusctl room member add {subject} USER; that user can then read {history}{condition}")
            }
            (_, true) => format!("unibusctl pub {subject} --lines < FILE"),
            (_, false) => format!("unibusctl sub {subject}, and in another terminal: unibusctl pub {subject} MESSAGE"),
        };
        let kind = match (policy.encrypt, policy.sign) {
            (true, _) => "encrypted",
            (_, true) => "signed",
            _ => "plaintext",
        };
        let admins = match &self.spare_admin {
            Some(spare) => format!("; {spare} is its spare admin, and can read it"),
            None if policy.encrypt || policy.sign => {
                "; you are the only admin, so add another if the room should outlive your key".into()
            }
            None => String::new(),
        };
        summary.hint(format!("created the {kind} room {subject}{admins}\nnext: {next}"))
    }
}

/// Changes of a room's settings, with the options of `room update`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct RoomUpdate {
    pub share_history: Option<bool>,
    pub keyrings: bool,
    pub forward_secret: bool,
    pub guests: Option<bool>,
    pub retain: RetentionChange,
}

impl RoomUpdate {
    /// Refuses an update that is empty or contradicts itself. It needs no credentials.
    pub fn check(self) -> Result<()> {
        if self == Self::default() {
            return Err(Failure::usage(
                "room update: no setting to change was given; add at least one of --share-history, --keyrings, \
                 --forward-secret, --guests, --id-window, --retain, --retain-age, --retain-bytes or --retain-messages",
            ));
        }
        if self.keyrings && self.forward_secret {
            return Err(Failure::usage("room update: --forward-secret cannot be used with --keyrings")
                .remedy("choose one of them"));
        }
        Ok(())
    }
}

/// A room whose settings were changed.
pub struct UpdatedRoom {
    pub room: Room,
    requested: RoomUpdate,
    sequence: u64,
}

/// Changes the settings of a room. Asks first if that would delete stored messages, forget ids or lock out members.
pub async fn update(cx: &Context, subject: &Subject, input: RoomUpdate) -> Result<UpdatedRoom> {
    input.check()?;
    let RoomUpdate { share_history, guests, retain, .. } = input;
    let keyrings = (input.keyrings || input.forward_secret).then_some(input.keyrings);
    let client = &cx.client;
    let step = format!("update room {subject}");
    let room = client.room(subject).await.during(&step)?;
    if keyrings.is_some() && !room.policy.is_some_and(|policy| policy.encrypt) {
        let message = format!("{step}: the room is plaintext and has no keys; encryption cannot be turned on later");
        return Err(Failure::of_code(ErrorCode::Invalid, message).remedy("unibusctl room create ANOTHER_SUBJECT"));
    }
    let change = |mut settings: RoomSettings| {
        let share_history = share_history.unwrap_or(settings.policy.share_history);
        settings.policy = with_retention(RoomPolicy { share_history, ..settings.policy }, retain);
        if let Some(until_acked) = retain.work {
            settings = settings.until_acked(until_acked);
        }
        if let Some(keyrings) = keyrings {
            settings = settings.keyrings(keyrings);
        }
        settings.guests = guests;
        settings.id_window = retain.id_window;
        settings
    };

    // Nobody is asked about settings that the update refuses anyway.
    let wanted = change(RoomSettings::new(room.policy.unwrap_or_default()));
    if wanted.check(Some(&room)).is_ok()
        && let Some(consequence) = Impact::of(client, &room, &wanted).await.during(&step)?.consequence()
    {
        cx.confirm_loss(&consequence, subject.as_str())?;
    }
    sealer(client.clone())?.prepare_for_room(&wanted).await.during(&step)?;
    let done = client.update_room_with(subject, change).await.during(step)?;
    Ok(UpdatedRoom { room: done.room.unwrap_or_default(), requested: input, sequence: done.sequence })
}

impl UpdatedRoom {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let Self { room, requested, sequence } = self;
        let subject = &room.subject;
        let kept = describe_retention(&room.policy.unwrap_or_default(), room.until_acked);
        let mut summary = Summary::line(format!("{subject}\t{kept}"));
        if requested.retain.id_window.is_some() {
            summary =
                summary.hint(format!("the room remembers a message id for {}", exact_duration(room.id_window_ms)));
        }
        if requested.keyrings {
            summary = summary.hint(
                "new messages use keyrings, so a member's identity file is enough to read them; earlier messages still \
                 need the key stores of their readers",
            );
        } else if requested.forward_secret {
            summary = summary.hint(
                "new messages are forward-secret, so each reader needs a key store on disk; the keyrings of earlier \
                 messages stay on the nodes",
            );
        }
        summary.hint(format!(
            "the change is in effect from sequence {sequence} of room {subject}, and is fsynced on a majority of the \
             nodes; the room's retention is now: {kept}\nnext: unibusctl room info {subject}"
        ))
    }
}

/// Returns `policy` with the retention limits that `retain` sets. The other limits are kept.
fn with_retention(policy: RoomPolicy, retain: RetentionChange) -> RoomPolicy {
    let before = policy.retention.unwrap_or_default();
    let retention = RoomRetention {
        max_age_ms: retain.age_ms.unwrap_or(before.max_age_ms),
        max_bytes: retain.bytes.unwrap_or(before.max_bytes),
        max_messages: retain.messages.unwrap_or(before.max_messages),
    };
    RoomPolicy { retention: Some(retention).filter(|retention| *retention != RoomRetention::default()), ..policy }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_given_stays_and_none_lifts_a_bound() {
        let given = |age_ms, bytes, messages| RetentionChange { age_ms, bytes, messages, ..RetentionChange::default() };
        let policy = RoomPolicy { persist: true, ..RoomPolicy::default() };
        assert_eq!(with_retention(policy, RetentionChange::default()), policy);
        let week = with_retention(policy, given(Some(604_800_000), Some(1 << 30), None));
        assert_eq!(describe_retention(&week, false), "7d, 1.0 GiB");
        let more = with_retention(week, given(Some(0), None, Some(100_000)));
        assert_eq!(describe_retention(&more, false), "1.0 GiB, 100,000 entries");
        assert_eq!(with_retention(more, given(None, Some(0), Some(0))), policy);
        assert_eq!(describe_retention(&policy, false), "everything");
        assert_eq!(describe_retention(&week, true), "until acknowledged, 7d, 1.0 GiB");
        assert!(describe_retention(&RoomPolicy::default(), false).starts_with("nothing but the roster"));
    }
}
