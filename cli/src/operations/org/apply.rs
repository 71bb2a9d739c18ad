//! Applies planned changes to the cluster, and formats changes for display.

use std::fmt;
use std::str::FromStr;

use unibus_client::Ending;
use unibus_client::{ConsumerUpdate, RoomSettings, Start};
use unibus_host::files::PublicCard;
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{QuotaChange, Right};

use super::file::{Consumer, GrantedRight, MemberRole};
use super::plan::Change;
use crate::base::exit::{Failure, Result};
use crate::base::output::{bytes, count};
use crate::base::time::exact_duration;
use crate::operations::Context;
use crate::operations::people::ending::follow_up;
use crate::operations::people::user::pin_keys;
use crate::operations::rooms::member;
use crate::operations::state::state_of;
use crate::session::{During, bus, sealer};

/// Maximum number of new users in one entry of the access log. The shards must learn of each new admin before the nodes
/// answer, which a larger entry would delay.
const USERS_PER_ENTRY_MAX: usize = 256;

/// Divides the changes into batches for [`apply_batch`]. Consecutive new users share a batch, and every other change
/// has its own.
pub fn batches(changes: &[Change]) -> impl Iterator<Item = &[Change]> {
    let runs = changes.chunk_by(|one, next| matches!((one, next), (Change::AddUser { .. }, Change::AddUser { .. })));
    runs.flat_map(|run| run.chunks(USERS_PER_ENTRY_MAX))
}

/// The users who have been added, and whose keys this device has yet to pin. The key store scatters users over its
/// pages, so pinning each batch at once would rewrite all pages each time.
#[derive(Default)]
pub struct UnpinnedUsers(Vec<PublicCard>);

impl UnpinnedUsers {
    /// Pins their keys, with one write of the key store.
    pub async fn pin(&mut self, cx: &Context) -> Result<()> {
        let cards = std::mem::take(&mut self.0);
        if cards.is_empty() { Ok(()) } else { pin_keys(cx, &Vec::from_iter(&cards)).await }
    }
}

/// Adds the users of a batch, and returns their cards. A refusal adds none of them.
async fn add_users(cx: &Context, batch: &[Change], step: &str) -> Result<Vec<PublicCard>> {
    let mut cards = Vec::new();
    let mut roles = Vec::new();
    for change in batch {
        let Change::AddUser { user, key, role } = change else { unreachable!("only new users share a batch") };
        cards.push(PublicCard { handle: parse_validated(user)?, user_key: *key });
        roles.push((*role).into());
    }
    cx.client.add_users(&Vec::from_iter(cards.iter().zip(roles))).await.during(step)?;
    Ok(cards)
}

