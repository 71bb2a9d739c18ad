//! Asks the crate the question of a row, in the order in which the SDK asks.

use unibus_proto::ended::KeyId;
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{Delivery, GetDeviceListResponse, RestoreNotice, RoomInvitation, RosterEntry, User, delivery};
use unibus_trust::access::{AccessError, AccessLog, Memory, Seals};
use unibus_trust::pins::{Judgement, Pins};
use unibus_trust::{
    Acquaintance, DevicesError, MemberKey, ReportedMember, Roster, RosterError, SenderError, ShownMessage,
    VerifiedDevices, verify_acceptance, verify_create, verify_sender,
};

use crate::file::{Lies, Row, keys_for};
use crate::people::{CLUSTER, NOW_MS, ROOM};

/// Returns the verdict on a row, and the words of a refusal.
pub fn judge(lies: &Lies, row: &Row) -> (String, String) {
    let roster = match read_roster(lies, &row.roster) {
        Ok(roster) => roster,
        Err(error) => return (format!("invalid event {}", error.height), error.reason),
    };
    let verdict = match &*row.question {
        "roster" => judge_roster(lies, row, roster),
        "devices" => match judge_devices(lies, row, &roster) {
            Ok(verdict) => verdict,
            Err(error) => return ("lie".into(), error.problem),
        },
        "invitation" => roster.open_invitation(&lies.get(&row.shown)[0], NOW_MS).map_or("void", |_| "open").into(),
        "acceptance" => judge_acceptance(lies, row),
        "message" => judge_message(lies, row, &roster).into(),
        "creator" => judge_creator(lies, row).into(),
        other => panic!("{}: the question {other} is unknown", row.name),
    };
    (verdict, String::new())
}

fn read_roster(lies: &Lies, entries: &str) -> Result<Roster, RosterError> {
    let mut roster = Roster::new(ROOM, CLUSTER);
    roster.extend(lies.get(entries))?;
    Ok(roster)
}

fn has_ended(row: &Row) -> impl Fn(KeyId) -> bool {
    |id| row.ended.contains(&hex::encode(id.0))
}

fn read_log(lies: &Lies, row: &Row) -> Result<AccessLog, AccessError> {
    let root = hex::decode(&lies.root).unwrap().try_into().unwrap();
    let mut log = AccessLog::new(CLUSTER, Some(root), Memory::default());
    log.take(lies.get(&row.shown), Seals::All)?;
    Ok(log)
}

fn judge_roster(lies: &Lies, row: &Row, mut roster: Roster) -> String {
    let log = read_log(lies, row).unwrap();
    let is_spent = |invitation: &[u8; 32], member: &[u8; 32]| {
        has_ended(row)(KeyId::of(invitation)) || log.is_invitation_spent(invitation, member)
    };
    if roster.member_by_spent_invitation(is_spent).is_some() {
        return "withdrawn invitation".into();
    }
    let seen = read_roster(lies, &row.seen).unwrap();
    let pins = match (seen.creation().zip(seen.anchor()), row.in_trust_file) {
        (None, _) => Pins::default(),
        (Some((creation, anchor)), true) => Pins::fixed(seen.subject(), creation, anchor, seen.lineage()),
        (Some(_), false) => match Pins::default().judge(&seen, &[], NOW_MS) {
            Judgement::Accept(pins) => pins,
            _ => panic!("{}: the first sight of a roster is refused", row.name),
        },
    };
    match pins.judge(&roster, &lies.get::<RestoreNotice>(&row.notice), NOW_MS) {
        Judgement::Behind => "behind".into(),
        Judgement::OtherCreation => "other creation".into(),
        Judgement::Accept(pins) => {
            roster.merge_ended_memberships(&pins.ended);
            let readers: Vec<_> = roster.readers().iter().map(|(user, _)| user.to_string()).collect();
            format!("readers [{}]", readers.join(" "))
        }
    }
}

fn judge_devices(lies: &Lies, row: &Row, roster: &Roster) -> Result<String, DevicesError> {
    let bob: Handle = "bob".parse().unwrap();
    let read = |answer: &GetDeviceListResponse| VerifiedDevices::read_or_none(CLUSTER, bob.clone(), answer, NOW_MS);
    let shown = lies.get(&row.shown).remove(0);
    let (_, fingerprint) = roster.role_and_key_at("bob", u64::MAX).unwrap();
    let mut member = ReportedMember::new(&User::default(), None, read(&shown)?, fingerprint).unwrap();
    member.devices.exclude_revoked(roster, has_ended(row));
    if member.key != MemberKey::Signed {
        return Err(DevicesError { user: bob, problem: "different key".into() });
    }

    let mut devices = member.devices;
    let mut pinned = None;
    if let Some(seen) = lies.get(&row.seen).first() {
        let seen = read(seen)?;
        if row.in_trust_file {
            Acquaintance::from_pinned_values(seen.fingerprint, seen.version, seen.hash).check(&devices)?;
        } else {
            pinned = Some(Acquaintance::check_and_update(None, &seen, NOW_MS)?);
        }
    }
    let pinned = Acquaintance::check_and_update(pinned.clone(), &devices, NOW_MS).or_else(|_| {
        let pinned = pinned.map(|pinned| pinned.roll_back_for_restores(&lies.get(&row.notice)));
        Acquaintance::check_and_update(pinned, &devices, NOW_MS)
    })?;
    pinned.exclude_ended(&mut devices);
    Ok(keys_for(devices.readers(&shown.user_key)?.iter().map(|reader| reader.device.0)))
}

fn judge_acceptance(lies: &Lies, row: &Row) -> String {
    let invitation: RoomInvitation = lies.get(&row.seen).remove(0);
    let token = sha256(&invitation.invitation_key);
    match verify_acceptance(CLUSTER, &lies.get(&row.shown)[0], &invitation.user, &token) {
        Ok(key) => format!("key {}", hex::encode(&key[..4])),
        Err(_) => "refused".into(),
    }
}

fn judge_creator(lies: &Lies, row: &Row) -> &'static str {
    let entry: RosterEntry = lies.get(&row.roster).remove(0);
    let creation = verify_create(CLUSTER, &entry.event.unwrap(), &entry.actor.unwrap()).unwrap();
    let Ok(log) = read_log(lies, row) else { return "lie" };
    let standing = log.standing(&creation, has_ended(row));
    let is_own = standing.is_own(hex::encode(creation.fingerprint) == lies.own_key, creation.creator.as_str() == "bob");

    let earlier = read_roster(lies, &row.seen).unwrap();
    let may_have_subject =
        row.seen.is_empty() || standing.may_succeed(is_own, creation.fingerprint, &earlier.lineage());
    if standing.may_adopt(is_own) {
        "adopted"
    } else if standing.is_accepted(true, is_own) && may_have_subject {
        "people only"
    } else {
        "refused"
    }
}

fn judge_message(lies: &Lies, row: &Row, roster: &Roster) -> &'static str {
    let Delivery { sequence, entry, .. } = lies.get(&row.shown).remove(0);
    let Some(delivery::Entry::Message(message)) = entry else { panic!("{}: it shows no message", row.name) };
    let shown = ShownMessage {
        room: ROOM,
        sequence: (sequence > 0).then_some(sequence),
        user: &message.user,
        device: DeviceId::from_bytes(&message.device_id).unwrap(),
        headers: &message.headers,
        body: &message.body,
    };
    match verify_sender(CLUSTER, Some(roster), shown) {
        Ok(_) => "signed",
        Err(SenderError::Forged) => "forged",
        Err(SenderError::GhostSender) => "ghost sender",
    }
}
