//! The command `trust room`, which certifies individual rooms.

use serde_json::json;
use unibus_client::{Client, ErrorCode, RoomCreation, Unibus};
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;

use crate::base::exit::{Exit, Result};
use crate::base::output::Output;
use crate::base::time::rfc3339;
use crate::operations::rooms::role_name;
use crate::session::{During, Session, bus};
use crate::terminal::args::{Global, TrustRoomArgs};
use crate::terminal::confirm_loss;

const STEP: &str = "certify rooms";
const CERTIFY_CONFIRMATION_TEXT: &str =
    "all services and agents will accept these rooms, whose members read what they publish there";

/// Runs `trust room`, which certifies the named rooms after confirmation, so that services and agents accept them.
pub async fn certify_rooms(args: &TrustRoomArgs, global: &Global, out: Output) -> Result<Exit> {
    let bus = bus(Session::open(global, out)?.client)?;
    let client = bus.client();
    client.check_can_certify(STEP).await?;

    let mut creations = Vec::new();
    for subject in &args.subjects {
        let step = format!("certify room {subject}");
        let creation = client.creation_of(subject).await.during(&step)?;
        creation.check_certifiable().during(&step)?;
        Box::pin(print_creator_and_members(&bus, &creation, out)).await?;
        creations.push(creation);
    }
    confirm_loss(global, out, CERTIFY_CONFIRMATION_TEXT, "certify")?;

    client.certify_rooms(&creations).await.during(STEP)?;
    let rooms: Vec<_> = args.subjects.iter().map(Subject::as_str).collect();
    rooms.iter().for_each(|subject| out.hint(format!("certified room {subject}")));
    out.json_or_text("trust_room", || json!({ "rooms": rooms }), || rooms.join("\n"))?;
    Ok(Exit::Done)
}

/// Prints a room's creator and, if the caller may see them, its verified members.
async fn print_creator_and_members(bus: &Unibus, creation: &RoomCreation, out: Output) -> Result<()> {
    let RoomCreation { subject, creator, policy, .. } = creation;
    let kind = if policy.encrypt { "encrypted" } else { "plaintext" };
    let key = describe_key(bus.client(), creator, creation.fingerprint).await?;
    out.notify(format!("{subject} ({kind}) was created at {} by {key}", rfc3339(creation.created_ms)));

    let members = match bus.keys().members_after(creation).await {
        Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::Forbidden) => {
            out.notify("  you may not see its members");
            return Ok(());
        }
        members => members.during(format!("certify room {subject}"))?,
    };
    for member in members {
        let key = match (member.user.parse::<Handle>(), <[u8; 32]>::try_from(&member.key_fingerprint[..])) {
            (Ok(user), Ok(key)) => describe_key(bus.client(), &user, key).await?,
            _ => format!("{:?}", member.user),
        };
        out.notify(format!("  {}  {key}", role_name(member.role())));
    }
    Ok(())
}

async fn describe_key(client: &Client, user: &Handle, key: [u8; 32]) -> Result<String> {
    let is_certified = client.certified(user, key).await.during(STEP)?.is_some();
    Ok(format!("{user}  {} ({})", hex::encode(key), if is_certified { "certified" } else { "not certified" }))
}
