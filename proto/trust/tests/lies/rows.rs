//! Describes the rows. Alice has created the room, and bob is a member. Eve and mallory help the nodes.

use bytes::Bytes;
use unibus_proto::ended::KeyId;
use unibus_proto::id::RoomId;
use unibus_proto::message_signature::Content;
use unibus_proto::signed::stand_in_device;
use unibus_proto::v1::RoomRole::{Admin, Member, Reader};
use unibus_proto::v1::*;
use unibus_trust::access::kept_room;

use crate::file::{Lies, Row, keys_for};
use crate::log::*;
use crate::people::*;

/// The notice of a restore that has lost everything that the device has learnt.
const ALL_LOST: RestoreNotice = RestoreNotice {
    history: DISTANT_MS,
    lost_from_ms: 1,
    lost_until_ms: DISTANT_MS,
    access: None,
    signatures: Vec::new(),
};
/// The notice of a restore from before the device learnt anything.
const LONG_AGO: RestoreNotice =
    RestoreNotice { history: DISTANT_MS, lost_from_ms: 1, lost_until_ms: 2, access: None, signatures: Vec::new() };

pub fn all() -> Lies {
    let mut lies = Lies {
        cluster: hex::encode(CLUSTER.0),
        room: hex::encode(ROOM.0),
        root: hex::encode(Device::of("recovery").fingerprint()),
        own_key: hex::encode(Device::of("bob").fingerprint()),
        ..Lies::default()
    };
    about_events(&mut lies);
    about_revoked_and_expired_signers(&mut lies);
    about_joins(&mut lies);
    about_pinned_rosters(&mut lies);
    about_devices(&mut lies);
    about_pinned_devices(&mut lies);
    about_open_invitations(&mut lies);
    about_acceptances(&mut lies);
    about_signed_messages(&mut lies);
    about_creators(&mut lies);
    about_successors(&mut lies);
    lies
}

fn cast() -> [Device; 4] {
    ["alice", "bob", "carol", "eve"].map(Device::of)
}

fn room_with(policy: RoomPolicy) -> Events {
    let [alice, bob, ..] = &cast();
    Events::created_by(alice, policy).add(alice, bob, Member)
}

impl Lies {
    fn ask(&mut self, question: &str, name: &str, roster: &Events, verdict: &str, reason: &str) -> &mut Row {
        let roster = self.put(&roster.0);
        let [question, name, verdict, reason] = [question, name, verdict, reason].map(String::from);
        self.rows.push(Row { name, question, roster, verdict, reason, ..Row::default() });
        self.rows.last_mut().unwrap()
    }

    fn valid(&mut self, name: &str, roster: &Events, readers: &str) -> &mut Row {
        self.ask("roster", name, roster, &format!("readers [{readers}]"), "")
    }

    /// Adds a roster whose last event must be refused.
    fn invalid(&mut self, name: &str, roster: &Events, reason: &str) {
        self.ask("roster", name, roster, &format!("invalid event {}", roster.0.len() - 1), reason);
    }

    fn devices(&mut self, name: &str, shown: &GetDeviceListResponse, verdict: &str, reason: &str) -> &mut Row {
        let shown = self.put(std::slice::from_ref(shown));
        let row = self.ask("devices", name, &room_with(ENCRYPTED), verdict, reason);
        row.shown = shown;
        row
    }
}

