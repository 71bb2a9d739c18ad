//! Tests of messages from users who are not members of the room.

use bytes::Bytes;
use unibus_host::files::Identity;
use unibus_proto::v1::{RoomPolicy, RosterOp};

use super::{CLUSTER, NOW, ROOM, Scene, identity, opening, seal_single, somebody};
use crate::e2e::Refusal;
use crate::e2e::messages::inbound::ReportedMessage;
use crate::e2e::messages::outbound::OutboundSession;

fn choose(scene: &mut Scene, guests: Option<bool>) {
    scene.events.push(&identity("alice"), |event| {
        event.set_op(RosterOp::Policy);
        event.policy = Some(RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() });
        event.guests = guests;
    });
}

/// Lets a user write after the newest event, and returns what a member reads.
fn hear(scene: &Scene, writer: &Identity) -> Result<Bytes, Refusal> {
    let roster = scene.roster();
    let mut sealing = OutboundSession::new(writer, CLUSTER, ROOM, &roster, NOW);
    let mut session = opening(writer, &sealing.key()).expect("the writer has certified it");
    let sealed = seal_single(&mut sealing, &writer.device_name(), "a task");
    let shown = ReportedMessage {
        room: ROOM,
        sequence: scene.events.next_sequence() - 1,
        ephemeral_now_ms: None,
        user: writer.handle.as_str(),
        device: &writer.device_id().0,
        headers: &[],
        record: None,
        read_from: 0,
    };
    session.open(&shown, &sealed, &roster).map(|plaintext| plaintext.body)
}

#[test]
fn p7_a_guest_is_heard_only_while_admins_allow_it() {
    let gus = identity("gus");
    let mut scene = Scene::new();
    assert_eq!(hear(&scene, &gus), Err(Refusal::GhostSender));

    choose(&mut scene, Some(true));
    let allowed = scene.events.next_sequence() - 1;
    assert_eq!(hear(&scene, &gus), Ok(Bytes::from_static(b"a task")));
    choose(&mut scene, None);
    assert_eq!(hear(&scene, &gus), Ok(Bytes::from_static(b"a task")), "the event makes no choice");

    choose(&mut scene, Some(false));
    assert_eq!(hear(&scene, &gus), Err(Refusal::GhostSender));
    assert!(scene.roster().takes_guests_at(allowed), "earlier messages stay readable");
}

#[test]
fn p7_a_guest_cannot_take_the_name_of_a_member() {
    let mut scene = Scene::new();
    choose(&mut scene, Some(true));

    assert_eq!(hear(&scene, &somebody("bob", "mallory")), Err(Refusal::GhostSender));
    assert_eq!(hear(&scene, &identity("bob")), Ok(Bytes::from_static(b"a task")));
}
