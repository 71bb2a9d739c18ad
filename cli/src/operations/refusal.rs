//! Corrects the remedy of a refusal that is no matter of permissions, such as the one for a room's last admin. The code
//! `FORBIDDEN` advises asking an admin, which does not help an admin. The refusal's message names the step that does.

use unibus_client::Client;
use unibus_proto::code::ErrorCode;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomRole, UserRole};

use crate::base::exit::{Failure, Result};

/// Removes the advice to ask an admin from the result of changing a user, if the caller is an admin of the cluster.
pub async fn advise_cluster_admin<T>(client: &Client, result: Result<T>) -> Result<T> {
    if !advises_asking_admin(&result) {
        return result;
    }
    let caller = client.user(&client.identity().handle).await;
    if caller.is_ok_and(|user| user.role() == UserRole::Admin) { without_remedy(result) } else { result }
}

/// Removes the advice to ask an admin from the result of changing a member, if the caller is an admin of the room.
pub async fn advise_room_admin<T>(client: &Client, subject: &Subject, result: Result<T>) -> Result<T> {
    if !advises_asking_admin(&result) {
        return result;
    }
    let room = client.room(subject).await;
    if room.is_ok_and(|room| room.own_role() == RoomRole::Admin) { without_remedy(result) } else { result }
}

fn advises_asking_admin<T>(result: &Result<T>) -> bool {
    result.as_ref().is_err_and(|failure| failure.remedy == Failure::of_code(ErrorCode::Forbidden, "").remedy)
}

fn without_remedy<T>(result: Result<T>) -> Result<T> {
    result.map_err(|failure| Failure { remedy: None, ..failure })
}