fn about_events(lies: &mut Lies) {
    let [alice, bob, _, eve] = &cast();
    let room = room_with(ENCRYPTED);
    let with_eve = room.add(alice, eve, Member);
    let add_eve = about(RosterOp::Add, eve, Member);
    let set_policy = |policy| RosterEvent { op: RosterOp::Policy.into(), policy: Some(policy), ..Default::default() };
    let close = RosterEvent { op: RosterOp::Close.into(), ..RosterEvent::default() };
    let leave = |who| about(RosterOp::Leave, who, RoomRole::Unspecified);

    lies.valid("a true roster", &with_eve, "alice bob eve");
    lies.valid("a member who leaves", &room.then(bob, leave(bob)), "alice");
    lies.invalid("a ghost member", &room.add(&alice.impostor(), eve, Member), "differs from the key recorded");
    lies.invalid("a removal by nobody", &room.then(&alice.impostor(), close.clone()), "differs from the key recorded");
    lies.invalid("an event of a stranger", &room.add(eve, eve, Member), "you are no member");
    lies.invalid("an event of a member", &room.add(bob, eve, Member), "is not an admin");
    lies.invalid("a member who makes another leave", &with_eve.then(eve, leave(bob)), "only leave by themselves");
    let without_admin_eve = room.add(alice, eve, Admin).remove(alice, eve);
    lies.invalid("an event of a removed admin", &without_admin_eve.remove(eve, bob), "you are no member");
    lies.invalid("the removal of the last admin", &room.remove(alice, alice), "last admin");
    lies.invalid("a second key for a member", &room.add(alice, &bob.impostor(), Member), "already");
    lies.invalid("an event after the room's removal", &room.then(alice, close).add(alice, eve, Member), "was removed");
    let plaintext = set_policy(RoomPolicy { encrypt: false, ..ENCRYPTED });
    lies.invalid("the end of encryption", &room.then(alice, plaintext), "stays encrypted");

    let borrowed = room.add(&alice.impostor(), eve, Member).altered(|it| it[2].actor = Some(alice.proof()));
    lies.invalid("a forged event with an admin's proof", &borrowed, "different device");
    let unsigned = with_eve.altered(|it| it[2].event.as_mut().unwrap().signatures.clear());
    lies.invalid("a stripped signature", &unsigned, "sign");
    let forked = RosterEvent { previous_hash: vec![1; 32].into(), ..add_eve.clone() };
    lies.invalid("an event of another history", &room.then(alice, forked), "previous_hash differs");
    let elsewhere = RosterEvent { room_id: vec![2; 16].into(), ..add_eve };
    lies.invalid("an event of another room", &room.then(alice, elsewhere), "not found");
    let creation =
        RosterEvent { subject: SUBJECT.into(), policy: Some(ENCRYPTED), ..about(RosterOp::Create, alice, Admin) };
    let elsewhere = RosterEvent { room_id: vec![2; 16].into(), ..creation.clone() };
    lies.invalid("the creation of another room", &Events(Vec::new()).then(alice, elsewhere), "another room");
    let in_her_name = Events(Vec::new()).then(&alice.impostor(), creation);
    lies.invalid("a creation for another's key", &in_her_name, "not that of the creator");

    lies.invalid("a sequence that goes backwards", &with_eve.altered(|it| it[2].sequence = 1), "stands before");
    lies.invalid("a sequence that is used twice", &with_eve.altered(|it| it[2].sequence = 10), "stands before");
    lies.valid("a member who joins with the creation", &with_eve.altered(|it| it[1].sequence = 0), "alice bob eve");
    let both_at_creation = with_eve.altered(|it| it.iter_mut().for_each(|entry| entry.sequence = 0));
    lies.invalid("a second member who joins with the creation", &both_at_creation, "stands before");
    let changed = Events::created_by(alice, ENCRYPTED).then(alice, set_policy(ENCRYPTED));
    lies.invalid("a change of settings with the creation", &changed.altered(|it| it[1].sequence = 0), "stands before");
    lies.invalid("a missing event", &with_eve.altered(|it| drop(it.remove(1))), "out of order");
    let repeated = room.remove(alice, bob).altered(|it| it.push(RosterEntry { sequence: 30, ..it[1].clone() }));
    lies.invalid("a repeated event", &repeated, "another place");
}

