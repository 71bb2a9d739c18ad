//! Chooses the room to which an agent sends its answer to a task.

use unibus_client::{Message, Received, Unibus, headers};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceBundle, DeviceKind, Room, RoomRole};

use crate::base::exit::{Failure, Result};
use crate::base::parse::MessagePlace;
use crate::operations::answers;
use crate::operations::envelope::{AgentRoom, Envelope};
use crate::session::During;

/// Chooses the room to which the answer to `task` is sent, and formats the answer for that room. `inbox` is the subject
/// of the answering agent's inbox.
pub async fn route_answer(
    bus: &Unibus,
    inbox: &Subject,
    place: &MessagePlace,
    task: &Received,
    answer: Envelope,
) -> Result<(Subject, Message)> {
    let Envelope { thread, reply_to, .. } = Envelope::of(task);
    let step = format!("reply to {}/{}", place.subject, task.sequence);
    let room = bus.room(place.subject.as_str()).await.during(&step)?;
    let is_shared = place.subject != *inbox;
    if is_shared && room.room_id != task.room_id.to_bytes() {
        let message = format!("{step}: the task's room was removed, and another has its subject; nothing was sent");
        return Err(Failure::of_code(ErrorCode::RoomClosed, message).remedy("drop the task"));
    }
    // In a work queue, the answer would be a job for the other workers.
    if is_shared && !room.until_acked {
        let message = Envelope { thread, ..answer }.to_readable_message();
        let message = message.header(headers::REPLY_TO, place.sequence.to_string()).header(headers::TO, &*task.user);
        return Ok((place.subject.clone(), message));
    }

    let agent = bus.identity().handle.as_str();
    let private = answers::subject(bus, agent, &task.user).await;
    let wanted = match reply_to {
        _ if is_shared => None,
        Some(wanted) if private.as_ref().is_ok_and(|private| *private == wanted) => None,
        Some(wanted) => may_direct_answer_to(bus, &wanted, &task.user).await?.then_some(wanted),
        None => find_user_inbox(bus, &task.user, is_encrypted(&room)).await?,
    };
    if let Some(to) = wanted {
        return Ok((to, Envelope { thread, reply_to: Some(inbox.clone()), ..answer }.to_message()));
    }
    answers::ensure_answer_room(bus, agent, &task.user).await?;
    let thread = thread.or_else(|| Some(format!("{}/{}", place.subject, task.sequence)));
    Ok((private?, Envelope { thread, ..answer }.to_readable_message()))
}

fn is_encrypted(room: &Room) -> bool {
    room.policy.is_some_and(|policy| policy.encrypt)
}

/// Returns whether `user` may ask the agent to send its answer to the room `subject`. It is false if the room does not
/// exist, or if only members may write there and the user may not. This keeps users from writing to such rooms through
/// the agent.
async fn may_direct_answer_to(bus: &Unibus, subject: &Subject, user: &str) -> Result<bool> {
    let step = format!("look at the room for the answer, {subject}");
    let room = match bus.room(subject.as_str()).await {
        Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => return Ok(false),
        found => found.during(&step)?,
    };
    if room.guests || !room.policy.is_some_and(|policy| policy.encrypt || policy.sign) {
        return Ok(true);
    }
    let members = bus.members(subject.as_str()).await.during(&step)?;
    Ok(members.iter().any(|member| member.user == user && member.role() >= RoomRole::Member))
}

/// Returns the subject of the inbox room of `user`, if that room exists. If `is_confidential` is true, the user must
/// also be an agent, because anybody could have created a room that is named like a person's inbox.
async fn find_user_inbox(bus: &Unibus, user: &str, is_confidential: bool) -> Result<Option<Subject>> {
    let (Ok(room), Ok(handle)) = (AgentRoom::In.of(user), user.parse::<Handle>()) else { return Ok(None) };
    let step = format!("find the inbox of {user}");
    match bus.room(room.as_str()).await {
        Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => return Ok(None),
        found => drop(found.during(&step)?),
    }
    if !is_confidential {
        return Ok(Some(room));
    }
    let devices = bus.client().device_list(&handle).await.during(&step)?.bundles;
    let mut bundles = devices.iter().filter_map(|signed| signed.decode_unverified::<DeviceBundle>().ok());
    Ok(bundles.any(|bundle| bundle.kind() == DeviceKind::Agent).then_some(room))
}