/// Applies one of the [`batches`]. New users stay in `unpinned` until a change of another kind comes.
pub async fn apply_batch(cx: &Context, batch: &[Change], unpinned: &mut UnpinnedUsers) -> Result<()> {
    let client = &cx.client;
    let change = &batch[0];
    let step = change.to_string();
    if !matches!(change, Change::AddUser { .. }) {
        unpinned.pin(cx).await?;
    }

    let done = match change {
        Change::AddUser { .. } => {
            unpinned.0.extend(add_users(cx, batch, &step).await?);
            return Ok(());
        }
        Change::SetRole { user, role } => client.set_user_role(&parse_validated(user)?, (*role).into()).await.map(drop),
        Change::Reinstate { user } => client.reinstate_user(&parse_validated(user)?).await.map(drop),
        Change::Revoke { user } => client.revoke_user(&parse_validated(user)?).await.map(drop),
        Change::Grant { to, filter, rights } => {
            client.add_grant(&parse_validated(to)?, &parse_validated(filter)?, &to_api_rights(rights)).await.map(drop)
        }
        Change::Withdraw { from, filter, rights } => client
            .remove_grant(&parse_validated(from)?, &parse_validated(filter)?, &to_api_rights(rights))
            .await
            .map(drop),
        Change::RoomQuota { filter, size } => {
            client.set_quota(QuotaChange::room(&parse_validated(filter)?, *size)).await
        }
        Change::UserQuota { rooms } => client.set_quota(QuotaChange::rooms_per_user(*rooms)).await,
        Change::PutFilter { filter, name, consumer, is_new } => {
            let update = ConsumerUpdate::default().settings(consumer.settings());
            let update = update.key(&consumer.key).earliest(consumer.starts_at_earliest());
            let update = match consumer.rate {
                Some(rate) => {
                    client.check_consumer_rate(&parse_validated(name)?, rate).during(&step)?;
                    update.rate(rate)
                }
                None => update,
            };
            // Putting it again would bring the consumer back to rooms from which it was removed.
            match is_new {
                true => client.put_filter_consumer(&parse_validated(filter)?, &parse_validated(name)?, update).await,
                false => {
                    client.update_filter_consumer(&parse_validated(filter)?, &parse_validated(name)?, update).await
                }
            }
        }
        Change::RemoveFilter { filter, name } => {
            client.remove_filter_consumer(&parse_validated(filter)?, &parse_validated(name)?).await
        }
        Change::CreateRoom { subject, room } => {
            sealer(client.clone())?.prepare_for_room(&room.settings()).await.during(&step)?;
            client.create_room_with(&parse_validated(subject)?, room.settings()).await.map(drop)
        }
        Change::UpdateRoom { subject, room, .. } => {
            sealer(client.clone())?.prepare_for_room(&room.settings()).await.during(&step)?;
            let change = |known: RoomSettings| room.settings_over(known.policy);
            client.update_room_with(&parse_validated::<Subject>(subject)?, change).await.map(drop)
        }
        Change::RemoveRoom { subject } => client.remove_room(&parse_validated::<Subject>(subject)?).await,
        Change::AddMember { subject, user, role } => {
            let subject: Subject = parse_validated(subject)?;
            let user: Handle = parse_validated(user)?;
            // The creation of a room adds its spare admin.
            if *role == MemberRole::Admin && client.spare_admin().await.during(&step)?.as_ref() == Some(&user) {
                let bus = bus(client.clone())?;
                let added = Box::pin(bus.ensure_member(subject.as_str(), user.as_str(), (*role).into())).await;
                return added.and_then(|added| added.history).map(drop).during(step);
            }
            let added = member::add_with_history(cx, &subject, &user, (*role).into()).await?;
            return added.history.map(drop).during(member::sharing_step(&subject, &user));
        }
        Change::SetMember { subject, user, role } => {
            let subject: Subject = parse_validated(subject)?;
            client.set_member_role(&subject, &parse_validated(user)?, (*role).into()).await.map(drop)
        }
        Change::RemoveMember { subject, user } => {
            client.remove_member(&parse_validated::<Subject>(subject)?, &parse_validated(user)?).await.map(drop)
        }
        Change::PutConsumer { subject, name, consumer, .. } => {
            let subject: Subject = parse_validated(subject)?;
            let start = consumer.from_earliest.map(|earliest| if earliest { Start::Earliest } else { Start::Latest });
            let name = parse_validated(name)?;
            if let Some(rate) = consumer.rate.filter(|rate| rate.count > 0) {
                client.check_consumer_rate(&name, rate).during(&step)?;
            }
            let put = client.change_ordered_consumer(&subject, &name, &consumer.key, consumer.settings(), start, false);
            let (present, _) = put.await.during(&step)?;
            let Some(rate) = consumer.rate.filter(|rate| *rate != present.rate.unwrap_or_default()) else {
                return Ok(());
            };
            return client
                .set_consumer_rate(&subject, &name, rate)
                .await
                .map(drop)
                .during(step)
                .map_err(Failure::partly);
        }
        Change::RemoveConsumer { subject, name } => {
            client.remove_consumer(&parse_validated::<Subject>(subject)?, &parse_validated(name)?).await.map(drop)
        }
        Change::PutSchedule { subject, name, schedule, .. } => {
            return schedule.put(client, &parse_validated(subject)?, name, &step).await;
        }
        Change::RemoveSchedule { subject, name } => {
            return state_of(client, &parse_validated(subject)?).await?.unschedule(name).await.map(drop).during(step);
        }
    };
    done.during(step)?;
    if let Change::Revoke { user } = change {
        follow_up(cx, &parse_validated(user)?, Ending::Access).await?;
    }
    Ok(())
}