fn about_revoked_and_expired_signers(lies: &mut Lies) {
    let [alice, bob, carol, eve] = &cast();
    let room = room_with(ENCRYPTED);
    let laptop = &alice.sibling("laptop");

    let by_laptop = room.add(laptop, eve, Member);
    lies.valid("an event of a second device", &by_laptop, "alice bob eve");
    let before_end = by_laptop.end_device(alice, laptop, Admin).remove(alice, eve);
    lies.valid("an event before the device's end", &before_end, "alice bob");
    let after_end = room.end_device(alice, laptop, Admin).add(laptop, eve, Member);
    lies.invalid("an event after the device's end", &after_end, "as revoked");
    let by_other = room.add(alice, eve, Admin).end_device(eve, laptop, Admin).remove(laptop, eve);
    lies.invalid("an end that another admin has recorded", &by_other, "as revoked");
    let by_itself = room.end_device(laptop, laptop, Admin).add(laptop, eve, Member);
    lies.valid("a device cannot end itself", &by_itself, "alice bob eve");
    lies.invalid("an end by a member", &room.end_device(bob, laptop, Admin), "is not an admin");

    let loaned = &Device { expires_ms: SOON_MS, ..alice.sibling("loan") };
    let later = |who| RosterEvent { created_ms: SOON_MS, ..about(RosterOp::Add, who, Member) };
    lies.valid("an event before the device's expiry", &room.add(loaned, eve, Member), "alice bob eve");
    lies.invalid("an event after the device's expiry", &room.then(loaned, later(eve)), "expired");
    let backdated = room.then(alice, later(carol)).add(loaned, eve, Member);
    lies.invalid("a backdated event of an expired device", &backdated, "expired");
}

fn about_joins(lies: &mut Lies) {
    let [alice, bob, carol, eve] = &cast();
    let room = room_with(ENCRYPTED);
    let token = &key("token");
    let proof = &signed_invitation(alice, &room.invitation(alice));
    let joined = room.join(carol, Member, proof, token);

    lies.valid("a true invitee", &joined, "alice bob carol");
    let swapped = room.join(&carol.impostor(), Member, proof, &key("the nodes' token"));
    lies.invalid("a swapped key of the invitee", &swapped, "sign");
    lies.invalid("an invitee in a higher role", &room.join(carol, Admin, proof, token), "in its role");
    lies.invalid("another user with the token", &room.join(eve, Member, proof, token), "in its role");
    let again = joined.remove(alice, carol).join(carol, Member, proof, token);
    lies.invalid("an invitation that is used again", &again, "has been added");
    let by_member = &signed_invitation(bob, &room.invitation(bob));
    lies.invalid("an invitation by a member", &room.join(carol, Member, by_member, token), "no longer an admin");

    let ended = vec![hex::encode(stand_in_device(&public(token)).0)];
    lies.ask("roster", "an invitee whose invitation was withdrawn", &joined, "withdrawn invitation", "").ended = ended;

    let invited = Log::with_alice().by(alice, [invite("carol", token)]);
    let withdrawn = invited.by(alice, [withdraw("carol")]);
    let accepted = invited.accepted(carol, token);
    let stranger = room.join(&carol.impostor(), Member, proof, token);
    let readmitted = joined.remove(alice, carol).add(alice, carol, Member);
    let rows = [
        ("an invitee who has accepted in the log", &joined, &accepted, "readers [alice bob carol]"),
        ("an invitee whose invitation the log has closed", &joined, &withdrawn, "withdrawn invitation"),
        ("a stranger with a token that is spent", &stranger, &accepted, "withdrawn invitation"),
        ("the removal of that stranger", &stranger.remove(alice, &carol.impostor()), &accepted, "readers [alice bob]"),
        ("a withdrawn invitee whom an admin has added since", &readmitted, &withdrawn, "readers [alice bob carol]"),
    ];
    for (name, roster, log, verdict) in rows {
        let shown = lies.put(&log.records);
        lies.ask("roster", name, roster, verdict, "").shown = shown;
    }
}

