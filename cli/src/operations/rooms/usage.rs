//! Lists the rooms of all users, which only cluster admins can see.

use unibus_client::{Client, Error};
use unibus_proto::code::ErrorCode;
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{Room, RoomUsage};

/// Lists up to `limit` rooms of all users, and says whether more may follow. Returns `None` if the caller is not a
/// cluster admin, or the node's version is too old.
pub async fn list(
    client: &Client,
    filter: Option<&SubjectFilter>,
    limit: usize,
) -> Result<Option<(Vec<RoomUsage>, bool)>, Error> {
    let mut rooms = Vec::new();
    let mut token = String::new();
    while rooms.len() < limit {
        let wanted = (limit - rooms.len()).min(PAGE_MAX as usize) as u32;
        let (page, next) = match client.room_usage_page(filter, wanted, &token).await {
            Err(error) if error.code == ErrorCode::Forbidden => return Ok(None),
            page => page?,
        };
        rooms.extend(page);
        if next.is_empty() {
            return Ok(Some((rooms, false)));
        }
        token = next;
    }
    Ok(Some((rooms, true)))
}

/// Looks up a room. If the caller can see it only as a cluster admin, the handles of the room's admins are returned
/// too.
pub async fn find(client: &Client, subject: &Subject) -> Result<(Room, Option<Vec<String>>), Error> {
    let not_found = match client.room(subject).await {
        Err(error) if error.code == ErrorCode::RoomNotFound => error,
        found => return Ok((found?, None)),
    };
    let filter = subject.as_str().parse().expect("a subject is a filter");
    let usage = list(client, Some(&filter), 1).await?.and_then(|(mut rooms, _)| rooms.pop());
    usage.and_then(|usage| Some((usage.room?, Some(usage.admins)))).ok_or(not_found)
}