/// Parses a name or filter from the organisation file, which was already validated when the file was read.
fn parse_validated<T: FromStr<Err: fmt::Display>>(text: &str) -> Result<T> {
    text.parse().map_err(|error| Failure::local(format!("{error}")))
}

fn to_api_rights(rights: &[GrantedRight]) -> Vec<Right> {
    rights.iter().map(|right| (*right).into()).collect()
}

/// Lists the settings that `consumer` gives under their names in the file, such as `ack_wait 5m, rate 10/s`.
fn describe_settings(consumer: &Consumer) -> String {
    let Consumer { ack_wait, deliveries_max, unacked_max, retry, rate, .. } = *consumer;
    let settings = [
        (ack_wait > 0).then(|| format!("ack_wait {}", exact_duration(ack_wait))),
        (deliveries_max > 0).then(|| format!("deliveries_max {deliveries_max}")),
        (unacked_max > 0).then(|| format!("unacked_max {unacked_max}")),
        (retry > 0).then(|| format!("retry {}", exact_duration(retry))),
        rate.map(|rate| format!("rate {rate}")),
    ];
    settings.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// Formats a change as one line that starts with `+` for an addition, `~` for a modification or `-` for a removal.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lower = |value: &dyn fmt::Debug| format!("{value:?}").to_lowercase();
        let list = |rights: &[GrantedRight]| rights.iter().map(|right| lower(right)).collect::<Vec<_>>().join(",");
        match self {
            Self::AddUser { user, role, .. } => write!(f, "+ user {user}: {}", lower(role)),
            Self::SetRole { user, role } => write!(f, "~ user {user}: {}", lower(role)),
            Self::Reinstate { user } => write!(f, "+ access of user {user}"),
            Self::Revoke { user } => write!(f, "- access of user {user}"),
            Self::Grant { to, filter, rights } => write!(f, "+ grant to {to}: {} {filter}", list(rights)),
            Self::Withdraw { from, filter, rights } => write!(f, "- grant to {from}: {} {filter}", list(rights)),
            Self::RoomQuota { filter, size: 0 } => write!(f, "- quota for {filter}"),
            Self::RoomQuota { filter, size } => write!(f, "~ quota for {filter}: {} per room", bytes(*size)),
            Self::UserQuota { rooms: 0 } => write!(f, "- quota for each user"),
            Self::UserQuota { rooms } => write!(f, "~ quota for each user: {}", count(*rooms, "room")),
            Self::PutFilter { filter, name, is_new: true, .. } => write!(f, "+ consumer {name} over {filter}"),
            Self::PutFilter { filter, name, consumer, .. } => {
                write!(f, "~ consumer {name} over {filter}: {}", describe_settings(consumer))
            }
            Self::RemoveFilter { filter, name } => write!(f, "- consumer {name} over {filter}, in all its rooms"),
            Self::CreateRoom { subject, .. } => write!(f, "+ room {subject}"),
            Self::UpdateRoom { subject, result, .. } => write!(f, "~ room {subject}: {result}"),
            Self::RemoveRoom { subject } => write!(f, "- room {subject}, with all messages"),
            Self::AddMember { subject, user, role } => write!(f, "+ member {user} of room {subject}: {}", lower(role)),
            Self::SetMember { subject, user, role } => write!(f, "~ member {user} of room {subject}: {}", lower(role)),
            Self::RemoveMember { subject, user } => write!(f, "- member {user} of room {subject}"),
            Self::PutConsumer { subject, name, differences: None, .. } => {
                write!(f, "+ consumer {name} of room {subject}")
            }
            Self::PutConsumer { subject, name, differences: Some(differences), .. } => {
                write!(f, "~ consumer {name} of room {subject}: {}", describe_settings(differences))
            }
            Self::RemoveConsumer { subject, name } => write!(f, "- consumer {name} of room {subject}"),
            Self::PutSchedule { subject, name, differences: None, .. } => {
                write!(f, "+ schedule {name:?} of room {subject}")
            }
            Self::PutSchedule { subject, name, differences: Some(differences), .. } => {
                write!(f, "~ schedule {name:?} of room {subject}: {differences}")
            }
            Self::RemoveSchedule { subject, name } => write!(f, "- schedule {name:?} of room {subject}"),
        }
    }
}