fn about_pinned_rosters(lies: &mut Lies) {
    let [alice, _, _, eve] = &cast();
    let room = room_with(ENCRYPTED);
    let with_eve = room.add(alice, eve, Member);
    let without_eve = with_eve.remove(alice, eve);
    let invented = Events::created_by(eve, ENCRYPTED).add(eve, alice, Admin);
    let forked = with_eve.set_role(alice, eve, Admin);
    let both = "readers [alice bob]";

    // The columns end with the verdicts of a key store and of a trust file.
    let rows = [
        ("a newer roster", &room, &without_eve, None, both, both),
        ("a roster that lacks only a new member", &with_eve, &room, None, both, both),
        ("an invented roster", &room, &invented, None, "other creation", "other creation"),
        ("an invented roster as a restore", &room, &invented, Some(ALL_LOST), "other creation", "other creation"),
        ("a roster from before a removal", &without_eve, &with_eve, None, "behind", "behind"),
        ("a roster that forks before a removal", &without_eve, &forked, None, "behind", "behind"),
        ("a hidden removal with an old notice", &without_eve, &with_eve, Some(LONG_AGO), "behind", "behind"),
        ("a removal that a restore has lost", &without_eve, &with_eve, Some(ALL_LOST), both, "behind"),
    ];
    for (name, seen, shown, notice, by_store, by_file) in rows {
        for (in_trust_file, verdict) in [(false, by_store), (true, by_file)] {
            let name = if in_trust_file { format!("{name}, with a trust file") } else { name.into() };
            let seen = lies.put(&seen.0);
            let notice = lies.put(notice.as_slice());
            let row = lies.ask("roster", &name, shown, verdict, "");
            *row = Row { seen, in_trust_file, notice, ..std::mem::take(row) };
        }
    }
}

fn about_devices(lies: &mut Lies) {
    let [alice, bob, _, eve] = &cast();
    let laptop = &bob.sibling("laptop");
    let mallory = &bob.impostor();
    let true_list = bob.list(1, &[bob], &[]);
    let with_laptop = bob.list(2, &[bob, laptop], &[]);
    let showing = |bundles| GetDeviceListResponse { bundles, ..true_list.clone() };
    let without_list = |who: &Device| GetDeviceListResponse { user_key: public(&who.user_key), ..Default::default() };
    let only_bob = &keys_for([bob.id().0]);

    lies.devices("true devices", &with_laptop, &keys_for([bob.id().0, laptop.id().0]), "");
    let stand_in = stand_in_device(&public(&bob.user_key));
    lies.devices("a member who has not signed in", &without_list(bob), &keys_for([stand_in.0]), "");
    lies.devices("a swapped user key", &mallory.list(1, &[mallory], &[]), "lie", "different key");
    lies.devices("a swapped user key without devices", &without_list(mallory), "lie", "different key");
    lies.devices("a ghost device", &showing(vec![bob.bundle(), mallory.bundle()]), "lie", "another key");
    lies.devices("another user's device", &showing(vec![bob.bundle(), eve.bundle()]), "lie", "it is of user");
    let bundle = DeviceBundle { curve25519_key: mallory.curve25519_key().to_vec().into(), ..bob.unsigned_bundle() };
    let swapped = Signed::sign(CLUSTER, &bundle, &[&mallory.key, &mallory.user_key]);
    lies.devices("a swapped Curve25519 key", &showing(vec![swapped]), "lie", "sign");
    lies.devices("an omitted bundle", &showing(Vec::new()), "lie", "left out a device");
    let forged = GetDeviceListResponse { device_list: mallory.list(1, &[bob], &[]).device_list, ..true_list.clone() };
    lies.devices("a list that another key has signed", &forged, "lie", "sign");

    let revoked = GetDeviceListResponse { bundles: with_laptop.bundles.clone(), ..bob.list(3, &[bob], &[laptop]) };
    lies.devices("the bundle of a revoked device", &revoked, only_bob, "");
    let loaned = &Device { expires_ms: SOON_MS, ..laptop.clone() };
    lies.devices("an expired device", &bob.list(2, &[bob, loaned], &[]), only_bob, "");
    let roster = lies.put(&room_with(ENCRYPTED).end_device(alice, laptop, Member).0);
    lies.devices("a device that the roster has ended", &with_laptop, only_bob, "").roster = roster;
    let ended = vec![hex::encode(KeyId::of_device(&bob.fingerprint(), &laptop.id().0).0)];
    lies.devices("a device that an admin has ended", &with_laptop, only_bob, "").ended = ended;
}

