//! Creates, withdraws and lists the invitations with which people become users.

use std::collections::BTreeSet;
use std::time::Duration;

use unibus_client::Client;
use unibus_client::e2e::InvitationTerms;
use unibus_host::files::InvitationToken;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::Handle;
use unibus_proto::v1::{Invitation, RoomInvitation, StoredInvitation};

use super::{Membership, bundle};
use crate::base::exit::{Exit, Failure, Result};
use crate::base::random::fill;
use crate::base::time::rfc3339;
use crate::operations::{Context, Summary};
use crate::session::{During, sealer};

/// The default lifetime of an invitation token.
pub const EXPIRES_DEFAULT: &str = "24h";

/// The terms of a new invitation.
pub struct NewInvitation {
    /// The name of the new user.
    pub handle: Handle,
    /// The rooms that the user joins.
    pub rooms: Vec<Membership>,
    /// The lifetime of the invitation token.
    pub expires: Duration,
}

/// A new invitation.
pub struct IssuedInvitation {
    /// The secret with which the user joins.
    pub token: InvitationToken,
    /// The time at which the token expires, in milliseconds since the Unix epoch.
    pub expires_ms: u64,
}

impl IssuedInvitation {
    /// Summarises the invitation for the user. The summary contains the secret token.
    pub fn summary(&self) -> Summary {
        let handle = &self.token.user;
        let expires = rfc3339(self.expires_ms);
        Summary::line(self.token.to_text().as_str()).hint(format!(
            "this token works once, until {expires}; whoever has it can become {handle}, so send it privately\nnext: \
             {handle} runs `unibusctl join` and pastes it"
        ))
    }
}

/// Invites a new user.
pub async fn invite(cx: &Context, input: NewInvitation) -> Result<IssuedInvitation> {
    let handle = &input.handle;
    let step = format!("invite {handle}");
    let Context { client, credentials, .. } = cx;
    let nodes = bundle::collect_node_addresses(cx, &step).await?;
    let token = InvitationToken::generate(handle.clone(), client.cluster_id(), credentials.ca().into(), nodes, fill);
    let rooms = input.rooms.iter().map(|room| (room.subject.clone(), room.role)).collect();
    let terms = InvitationTerms::new(rooms, input.expires);

    let invited = Box::pin(sealer(client.clone())?.invite(&token, &terms)).await;
    let expires_ms = invited.during(&step).map_err(|failure| {
        if failure.code == ErrorCode::AlreadyExists.as_str() {
            return failure.remedy(format!("unibusctl room member add SUBJECT {handle}"));
        }
        failure
    })?;

    Ok(IssuedInvitation { token, expires_ms })
}

/// Withdraws the invitation for `handle`, so that its token no longer works.
pub async fn withdraw(cx: &Context, handle: &Handle) -> Result<Summary> {
    let step = format!("withdraw the invitation of {handle}");
    let withdrawn = sealer(cx.client.clone())?.withdraw_invitation(handle).await.during(step);
    withdrawn.map_err(|failure| failure.remedy("unibusctl user invitation list"))?;
    Ok(Summary::line(handle.as_str())
        .hint(format!("the token for {handle} no longer works\nnext: unibusctl user invitation list")))
}

/// Fails if `handle` has an open invitation, which a new user of that name would cancel.
pub async fn refuse_invited_name(client: &Client, handle: &Handle) -> Result<()> {
    let names = BTreeSet::from([handle.as_str()]);
    refuse_invited_names(client, &names).await
}

/// Like [`refuse_invited_name`] for several names. The error names the first one that is invited.
pub async fn refuse_invited_names(client: &Client, names: &BTreeSet<&str>) -> Result<()> {
    if names.is_empty() {
        return Ok(());
    }

    let invitations = match listed(client).await {
        // The caller may not add a user either, and that refusal has the better remedy.
        Err(failure) if failure.exit == Exit::Denied => return Ok(()),
        found => found?,
    };
    let invited = invitations.iter().find(|it| it.state == "open" && names.contains(it.invitation.user.as_str()));
    let Some(invited) = invited else { return Ok(()) };

    let handle = &invited.invitation.user;
    let message = format!("found an open invitation for {handle}, expected an unused name; nothing was changed");
    Err(Failure::of_code(ErrorCode::AlreadyExists, message)
        .remedy(format!("choose another name, or first run: unibusctl user invitation withdraw {handle}")))
}

/// An invitation as the nodes report it.
pub struct ListedInvitation {
    /// The terms of the invitation.
    pub invitation: Invitation,
    /// The rooms that the user joins.
    pub rooms: Vec<RoomInvitation>,
    /// The invitation's state: `open`, `expired` or `used`.
    pub state: &'static str,
    /// The time at which the invitation was accepted, in milliseconds since the Unix epoch.
    pub accepted_ms: Option<u64>,
}

impl ListedInvitation {
    fn of(stored: StoredInvitation, now_ms: u64) -> Self {
        let invitation: Invitation = stored.invitation.and_then(|it| it.decode_unverified().ok()).unwrap_or_default();
        let rooms = invitation.rooms.iter().filter_map(|room| room.decode_unverified().ok()).collect();
        let accepted_ms = stored.acceptance.map(|_| stored.accepted_ms);
        let state = match accepted_ms {
            Some(_) => "used",
            None if now_ms < invitation.expires_ms => "open",
            None => "expired",
        };
        Self { invitation, rooms, state, accepted_ms }
    }
}

/// All invitations, by handle.
pub async fn listed(client: &Client) -> Result<Vec<ListedInvitation>> {
    const STEP: &str = "list invitations";
    let stored = client.list_invitations().await.during(STEP)?;
    let now_ms = client.node_time_ms().await.during(STEP)?;
    Ok(stored.into_iter().map(|stored| ListedInvitation::of(stored, now_ms)).collect())
}
