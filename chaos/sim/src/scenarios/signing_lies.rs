//! Nodes that lie to an admin who creates or changes a room (P7). The device must sign nothing for another room or
//! policy, and must hold the nodes to what it has signed.

use std::path::Path;

use unibus_client::e2e::Sealer;
use unibus_client::{Client, Error, ErrorCode};
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    AppendRosterRequest, GetRoomCreationResponse, GetRoomResponse, ListMembersResponse, ReadRosterResponse, Room,
    RoomPolicy, RoomRole,
};

use super::keyring_lies::Failure;
use crate::liar::Liar;

/// Plays the lies to `alice`, whose programs keep their keys in `dir`. `bob` is another user of the cluster.
pub(super) async fn play(liar: &Liar, alice: &Client, bob: &Handle, dir: &Path) -> Result<(), Failure> {
    let program = || Sealer::new(alice.clone(), dir);
    let admin = || program().pinning_client();
    let show = |room: Room| {
        liar.overhear("AppendRoster");
        liar.tell("GetRoom", move |answer: &mut GetRoomResponse| answer.room = Some(room.clone()));
    };
    let encrypted = RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() };
    let plaintext = RoomPolicy { encrypt: false, ..encrypted };
    let [lobby, vault] = ["signing.lobby", "signing.vault"].map(|name| name.parse::<Subject>().expect("a subject"));
    admin().create_room(&lobby, plaintext).await?;
    let earlier = alice.create_room(&vault, plaintext).await?.room;
    let earlier_creation: GetRoomCreationResponse = liar.record("GetRoomCreation", alice.creation_of(&vault)).await?;
    alice.remove_room(&vault).await?;
    let created = admin().create_room(&vault, encrypted).await?.room;
    let vault_id = RoomId::from_bytes(&created.room_id).expect("an id");

    // The earlier room is genuine, so only the pin from the new room's creation tells against it.
    show(earlier);
    liar.forge("GetRoomCreation", &earlier_creation);
    refused(liar, "an earlier plaintext room in place of a new one", program().resolve(&vault).await)?;

    show(Room { policy: Some(plaintext), ..created.clone() });
    refused(liar, "that a new room is plaintext", program().resolve(&vault).await)?;

    let disguised = Room { subject: lobby.to_string(), policy: Some(plaintext), ..created.clone() };
    for client in [admin(), alice.clone()] {
        show(disguised.clone());
        refused(liar, "another room for a new member", client.add_member(&lobby, bob, RoomRole::Member).await)?;
        show(disguised.clone());
        refused(liar, "another room to remove", client.remove_room_with_id(&lobby, vault_id).await)?;
    }

    show(Room { policy: Some(RoomPolicy { share_history: true, ..encrypted }), ..created });
    admin().update_room_policy(&vault, |policy| policy).await?;
    liar.be_honest();
    if alice.room(&vault).await?.policy != Some(encrypted) {
        return Err(Failure("a node's version of the policy was signed".into()));
    }

    let with_bob = admin().add_member(&vault, bob, RoomRole::Member).await?;
    let members = alice.members(&vault).await?;
    liar.tell("ListMembers", |answer: &mut ListMembersResponse| answer.members.truncate(1));
    if program().room_with_members(&vault).await?.1 != members {
        return Err(Failure("a node's list of members was shown".into()));
    }
    liar.be_honest();

    admin().remove_member(&vault, bob).await?;
    let hide_removal = || {
        let last = with_bob.sequence;
        show(with_bob.room.clone().unwrap_or_default());
        liar.tell("ReadRoster", move |answer: &mut ReadRosterResponse| {
            answer.entries.retain(|entry| entry.sequence <= last)
        });
    };
    hide_removal();
    refused(liar, "a roster without the device's own removal of a member", program().resolve(&vault).await)?;
    hide_removal();
    refused(liar, "an outdated roster to change", admin().set_member_role(&vault, bob, RoomRole::Admin).await)
}

/// Ends the lies, and checks that a call has failed without sending a signature.
fn refused<T>(liar: &Liar, lie: &str, done: Result<T, Error>) -> Result<(), Failure> {
    liar.be_honest();
    let signed = liar.overheard::<AppendRosterRequest>("AppendRoster").len();
    match done.err() {
        Some(error) if error.code == ErrorCode::Corrupt && signed == 0 => Ok(()),
        error => Err(Failure(format!("{lie}: found {error:?} and {signed} signed events, expected CORRUPT and none"))),
    }
}