fn about_pinned_devices(lies: &mut Lies) {
    let [_, bob, ..] = &cast();
    let laptop = &bob.sibling("laptop");
    let with_laptop = bob.list(2, &[bob, laptop], &[]);
    let without_laptop = bob.list(3, &[bob], &[laptop]);
    let forked = bob.list(3, &[bob, laptop], &[]);
    let only_bob = &*keys_for([bob.id().0]);

    // The columns end with the verdicts of a key store and of a trust file.
    let rows = [
        ("a newer device list", &with_laptop, &without_laptop, None, only_bob, only_bob),
        ("an older device list", &without_laptop, &with_laptop, None, "lie", "lie"),
        ("two device lists with one version", &without_laptop, &forked, None, "lie", "lie"),
        ("an older device list with an old notice", &without_laptop, &with_laptop, Some(LONG_AGO), "lie", "lie"),
        ("a revocation that a restore has lost", &without_laptop, &with_laptop, Some(ALL_LOST), only_bob, "lie"),
    ];
    for (name, seen, shown, notice, by_store, by_file) in rows {
        for (in_trust_file, verdict) in [(false, by_store), (true, by_file)] {
            let name = if in_trust_file { format!("{name}, with a trust file") } else { name.into() };
            let seen = lies.put(std::slice::from_ref(seen));
            let notice = lies.put(notice.as_slice());
            let row = lies.devices(&name, shown, verdict, "");
            *row = Row { seen, in_trust_file, notice, ..std::mem::take(row) };
        }
    }
}

/// Invitations for which a writer is asked to wrap its keyring. Eve is a second admin, and has made them.
fn about_open_invitations(lies: &mut Lies) {
    let [alice, bob, carol, eve] = &cast();
    let room = room_with(ENCRYPTED).add(alice, eve, Admin);
    let terms = room.invitation(eve);
    let proof = signed_invitation(eve, &terms);
    let changed = |changed: RoomInvitation| signed_invitation(eve, &changed);
    let demoted = room.set_role(alice, eve, Member);
    let joined = room.join(carol, Member, &proof, &key("token"));

    let rows = [
        ("a true invitation", &room, proof.clone(), "open"),
        ("a forged invitation", &room, signed_invitation(&eve.impostor(), &terms), "void"),
        ("an invitation that a member has made", &room, signed_invitation(bob, &room.invitation(bob)), "void"),
        ("an expired invitation", &room, changed(RoomInvitation { expires_ms: SOON_MS, ..terms.clone() }), "void"),
        ("another room's invitation", &room, changed(RoomInvitation { room_id: vec![2; 16].into(), ..terms }), "void"),
        ("a used invitation", &joined, proof.clone(), "void"),
        ("an invitation of a removed member", &joined.remove(alice, carol), proof.clone(), "void"),
        ("an invitation by a former admin", &demoted, proof.clone(), "void"),
        ("an invitation whose author is an admin again", &demoted.set_role(alice, eve, Admin), proof.clone(), "void"),
        ("an invitation by a revoked device", &room.end_device(alice, eve, Admin), proof, "void"),
    ];
    for (name, roster, proof, verdict) in rows {
        let shown = lies.put(&[proof]);
        lies.ask("invitation", name, roster, verdict, "").shown = shown;
    }
}

