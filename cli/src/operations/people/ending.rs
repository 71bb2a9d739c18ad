//! Runs the SDK's steps that follow the end of a key or a device, and reports their results. The command itself has
//! succeeded by then, so a failed step makes it partly done.

use unibus_client::{EndReport, Ending, KeyUse, Unibus, Use, internal};
use unibus_proto::id::Handle;

use super::key_uses::describe_use;
use crate::base::exit::Result;
use crate::base::output::count;
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::session::bus;

/// Maximum number of findings about rooms that are listed. `trust show` has all of them.
const LISTED_MAX: usize = 20;

/// Records the revoked devices of `user` in the caller's rooms, and names what the ended keys hold or have signed.
pub async fn follow_up(cx: &Context, user: &Handle, ending: Ending) -> Result<()> {
    follow_up_as(cx, &bus(cx.client.clone())?, &[], user, ending).await;
    Ok(())
}

/// Like [`follow_up`], with the bus `caller`. It also examines and repairs the rooms of the `others`, such as a
/// service's keeper.
pub async fn follow_up_as(cx: &Context, caller: &Unibus, others: &[Unibus], user: &Handle, ending: Ending) {
    let steps = internal::Aftermath { caller, others, user, ending: &ending };
    let mut report = EndReport::default();
    let result = Box::pin(steps.run(&mut report)).await;

    show_findings(cx, user, &report);
    if let Err(error) = result {
        let message = format!("{}\nleft to do: unibusctl trust show --user {user}", error.message);
        cx.warn_of_undone(WarningCode::StepFailed.with(message));
    }
    save_ends(cx, caller).await;
}

/// Saves the ends in the key store of `caller`, so that no restore can bring those keys back unnoticed.
pub async fn save_ends(cx: &Context, caller: &Unibus) {
    if let Err(error) = Box::pin(caller.keys().save_ends()).await {
        cx.warn_of_undone(WarningCode::NotSaved.with(error.message));
    }
}

fn show_findings(cx: &Context, user: &Handle, report: &EndReport) {
    if cx.global.verbose && !report.recorded.is_empty() {
        cx.hint(format!("recorded the revoked devices in {}", count(report.recorded.len() as u64, "room")));
    }
    for (room, error) in &report.left {
        let message = format!("{room} does not name the revoked devices: {}", error.message);
        cx.warn_of_undone(WarningCode::StepFailed.with(message));
    }
    for (room, error) in &report.uses.failed {
        cx.warn(WarningCode::StepFailed.with(format!("{room} was not examined: {}", error.message)));
    }

    let (users, others): (Vec<_>, Vec<_>) = report.uses.uses.iter().partition(|it| matches!(it.what, Use::User { .. }));
    let describe = |found: &KeyUse| {
        let (what, remedy) = describe_use(user, found);
        let place = found.subject.as_ref().map(|subject| format!("in {subject}, ")).unwrap_or_default();
        format!("check: {place}{user} {what}; {remedy}")
    };
    // A thief's users keep their access, so other findings must not push them out of the list.
    let caller = cx.client.identity().handle.as_str();
    let is_caller = |found: &KeyUse| matches!(&found.what, Use::User { user, .. } if user == caller);
    users.into_iter().filter(|found| !is_caller(found)).for_each(|found| cx.notify(describe(found)));

    let mut lines: Vec<String> = others.into_iter().map(describe).collect();
    lines.dedup();
    lines.iter().take(LISTED_MAX).for_each(|line| cx.notify(line));
    if lines.len() > LISTED_MAX {
        cx.notify(format!("and {} more: unibusctl trust show --user {user}", lines.len() - LISTED_MAX));
    }
}
