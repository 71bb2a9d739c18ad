//! Holds back the planned changes of rooms that would delete stored messages, and finds those that change who can read.

use unibus_client::Client;
use unibus_proto::subject::Subject;

use super::plan::{Change, Plan, Removal};
use crate::base::exit::Result;
use crate::base::summary::Remark;
use crate::operations::rooms::impact::Impact;
use crate::session::During;

/// Marks each change that deletes messages as unresolved, unless `allowed_removals` allows that, and adds a note for each
/// harm that remains. Returns the sentences about changed access, which the user must confirm.
pub(super) async fn review_room_updates(
    client: &Client,
    plan: &mut Plan,
    allowed_removals: &[Removal],
) -> Result<Vec<String>> {
    let mut access_changes = Vec::new();
    for change in std::mem::take(&mut plan.changes) {
        if let Change::UpdateRoom { subject, room: wanted, .. } = &change {
            let step = format!("room {subject}");
            let parsed: Subject = subject.parse().expect("the file was validated");
            let room = client.room(&parsed).await.during(&step)?;
            let settings = wanted.settings_over(room.policy.unwrap_or_default());
            let Impact { deletion, access } = Impact::of(client, &room, &settings).await.during(step)?;
            if let Some(deletion) = deletion.as_ref().filter(|_| !allowed_removals.contains(&Removal::Messages)) {
                plan.unresolved.push(format!(
                    "room {subject} keeps its earlier settings, because under the new ones {deletion}; to accept that, \
                     add --remove messages"
                ));
                continue;
            }
            plan.notes.extend(deletion.iter().chain(&access).map(|harm| Remark::Note(format!("note: {harm}"))));
            access_changes.extend(access);
        }
        plan.changes.push(change);
    }
    Ok(access_changes)
}