/// The keys that nodes show to an admin as the one with which carol has accepted her invitation.
fn about_acceptances(lies: &mut Lies) {
    let [alice, _, carol, eve] = &cast();
    let token = &key("token");
    let accept = |who: &Device, keys: &[&_]| {
        Signed::sign(CLUSTER, &Acceptance { user: who.user.into(), user_key: public(&who.user_key) }, keys)
    };
    let mallory = &carol.impostor();
    let carols_key = &*format!("key {}", hex::encode(&carol.fingerprint()[..4]));

    let rows = [
        ("a true acceptance", accept(carol, &[token, &carol.user_key]), carols_key),
        ("a swapped key in the acceptance", accept(mallory, &[&key("the nodes' token"), &mallory.user_key]), "refused"),
        ("a hidden acceptance", Signed::default(), "refused"),
        ("another user's acceptance", accept(eve, &[token, &eve.user_key]), "refused"),
        ("an acceptance for a key that has not signed it", accept(carol, &[token]), "refused"),
    ];
    for (name, acceptance, verdict) in rows {
        let seen = lies.put(&[room_with(ENCRYPTED).invitation(alice)]);
        let shown = lies.put(&[acceptance]);
        let row = lies.ask("acceptance", name, &Events(Vec::new()), verdict, "");
        *row = Row { seen, shown, ..std::mem::take(row) };
    }
}

fn signed_message(sender: &Device, room: RoomId) -> StoredMessage {
    let ActorProof { user_key, bundle } = sender.proof();
    let mut signature = MessageSignature { counter: 1, user_key, bundle, ..MessageSignature::default() };
    let body = Bytes::from("1.4.2");
    signature.sign(Content { cluster: CLUSTER, room, headers: &[], body: &body }, &sender.key);
    let headers = vec![signature.to_header()];
    StoredMessage { user: sender.user.into(), device_id: sender.id().to_bytes(), headers, body, ..Default::default() }
}

/// Messages of a signed room. Bob joins at 10 and carol, a reader, at 20. Bob's laptop ends at 30, and bob is removed
/// at 40.
fn about_signed_messages(lies: &mut Lies) {
    let [alice, bob, carol, eve] = &cast();
    let laptop = &bob.sibling("laptop");
    let room = room_with(RoomPolicy { encrypt: false, sign: true, ..ENCRYPTED });
    let room = room.add(alice, carol, Reader).end_device(alice, laptop, Member).remove(alice, bob);
    let by = |sender: &Device| signed_message(sender, ROOM);
    let altered = |alter: &dyn Fn(&mut StoredMessage)| {
        let mut message = by(bob);
        alter(&mut message);
        message
    };
    let added = Header { name: "urgent".into(), value: "yes".into() };

    let rows = [
        ("a true message", by(bob), 25, "signed"),
        ("a message before the device's end", by(laptop), 25, "signed"),
        ("a message without its signature", altered(&|it| it.headers.clear()), 25, "forged"),
        ("another body", altered(&|it| it.body = Bytes::from("6.6.6")), 25, "forged"),
        ("a header before the signature", altered(&|it| it.headers.insert(0, added.clone())), 25, "forged"),
        ("a header behind the signature", altered(&|it| it.headers.push(added.clone())), 25, "forged"),
        ("another sender", altered(&|it| it.user = "alice".into()), 25, "forged"),
        ("another device of the sender", altered(&|it| it.device_id = laptop.id().to_bytes()), 25, "forged"),
        ("a message of another room", signed_message(bob, RoomId([2; 16])), 25, "forged"),
        ("a stored message as an ephemeral one", by(alice), 0, "forged"),
        ("another key under a member's name", by(&bob.impostor()), 25, "ghost sender"),
        ("a message of a stranger", by(eve), 25, "ghost sender"),
        ("a message of a reader", by(carol), 25, "ghost sender"),
        ("a message from before bob came", by(bob), 5, "ghost sender"),
        ("a message after the device's end", by(laptop), 35, "ghost sender"),
        ("a message after bob's removal", by(bob), 45, "ghost sender"),
    ];
    for (name, message, sequence, verdict) in rows {
        let entry = Some(delivery::Entry::Message(message));
        let shown = lies.put(&[Delivery { sequence, entry, ..Delivery::default() }]);
        lies.ask("message", name, &room, verdict, "").shown = shown;
    }
}

