//! The messages of a revoked device.

use unibus_host::files::Identity;
use unibus_proto::v1::{RoomRole, RosterOp};

use super::{CLUSTER, Events, Scene, about};
use crate::e2e::Refusal;

fn laptop_of(user: &Identity) -> Identity {
    user.add_device(CLUSTER, 1, |bytes| bytes.fill(9), |_| {}).expect("it has the user key")
}

impl Events {
    fn end_device(&mut self, actor: &Identity, device: &Identity) {
        self.push(actor, |event| {
            event.set_op(RosterOp::Role);
            about(event, device, RoomRole::Admin);
            event.ended_devices = vec![device.device_id().to_bytes()];
        });
    }
}

#[test]
fn a_device_is_not_heard_after_the_roster_has_ended_it() {
    let mut scene = Scene::new();
    let before = scene.say("before", 3);
    let after = scene.say("after", 5);
    let stolen = scene.alice().clone();
    scene.events.end_device(&laptop_of(&stolen), &stolen);

    assert_eq!(scene.read(&before).unwrap(), "before");
    assert_eq!(scene.read(&after), Err(Refusal::GhostSender));
}
