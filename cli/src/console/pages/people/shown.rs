//! Checks that a user's key, an invitation or the policy is still the one that a form's page showed.

use futures::FutureExt;
use futures::future::BoxFuture;
use unibus_proto::id::Handle;

use crate::base::exit::Result;
use crate::console::action::{Values, outdated_form_error};
use crate::console::page::Page;
use crate::operations::people::{invitation, user};
use crate::session::During;

/// Name of the hidden form field that holds a value which the user has seen on the page, such as a key's fingerprint.
/// The form is refused if the cluster has a different value by the time it is submitted.
pub const SHOWN_STATE_FIELD: &str = "_shown";

/// Fails unless the user has the key whose fingerprint the page has shown.
pub fn verify_key_unchanged<'a>(page: &'a Page, values: &'a Values) -> BoxFuture<'a, Result<()>> {
    let compare = async {
        let Ok(handle) = values.get("handle").parse::<Handle>() else { return Ok(()) };
        let found = page.client().user(&handle).await.during(format!("user {handle}"))?;
        require_unchanged(values, &user::fingerprint(&found), &format!("the key of {handle} was replaced"))
    };
    compare.boxed()
}

/// Fails if the user was invited again since the page was loaded, which is detected by a changed expiry time.
pub fn verify_invitation_unchanged<'a>(page: &'a Page, values: &'a Values) -> BoxFuture<'a, Result<()>> {
    let compare = async {
        let handle = values.get("handle");
        let all = invitation::listed(page.client()).await?;
        let Some(found) = all.iter().find(|listed| listed.invitation.user == handle) else { return Ok(()) };
        require_unchanged(values, &found.invitation.expires_ms.to_string(), &format!("{handle} was invited again"))
    };
    compare.boxed()
}

/// Fails if the list of exceptions to the ban on plaintext rooms has changed since the page was loaded. The form holds
/// the earlier list, separated by spaces.
pub fn verify_exceptions_unchanged<'a>(page: &'a Page, values: &'a Values) -> BoxFuture<'a, Result<()>> {
    let compare = async {
        let policy = page.client().policy().await.during("read the policy")?;
        require_unchanged(values, &policy.plaintext_exceptions.join(" "), "the exceptions were changed")
    };
    compare.boxed()
}

fn require_unchanged(values: &Values, found: &str, change: &str) -> Result<()> {
    if values.get(SHOWN_STATE_FIELD) == found { Ok(()) } else { Err(outdated_form_error(change)) }
}