/// The creators of a room that bob finds under its subject.
fn about_creators(lies: &mut Lies) {
    let [alice, bob, _, eve] = &cast();
    let earlier_bob = &Device { user: bob.user, ..Device::of("earlier bob") };
    let false_bob = &bob.impostor();
    let room_of = |creator: &Device| Events::created_by(creator, ENCRYPTED);
    let kept = |who: &Device| vec![kept_room(&room_of(who).head())];
    let vouch = |who: &Device, is_only_genuine| {
        AccessChange::from(AccessRoom { subject: SUBJECT.into(), creation_hash: room_of(who).head(), is_only_genuine })
    };
    let root = &Device::of("recovery");
    let log = &Log::with_alice();
    let with = |who: &Device| log.by(root, [member(who)]);
    let granted = &with(eve).by(root, [grant("eve", "team.>")]);
    let renewed_alice = &Device { user: alice.user, ..Device::of("renewed alice") };
    let laptop = &alice.sibling("laptop");
    let revoked = &log.by(root, [revoke(alice)]);
    let without_laptop = &log.by(root, [end_device(laptop)]);
    let elsewhere =
        AccessRoom { subject: "eve.own".into(), creation_hash: room_of(eve).head(), is_only_genuine: false };

    let rows = [
        ("a room of an admin", alice, log.clone(), "adopted"),
        ("a room of a user with the grant", eve, granted.clone(), "adopted"),
        ("a room of a user with another grant", eve, with(eve).by(root, [grant("eve", "eve.>")]), "people only"),
        ("a room of a user whose role has the grant", eve, with(eve).by(root, [grant("@member", ">")]), "people only"),
        ("a room of a user without a grant", eve, with(eve), "people only"),
        ("a room of a user whom the log lacks", eve, log.clone(), "refused"),
        (
            "a room of a stranger who has granted herself the subject",
            eve,
            with(eve).by(eve, [grant("eve", ">")]),
            "lie",
        ),
        ("a room under an admin's name", &alice.impostor(), log.clone(), "refused"),
        (
            "a room of an admin's key under another name",
            &Device { user: "eve", ..alice.clone() },
            log.clone(),
            "refused",
        ),
        ("a room for which an admin vouches", eve, log.by(root, [vouch(eve, false)]), "adopted"),
        ("a room that is vouched for under another subject", eve, log.by(root, [elsewhere.into()]), "refused"),
        ("a stranger's room that is only genuine", eve, log.by(root, [vouch(eve, true)]), "people only"),
        ("a room of a revoked admin", alice, revoked.clone(), "refused"),
        ("a kept room of a revoked admin", alice, log.by(root, [keeping(revoke(alice), kept(alice))]), "adopted"),
        (
            "a room that is kept only after the revocation",
            alice,
            revoked.by(root, [keeping(revoke(alice), kept(alice))]),
            "refused",
        ),
        (
            "a room that is kept before the revocation",
            alice,
            log.by(root, [keeping(admin(alice), kept(alice))]).by(root, [revoke(alice)]),
            "adopted",
        ),
        (
            "a room that is kept for another user",
            eve,
            with(eve).by(root, [keeping(revoke(alice), kept(eve))]),
            "people only",
        ),
        ("a room of a reinstated admin", alice, revoked.by(root, [admin(alice)]), "adopted"),
        ("a room of a demoted admin", alice, log.by(root, [member(alice)]), "people only"),
        ("a kept room of a demoted admin", alice, log.by(root, [keeping(member(alice), kept(alice))]), "adopted"),
        (
            "a room that is kept at the promotion of its creator",
            eve,
            with(eve).by(root, [admin(eve), keeping(member(eve), kept(eve))]),
            "people only",
        ),
        ("a room of a replaced key", alice, log.by(root, [admin(renewed_alice)]), "refused"),
        ("a kept room of a replaced key", alice, log.by(root, [keeping(admin(renewed_alice), kept(alice))]), "adopted"),
        ("a room of a user who has lost the grant", eve, granted.by(root, [ungrant("eve", "team.>")]), "people only"),
        (
            "a kept room of a user who has lost the grant",
            eve,
            granted.by(root, [keeping(ungrant("eve", "team.>"), kept(eve))]),
            "adopted",
        ),
        ("a room of an admin's revoked device", laptop, without_laptop.clone(), "refused"),
        (
            "a kept room of an admin's revoked device",
            laptop,
            log.by(root, [keeping(end_device(laptop), kept(laptop))]),
            "adopted",
        ),
        (
            "a room that a second revocation of its device keeps",
            laptop,
            without_laptop.by(root, [keeping(end_device(laptop), kept(laptop))]),
            "refused",
        ),
        (
            "a room of a revoked device that a change of its user keeps",
            laptop,
            without_laptop.by(root, [keeping(member(alice), kept(laptop))]),
            "refused",
        ),
        (
            "a room that a thief has kept in advance",
            laptop,
            log.by_user_key(alice, [keeping(end_device(laptop), kept(laptop))]).by(root, [revoke(alice)]),
            "refused",
        ),
        ("a room of one's own key", bob, log.clone(), "adopted"),
        ("a room of another key under one's own name", false_bob, with(bob), "refused"),
        ("a room of one's own revoked device", bob, with(bob).by(root, [end_device(bob)]), "refused"),
        (
            "a kept room of one's own revoked device",
            bob,
            with(bob).by_user_key(bob, [keeping(end_device(bob), kept(bob))]),
            "adopted",
        ),
        ("a room of one's earlier key", earlier_bob, with(earlier_bob).by(root, [member(bob)]), "refused"),
        (
            "a kept room of one's earlier key",
            earlier_bob,
            with(earlier_bob).by(root, [keeping(member(bob), kept(earlier_bob))]),
            "adopted",
        ),
        ("a genuine room of one's earlier key", earlier_bob, with(bob).by(root, [vouch(earlier_bob, true)]), "adopted"),
    ];
    let mut ask = |name, creator: &Device, log: &Log, verdict, ended: Option<KeyId>| {
        let shown = lies.put(&log.records);
        let row = lies.ask("creator", name, &room_of(creator), verdict, "");
        row.shown = shown;
        row.ended = ended.iter().map(|id| hex::encode(id.0)).collect();
    };
    for (name, creator, log, verdict) in rows {
        ask(name, creator, &log, verdict, None);
    }
    ask("a room of a key whose end the log lacks", alice, log, "refused", Some(alice.key_id()));
    ask("a room of a device whose end the log lacks", alice, log, "refused", Some(alice.device_key_id()));
}

/// The creators of an encrypted room under the subject of a removed one, whose admins were alice and carol.
fn about_successors(lies: &mut Lies) {
    let [alice, bob, carol, eve] = &cast();
    let earlier = room_with(ENCRYPTED).add(alice, carol, Admin).add(alice, eve, Member);
    let rows: [(&str, &Device, &[&str], &str); 4] = [
        ("a successor by an admin of the earlier room", carol, &[], "people only"),
        ("a successor by a member of the earlier room", eve, &[], "refused"),
        ("a successor by an entitled user", eve, &[SUBJECT], "adopted"),
        ("a successor by one's own key", bob, &[], "adopted"),
    ];
    for (name, creator, creates, verdict) in rows {
        let seen = lies.put(&earlier.0);
        let grants = creates.iter().map(|filter| grant(creator.user, filter));
        let shown = lies.put(&Log::with_alice().by(alice, [member(creator)].into_iter().chain(grants)).records);
        let row = lies.ask("creator", name, &Events::created_by(creator, ENCRYPTED), verdict, "");
        row.seen = seen;
        row.shown = shown;
    }
}
