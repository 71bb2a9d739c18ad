//! The commands `user invite` and `user invitation`, which create, list and withdraw invitations.

use serde_json::{Value, json};
use unibus_client::Client;
use unibus_proto::v1::{Invitation, RoomInvitation};

use crate::base::exit::Result;
use crate::base::output::Output;
use crate::base::time::rfc3339;
use crate::operations::people::invitation::{self, ListedInvitation, NewInvitation};
use crate::operations::rooms::role_name;
use crate::terminal::args::{Global, InvitationCommand, InviteArgs};
use crate::terminal::context;

/// Runs `user invite`, which creates an invitation and prints its token.
pub async fn invite(args: &InviteArgs, global: &Global, out: Output) -> Result<()> {
    let input = NewInvitation { handle: args.handle.clone(), rooms: args.rooms.clone(), expires: args.expires };
    let invited = invitation::invite(&context(global, out)?, input).await?;
    let token = invited.token.to_text();
    let expires = rfc3339(invited.expires_ms);
    let value = || json!({ "handle": args.handle.as_str(), "token": token.as_str(), "expires": expires });
    out.report("invitation", value, &invited.summary())
}

/// Runs a `user invitation` subcommand, which lists the invitations or withdraws one.
pub async fn run(command: &InvitationCommand, global: &Global, out: Output) -> Result<()> {
    let cx = &context(global, out)?;
    match command {
        InvitationCommand::List => list_invitations(&cx.client, out).await,
        InvitationCommand::Withdraw { handle } => {
            let summary = invitation::withdraw(cx, handle).await?;
            out.report("invitation_withdraw", || json!({ "handle": handle.as_str() }), &summary)
        }
    }
}

async fn list_invitations(client: &Client, out: Output) -> Result<()> {
    let listed = invitation::listed(client).await?;
    if out.json {
        let invitations: Vec<Value> = listed.iter().map(invitation_json).collect();
        return out.object("invitation_list", json!({ "invitations": invitations }));
    }
    let head = [("handle", 0), ("state", 0), ("invited by", 2), ("expires", 1), ("rooms", 3)];
    out.table(&head, &listed.iter().map(invitation_row).collect::<Vec<_>>())
}

fn invitation_json(listed: &ListedInvitation) -> Value {
    let room = |room: &RoomInvitation| json!({ "subject": room.subject, "role": role_name(room.role()) });
    json!({
        "handle": listed.invitation.user,
        "state": listed.state,
        "invited_by": listed.invitation.actor_user,
        "expires": rfc3339(listed.invitation.expires_ms),
        "used": listed.accepted_ms.map(rfc3339),
        "rooms": listed.rooms.iter().map(room).collect::<Vec<_>>(),
    })
}

fn invitation_row(listed: &ListedInvitation) -> Vec<String> {
    let rooms: Vec<String> =
        listed.rooms.iter().map(|room| format!("{}:{}", room.subject, role_name(room.role()))).collect();
    let Invitation { user, actor_user, expires_ms, .. } = &listed.invitation;
    let rooms = if rooms.is_empty() { "-".into() } else { rooms.join(",") };
    vec![user.clone(), listed.state.into(), actor_user.clone(), rfc3339(*expires_ms), rooms]
}
