//! Lists the rooms of all users, which only cluster admins can see.

use unibus_client::internal::list_up_to;
use unibus_client::{Client, Error};
use unibus_proto::code::ErrorCode;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{Room, RoomUsage};

/// Lists up to `limit` rooms of all users, and says whether more may follow. Returns `None` if the caller is not a
/// cluster admin.
pub async fn list(
    client: &Client,
    filter: Option<&SubjectFilter>,
    limit: usize,
) -> Result<Option<(Vec<RoomUsage>, bool)>, Error> {
    let fetch = |token: String, size| async move { client.room_usage_page(filter, size, &token).await };
    match list_up_to(limit, String::new(), fetch).await {
        Err(error) if error.code == ErrorCode::Forbidden => Ok(None),
        listed => listed.map(|(rooms, next)| Some((rooms, !next.is_empty()))),
    }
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
