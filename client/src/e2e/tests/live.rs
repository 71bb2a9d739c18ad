//! Tests of messages in encrypted rooms that store nothing. Such messages have no place in the timeline, so their
//! time is checked instead.

use bytes::Bytes;

use super::{NOW, Scene, identity};
use crate::e2e::Refusal;

const MINUTE: u64 = 60_000;

#[test]
fn p7_what_is_not_stored_is_shown_once_while_it_is_new() {
    let mut scene = Scene::new();
    let [one, two, three] = ["one", "two", "three"].map(|text| scene.say(text, u64::MAX));
    scene.ephemeral_now_ms = Some(NOW + 4 * MINUTE);
    assert_eq!(scene.read(&one), Ok(Bytes::from_static(b"one")));
    assert_eq!(scene.read(&one), Err(Refusal::Replay), "a node shows it again");
    scene.ephemeral_now_ms = Some(NOW + 6 * MINUTE);
    assert_eq!(scene.read(&two), Err(Refusal::Stale), "to a program that has not seen it before");
    scene.ephemeral_now_ms = Some(NOW - 6 * MINUTE);
    assert_eq!(scene.read(&two), Err(Refusal::Stale), "the clocks are too far apart");
    scene.ephemeral_now_ms = Some(NOW);
    assert_eq!(scene.read(&two), Ok(Bytes::from_static(b"two")));
    let alice = identity("alice");
    scene.events.remove(&alice, &identity("bob"));
    assert_eq!(scene.read(&three), Err(Refusal::Stale), "bob has its key, but is no longer a member");
}
