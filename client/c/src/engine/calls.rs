//! Dispatches the host's calls. The short calls on rooms and members are implemented here.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::FutureExt;
use serde_json::{Value, json};
use unibus_client::proto::subject::SubjectFilter;
use unibus_client::proto::v1::{Room, RoomMember, RoomPolicy, RoomRole};
use unibus_client::testing::Sandbox;
use unibus_client::{Error, RoomSettings, Unibus, internal};

use super::consumers::{DeadLetterListing, DeadLetterSelection};
use super::destination::room_id_text;
use super::reply::Frame;
use super::request::{Call, CallEnvelope, Trace};
use super::{Context, batches, connection, draining, files, invalid_error, service, subscribing, wait, worker};

/// Runs a call to its end, and returns its final result.
pub async fn run_call(call: CallEnvelope, context: Context) -> Result<Frame, Error> {
    let CallEnvelope { call, pinned, traceparent, tracestate } = call;
    let trace = Trace { traceparent, tracestate };
    let shared = context.shared.clone();
    let bus = shared.bus();
    let pinned = match pinned {
        Some(pinned) => {
            let bus = bus.clone()?;
            let wait = if let Call::Fetch(fetch) = &call { Some(fetch.wait) } else { None };
            Some(wait::retry_within_wait(bus, wait, pinned.look_up_room_id(bus)).await?)
        }
        None => None,
    };

    let value = match call {
        Call::Connect(fields) => connection::connect(&shared, fields).await?,
        Call::WaitConnected => connection::wait_until_connected(&shared).await.map(|()| json!({}))?,
        Call::Events => return connection::forward_events(context).await,
        Call::Health { timeout_ms } => connection::check_health(bus?, Duration::from_millis(timeout_ms)).await,
        Call::Stats => connection::describe_stats(bus?),
        Call::TestUser { cluster, prefix, name } => {
            let sandbox = Sandbox::in_cluster(&cluster, &prefix)?;
            let credentials = sandbox.credentials(&name).await?;
            json!({ "user": sandbox.user(&name), "credentials": credentials.as_str() })
        }
        Call::Close { timeout_ms } => {
            let timeout = Duration::from_millis(timeout_ms);
            let begun = Instant::now();
            // Running handlers may still make calls.
            let finished = draining::finish_tasks(&shared, timeout).await;
            shared.is_closed.store(true, Ordering::Relaxed);

            let timeout = internal::time_after_handlers(timeout, begun.elapsed());
            let begun = Instant::now();
            let flushed = shared.publish_flush.get_or_init(|| {
                let bus = shared.bus.get().cloned();
                let flush = async move {
                    let Some(bus) = bus else { return Ok(()) };
                    internal::close_outboxes(&bus, timeout).await
                };
                flush.boxed().shared()
            });
            let flushed = flushed.clone().await;
            // The next holder of a lock is to find the messages of this one.
            shared.close_signal.close(timeout.saturating_sub(begun.elapsed())).await;
            if let Some(bus) = shared.bus.get() {
                bus.end_direct_requests(timeout.saturating_sub(begun.elapsed())).await;
            }
            flushed.and(finished)?;
            json!({})
        }

        Call::Room { room } => describe_room(&bus?.room(&room).await?),
        Call::EnsureRoom {
            room,
            encrypted,
            stored,
            signed,
            share_history,
            private,
            retention,
            work_queue,
            id_window_ms,
        } => {
            let retention = retention.map(Into::into);
            let named = internal::NamedSwitches { persist: stored, sign: signed, share_history };
            let policy = RoomPolicy {
                encrypt: encrypted,
                persist: stored.unwrap_or(true),
                sign: signed.unwrap_or(false),
                share_history: share_history.unwrap_or(false),
                retention,
            };
            let settings = RoomSettings::new(policy).private(private.unwrap_or(false));
            let settings = work_queue.into_iter().fold(settings, RoomSettings::until_acked);
            let settings = id_window_ms.map(Duration::from_millis).into_iter().fold(settings, RoomSettings::id_window);
            describe_room(&Box::pin(bus?.ensure_room_naming(&room, settings, named)).await?.room)
        }
        Call::RemoveRoom { room } => {
            match pinned {
                Some(id) => {
                    let subject = room.parse().map_err(|why| invalid_error(format!("room {room:?}: {why}")))?;
                    bus?.client().remove_room_with_id(&subject, id).await?
                }
                None => bus?.remove_room(&room).await?,
            }
            json!({})
        }
        Call::ListRooms { filter } => {
            let filter = filter.as_deref().map(parse_filter).transpose()?;
            let rooms = bus?.client().list_rooms(filter.as_ref()).await?;
            json!({ "rooms": rooms.iter().map(describe_room).collect::<Vec<_>>() })
        }
        Call::Members { room } => {
            json!({ "members": bus?.members(&room).await?.iter().map(describe_member).collect::<Vec<_>>() })
        }
        Call::AddMember { room, user, role } => add_member(bus?, &room, &user, role.into()).await?,
        Call::RemoveMember { room, user } => bus?.remove_member(&room, &user).await.map(|_| json!({}))?,

        Call::Subscribe { filter, start, after, until_end } => {
            let mut subscribe = bus?.subscribe(&filter).start(start.into());
            if let Some(position) = after {
                subscribe = subscribe.after(position.parse()?);
            }
            connection::wait_connected_if_lazy(&shared).await?;
            return subscribing::run_subscription(if until_end { subscribe.until_end() } else { subscribe }, context)
                .await;
        }
        Call::Work(work) => return worker::run_worker(bus?, work, pinned, context).await,
        Call::Fetch(fetch) => return batches::run_fetch(fetch, pinned, context).await,
        Call::SettleJobs(jobs) => {
            bus?;
            json!({ "warnings": Box::pin(shared.batches.settle(jobs)).await? })
        }
        Call::EnsureConsumer(setup) => setup.ensure_consumer_exists(bus?).await.map(|()| json!({}))?,
        Call::Backlog(consumer) => consumer.backlog(bus?).await?,
        Call::DeadLetters(DeadLetterListing { consumer, content_max }) => {
            return consumer.dead_letters(bus?, content_max, context).await;
        }
        Call::RetryDead(DeadLetterSelection { consumer, sequences }) => {
            let (bus, name) = consumer.resolve_owner(bus?)?;
            json!({ "count": bus.retry_dead(&consumer.filter, name, sequences.as_deref()).await? })
        }
        Call::DropDead(DeadLetterSelection { consumer, sequences }) => {
            let (bus, name) = consumer.resolve_owner(bus?)?;
            json!({ "count": bus.drop_dead(&consumer.filter, name, sequences.as_deref()).await? })
        }

        Call::Serve { to, parallel, direct, timeout_ms } => {
            let timeout = timeout_ms.map(Duration::from_millis);
            return service::run_service(bus?, &to, parallel, direct.unwrap_or(true), timeout, context).await;
        }
        Call::PutFile(file) => return Box::pin(files::run_put_file(bus?, file, &trace, context)).await,
        Call::GetFile { room, sequence } => return files::run_get_file(bus?, &room, sequence, context).await,
    };
    Ok(Frame::of(&value))
}

fn parse_filter(text: &str) -> Result<SubjectFilter, Error> {
    text.parse().map_err(|error| invalid_error(format!("filter {text:?}: {error}")))
}

async fn add_member(bus: &Unibus, room: &str, user: &str, role: RoomRole) -> Result<Value, Error> {
    let added = bus.ensure_member(room, user, role).await?;
    let Err(mut error) = added.history else { return Ok(json!({ "closed_messages": added.closed_messages })) };
    error.message = format!(
        "{user} is a member of {room} now, but was not given its history: {}; to try again, repeat the call",
        error.message
    );
    Err(internal::after_partial_effect(error))
}

fn describe_room(room: &Room) -> Value {
    let policy = room.policy.unwrap_or_default();
    json!({
        "subject": room.subject,
        "room_id": room_id_text(room),
        "encrypted": policy.encrypt,
        "stored": policy.persist,
        "signed": policy.sign,
        "share_history": policy.share_history,
        "head": room.head,
    })
}

fn describe_member(member: &RoomMember) -> Value {
    let role = match member.role() {
        RoomRole::Admin => "admin",
        RoomRole::Member => "member",
        _ => "reader",
    };
    json!({ "user": member.user, "role": role })
}
