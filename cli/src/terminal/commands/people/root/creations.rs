//! Certifies individual rooms, for `trust room` and for the rooms that `trust init` offers to certify.

use serde_json::json;
use unibus_client::{Client, ErrorCode, RoomCreation, Unibus};
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{User, UserStatus};

use crate::base::exit::{Exit, Result};
use crate::base::output::Output;
use crate::base::time::rfc3339;
use crate::base::warning::WarningCode;
use crate::operations::rooms::own_rooms::is_scratch_room;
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

    let rooms = sign_room_certificates(client, &creations, out).await?;
    out.json_or_text("trust_room", || json!({ "rooms": rooms }), || rooms.join("\n"))?;
    Ok(Exit::Done)
}

/// Asks the caller to certify those of the caller's rooms that services would refuse, because their creator's key is no
/// longer a user's, or because only the root of the `earlier` client covered them. Returns the subjects of the rooms that
/// were certified. Skips the rooms of `uncertified` users, who must be certified first.
pub async fn offer_room_certificates(
    earlier: &Client,
    bus: &Unibus,
    uncertified: &[String],
    global: &Global,
    out: Output,
) -> Result<Vec<String>> {
    let users = bus.client().list_users().await.during(STEP)?;
    let mut listed = bus.client().list_rooms(None).await.during("list your rooms")?;
    listed.retain(|room| !is_scratch_room(&room.subject));
    let rooms = listed.iter().filter_map(|room| room.subject.parse().ok()).collect();

    let mut offered = Vec::new();
    let mut left = Vec::new();
    for creation in rooms_needing_certificate(bus.client(), rooms).await? {
        let before = earlier.creation_of(&creation.subject).await.during(STEP)?;
        let was_entitled = before.is_entitled && before.hash == creation.hash;
        let has_key =
            |user: &&User| user.status() == UserStatus::Active && sha256(&user.user_key) == creation.fingerprint;
        if users.iter().find(has_key).is_some_and(|user| !was_entitled || uncertified.contains(&user.handle)) {
            continue;
        }

        match Box::pin(print_creator_and_members(bus, &creation, out)).await {
            Ok(()) if !global.yes || was_entitled => offered.push(creation),
            Ok(()) => left.push(creation),
            Err(failure) => out.warn(WarningCode::StepFailed.with(failure.message)),
        }
    }

    if !offered.is_empty() && confirm_loss(global, out, CERTIFY_CONFIRMATION_TEXT, "certify").is_err() {
        left.append(&mut offered);
    }
    if !left.is_empty() {
        let subjects: Vec<_> = left.iter().map(|creation| creation.subject.as_str()).collect();
        out.warn(WarningCode::RoomRefused.with(format!(
            "services refuse some rooms whose creators cannot be certified. If they are genuine and services need \
             them, run: unibusctl trust room {}",
            subjects.join(" ")
        )));
    }
    sign_room_certificates(bus.client(), &offered, out).await
}

/// Finds those `rooms` that services refuse until an admin certifies them, and returns who created each and when.
pub async fn rooms_needing_certificate(client: &Client, rooms: Vec<Subject>) -> Result<Vec<RoomCreation>> {
    let mut creations = Vec::new();
    for subject in rooms {
        match client.creation_of(&subject).await {
            Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => {}
            creation => creations.push(creation.during(format!("look up the creator of {subject}"))?),
        }
    }
    creations.retain(|creation| !creation.is_entitled && creation.check_certifiable().is_ok());
    Ok(creations)
}

/// Certifies rooms that the caller has confirmed, and returns their subjects.
pub async fn sign_room_certificates(client: &Client, creations: &[RoomCreation], out: Output) -> Result<Vec<String>> {
    let mut subjects = Vec::new();
    for creation in creations {
        let subject = &creation.subject;
        let signed = client.certify_room(creation).await.during(format!("certify room {subject}"));
        signed.map_err(|failure| if subjects.is_empty() { failure } else { failure.partly() })?;
        out.hint(format!("certified room {subject}"));
        subjects.push(subject.to_string());
    }
    Ok(subjects)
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
