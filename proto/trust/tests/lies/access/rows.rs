//! Describes the rows. The root is `recovery`, and its first entry adds the admin alice. Eve and mallory help the nodes.

use bytes::Bytes;
use prost::Message;
use unibus_proto::ended::KeyId;
use unibus_proto::id::ClusterId;
use unibus_proto::signed::sha256;
use unibus_proto::v1::*;
use unibus_trust::access::{Sealer, seal_with};

use super::file::{Row, Vectors};
use crate::log::*;
use crate::people::*;

/// Questions about a log, each with its expected answer.
type ExpectedAnswers<'a> = &'a [(&'a str, &'a str)];

pub fn all() -> Vectors {
    let mut vectors = Vectors { cluster: hex::encode(CLUSTER.0), ..Vectors::default() };
    for name in ["recovery", "recovery-2", "alice", "bob", "carol", "eve", "mallory", "renewed", "token", "token-2"] {
        vectors.keys.insert(name.into(), hex::encode(sha256(&public(&key(name)))));
    }
    for user in ["alice", "bob"] {
        let device = Device::of(user);
        vectors.keys.insert(format!("{user}-device"), hex::encode(device.device_key_id().0));
        vectors.keys.insert(format!("{user}-laptop"), hex::encode(device.sibling("laptop").device_key_id().0));
    }
    about_users(&mut vectors);
    about_forms(&mut vectors);
    about_seals(&mut vectors);
    about_devices(&mut vectors);
    about_invitations(&mut vectors);
    about_ended_ids(&mut vectors);
    about_roots(&mut vectors);
    about_upgrades(&mut vectors);
    about_brief_pages(&mut vectors);
    about_heads(&mut vectors);
    about_departures(&mut vectors);
    vectors
}

fn cast() -> [Device; 5] {
    ["recovery", "alice", "bob", "carol", "eve"].map(Device::of)
}

/// Returns a device of a user's next key.
fn renewed(who: &Device) -> Device {
    Device { user: who.user, ..Device::of("renewed") }
}

fn token_id() -> KeyId {
    KeyId::of(&sha256(&public(&key("token"))))
}

impl Vectors {
    fn row(&mut self, name: &str, pages: &[&[AccessRecord]], verdict: &str, height: usize) -> &mut Row {
        let pages = pages.iter().map(|page| self.facts.put(page)).collect();
        let [name, verdict, anchor] = [name, verdict, "recovery"].map(String::from);
        self.rows.push(Row { name, anchor, pages, verdict, height: height as u64, ..Row::default() });
        self.rows.last_mut().unwrap()
    }

    fn valid(&mut self, name: &str, log: &Log, answers: &[(&str, &str)]) -> &mut Row {
        self.row(name, &[&log.records], "ready", log.records.len()).answering(answers)
    }

    /// Adds a log whose last entry must be refused. That entry has a page of its own.
    fn invalid(&mut self, name: &str, log: &Log, reason: &str) -> &mut Row {
        let (before, last) = log.records.split_at(log.records.len() - 1);
        let row = self.row(name, &[before, last], "invalid", before.len());
        row.reason = reason.into();
        row
    }

    /// Adds a brief page that must be refused as a whole.
    fn invalid_brief(&mut self, name: &str, log: &Log, reason: &str) {
        let row = self.row(name, &[&log.records], "invalid", 0).answering(&[("root", "no")]);
        row.reason = reason.into();
        row.is_brief = true;
    }

    fn head_of(&mut self, log: &Log) -> String {
        self.facts.put(&[AccessHead::from(log.head())])
    }
}

impl Row {
    fn answering(&mut self, answers: &[(&str, &str)]) -> &mut Self {
        self.answers.extend(answers.iter().map(|(question, answer)| ((*question).into(), (*answer).into())));
        self
    }

    fn remembering(&mut self, key: &str, extent: KeyEndExtent, created_ms: u64) -> &mut Self {
        self.ended.insert(key.into(), (extent.into(), created_ms));
        self
    }

    fn departing(&mut self, height: u64, doubted: &str) -> &mut Self {
        self.departure = Some(height);
        self.doubted = vec![doubted.into()];
        self
    }
}

fn about_users(vectors: &mut Vectors) {
    let [recovery, alice, bob, _, eve] = &cast();
    let log = &Log::with_alice();
    let with_bob = &log.by(alice, [member(bob)]);
    let without_alice = &with_bob.by(recovery, [revoke(alice)]);
    let rekeyed = &log.by(recovery, [admin(&renewed(alice))]);

    let first =
        [("root", "recovery"), ("spare", "recovery"), ("certified alice", "alice admin"), ("certified bob", "no")];
    vectors.valid("the first entry", log, &first);
    vectors.valid("a member", with_bob, &[("certified bob", "bob"), ("replaced bob", "no")]);
    vectors.valid("a change that changes nothing", &with_bob.by(alice, [member(bob)]), &[("certified bob", "bob")]);
    let after_alice =
        [("certified bob", "bob"), ("certified alice", "no"), ("ended alice", "yes"), ("remembered alice", "yes")];
    vectors.valid("a member whose admin has left", without_alice, &after_alice);
    let reinstated = without_alice.by(recovery, [admin(alice)]).by(alice, [member(eve)]);
    vectors.valid("a reinstated admin", &reinstated, &[("ended alice", "no"), ("certified eve", "eve")]);
    let after_rekey = [
        ("certified renewed", "alice admin"),
        ("certified alice", "no"),
        ("ended alice", "yes"),
        ("replaced alice", "recovery"),
    ];
    vectors.valid("a replaced key", rekeyed, &after_rekey);
    vectors.valid(
        "an admin who steps down",
        &log.by(alice, [member(alice), member(bob)]),
        &[("certified alice", "alice")],
    );

    vectors.invalid("an entry of a stranger", &log.by(eve, [member(eve)]), "no active admin");
    vectors.invalid("an entry of a member", &with_bob.by(bob, [admin(bob)]), "no active admin");
    vectors.invalid(
        "a revoked admin who reinstates herself",
        &without_alice.by(alice, [admin(alice)]),
        "no active admin",
    );
    vectors.invalid(
        "an entry of a demoted admin",
        &log.by(recovery, [member(alice)]).by(alice, [member(eve)]),
        "no active admin",
    );
    vectors.invalid("an entry of a replaced key", &rekeyed.by(alice, [member(eve)]), "another key");
    vectors.invalid("a replaced key that returns", &rekeyed.by(recovery, [admin(alice)]), "in use or has ended");
    let twin = Device { user: "eve", ..alice.clone() };
    vectors.invalid("one key for two users", &log.by(alice, [member(&twin)]), "in use or has ended");
    vectors.invalid("the revocation of the root", &log.by(alice, [revoke(recovery)]), "is the root");
    vectors.invalid("the demotion of the root", &log.by(recovery, [member(recovery)]), "is the root");
    vectors.invalid("a new key for the root", &log.by(alice, [admin(&renewed(recovery))]), "is the root");
    vectors
        .invalid(
            "an entry of which only a part is valid",
            &log.by(alice, [member(bob), revoke(recovery)]),
            "is the root",
        )
        .answering(&[("certified bob", "no")]);

    let granted = &with_bob.by(alice, [grant("bob", "b.>"), grant("bob", "a.>"), grant("@member", ">")]);
    vectors.valid("grants", granted, &[("certified bob", "bob a.> b.>")]);
    let others =
        [change_grant("bob", "a.>", &[Right::Publish], true), change_grant("bob", "c", &[Right::Publish], false)];
    vectors.valid("grants of other rights", &granted.by(alice, others), &[("certified bob", "bob a.> b.>")]);
    let reduced = granted.by(alice, [ungrant("bob", "a.>"), ungrant("bob", "b.c")]);
    vectors.valid("the removal of exactly one filter", &reduced, &[("certified bob", "bob b.>")]);
    vectors.valid(
        "grants of a new key",
        &granted.by(alice, [member(&renewed(bob))]),
        &[("certified renewed", "bob a.> b.>")],
    );
}

fn about_forms(vectors: &mut Vectors) {
    let [_, alice, bob, ..] = &cast();
    let log = &Log::with_alice();
    let short = || Bytes::from_static(&[1; 15]);
    let hash = || Bytes::from_static(&[1; 32]);
    let room =
        |subject: &str, creation_hash| AccessRoom { subject: subject.into(), creation_hash, is_only_genuine: false };
    let devices = |device_ids| AccessDevice { user: "alice".into(), device_ids, kept_rooms: Vec::new() };

    let rows: [(&str, AccessChange, &str); 14] = [
        ("a change of a later version", AccessChange::default(), "upgrade this program"),
        ("a bad handle", member(&Device::of("Bob")), "handle"),
        (
            "a short user key",
            AccessUser { name: "bob".into(), user_key: short(), ..Default::default() }.into(),
            "user key",
        ),
        ("a short kept room", keeping(member(bob), vec![short()]), "kept room"),
        ("a bad principal", grant("@root", ">"), "principal"),
        ("a bad filter", grant("bob", "a..b"), "a..b"),
        ("a grant of no right", change_grant("bob", ">", &[], false), "no right"),
        ("no device", devices(Vec::new()).into(), "no device"),
        ("a short device id", devices(vec![short()]).into(), "device id"),
        ("an invitation for a bad handle", invite("Carol", &key("token")), "handle"),
        (
            "an invitation with a short key",
            AccessInvite { user: "carol".into(), key_fingerprint: short(), expires_ms: 1 }.into(),
            "fingerprint",
        ),
        ("a room with a filter as its subject", room("a.>", hash()).into(), "a.>"),
        ("a room with a short hash", room("a", short()).into(), "creation"),
        ("a short key id", AccessEnded { key_ids: vec![short()] }.into(), "key id"),
    ];
    for (name, change, reason) in rows {
        vectors.invalid(name, &log.by(alice, [change]), reason);
    }
    vectors.invalid("an entry without changes", &log.by(alice, []), "no change");
    let garbage = log
        .by(alice, [member(bob)])
        .altered(|it| it[1] = AccessRecord { entry: vec![0xff].into(), ..Default::default() });
    vectors.invalid("bytes that are no entry", &garbage, "cannot be decoded");
}

fn about_seals(vectors: &mut Vectors) {
    let [_, alice, bob, _, eve] = &cast();
    let log = &Log::with_alice();
    let with_bob = &log.by(alice, [member(bob)]);
    let with_eve = &log.by(alice, [member(eve)]);
    let impostor = &alice.impostor();
    let laptop = &alice.sibling("laptop");
    let sealed_by = |device: &Device, cluster| {
        let entry = AccessEntry::decode(with_bob.records[1].entry.clone()).unwrap();
        let record =
            seal_with(log.head(), &entry, Some(device.proof()), |head| Signed::sign(cluster, head, &[&device.key]));
        log.altered(|records| records.push(record))
    };

    vectors.invalid("an entry under an admin's name", &log.by(impostor, [member(eve)]), "another key");
    let borrowed = Sealer::Device { key: &impostor.key, actor: &alice.proof() };
    vectors.invalid(
        "a forged entry with an admin's proof",
        &log.sealed("alice", [member(eve)], borrowed),
        "not signed",
    );
    let ghost = ActorProof { user_key: public(&alice.user_key), bundle: Some(impostor.bundle()) };
    let ghost = Sealer::Device { key: &impostor.key, actor: &ghost };
    vectors.invalid("an entry of a ghost device", &log.sealed("alice", [member(eve)], ghost), "another key");
    vectors.invalid("a seal of another device than the entry names", &sealed_by(laptop, CLUSTER), "another device");
    vectors.invalid("a seal for another cluster", &sealed_by(alice, ClusterId([8; 16])), "does not match");
    vectors.invalid("a seal without its proof", &with_bob.resealed(|seal| seal.actor = None), "lacks a proof");
    vectors.invalid(
        "a seal with a needless path",
        &with_bob.resealed(|seal| seal.path = Some(certificate(alice, true))),
        "too many",
    );
    vectors.invalid("a missing seal", &with_bob.unsealed(&[2]), "no seal");
    vectors.invalid(
        "an altered entry",
        &with_bob.altered(|it| it[1].entry = with_eve.records[1].entry.clone()),
        "was sealed as entry 2",
    );
    vectors.invalid("a repeated entry", &with_bob.altered(|it| it.push(it[1].clone())), "was sealed as entry 2");
    let both = with_bob.by(alice, [member(eve)]);
    vectors.invalid("a hidden entry", &both.altered(|it| drop(it.remove(1))), "was sealed as entry 3");
    vectors.invalid(
        "an admin's user key in place of a device",
        &log.by_user_key(alice, [member(eve)]),
        "a user key only",
    );
}

fn about_devices(vectors: &mut Vectors) {
    let [recovery, alice, bob, _, eve] = &cast();
    let log = &Log::with_alice().by(alice, [member(bob)]);
    let laptop = &alice.sibling("laptop");
    let bobs_laptop = &bob.sibling("laptop");
    let without_laptop = &log.by(alice, [end_device(laptop)]);

    let answers = [
        ("ended alice-laptop", "yes"),
        ("remembered alice-laptop", "yes"),
        ("ended alice-device", "no"),
        ("ended alice", "no"),
    ];
    vectors.valid("a revoked device", without_laptop, &answers);
    vectors.valid("a device that is revoked twice", &without_laptop.by(recovery, [end_device(laptop)]), &answers);
    vectors.invalid("an entry of a revoked device", &without_laptop.by(laptop, [member(eve)]), "was revoked");
    vectors.invalid("a device of nobody", &log.by(alice, [end_device(eve)]), "not in the log");

    vectors.valid(
        "a member who revokes an own device",
        &log.by_user_key(bob, [end_device(bobs_laptop)]),
        &[("ended bob-laptop", "yes")],
    );
    let ids = vec![alice.id().to_bytes(), alice.device_key_id().to_bytes(), alice.key_id().to_bytes()];
    let foreign =
        log.by_user_key(bob, [AccessDevice { user: "bob".into(), device_ids: ids, kept_rooms: Vec::new() }.into()]);
    vectors.valid(
        "a member who lists the ids of others",
        &foreign,
        &[("ended alice-device", "no"), ("ended alice", "no")],
    );
    vectors.invalid(
        "a member who revokes an admin's device",
        &log.by_user_key(bob, [end_device(alice)]),
        "a user key only",
    );
    vectors.invalid(
        "a member who adds a second change",
        &log.by_user_key(bob, [end_device(bobs_laptop), admin(bob)]),
        "a user key only",
    );
    vectors.invalid(
        "a member's device in place of the user key",
        &log.by(bob, [end_device(bobs_laptop)]),
        "no active admin",
    );
    vectors.invalid(
        "another key under a member's name",
        &log.by_user_key(&bob.impostor(), [end_device(bob)]),
        "lacks the signature",
    );
    let revoked = log.by(alice, [user(bob, false, true)]);
    vectors.invalid(
        "a revoked member who revokes a device",
        &revoked.by_user_key(bob, [end_device(bob)]),
        "is revoked",
    );
}

fn about_invitations(vectors: &mut Vectors) {
    let [recovery, alice, _, carol, eve] = &cast();
    let token = &key("token");
    let log = &Log::with_alice();
    let invited = &log.by(alice, [invite("carol", token)]);
    let accepted = &invited.accepted(carol, token);
    let stranger = &carol.impostor();
    let open = [("invited carol token", "yes"), ("invited eve token", "no"), ("spent token carol", "no")];

    vectors.valid("an open invitation", invited, &open);
    let spent = [
        ("certified carol", "carol"),
        ("invited carol token", "no"),
        ("ended token", "no"),
        ("spent token carol", "no"),
        ("spent token mallory", "yes"),
    ];
    vectors.valid("an accepted invitation", accepted, &spent);
    vectors.valid(
        "an invitation that outlasts another device",
        &invited.by(alice, [end_device(&alice.sibling("laptop"))]),
        &open,
    );
    vectors.invalid("a token that is used again", &accepted.accepted(stranger, token), "no open invitation");
    vectors.invalid(
        "a spent token in a new invitation",
        &accepted.by(alice, [invite("eve", token)]),
        "in use or has ended",
    );
    vectors.invalid(
        "an acceptance with another token",
        &invited.accepted(stranger, &key("token-2")),
        "lacks the signature",
    );
    vectors.invalid("an acceptance under another name", &invited.accepted(eve, token), "no open invitation");
    let unsigned = Sealer::Invitee { invitation_key: token, user_key: &stranger.user_key };
    vectors.invalid(
        "an acceptance for a key that has not signed it",
        &invited.sealed("carol", [accept(carol)], unsigned),
        "not signed",
    );
    vectors.invalid(
        "an acceptance with an admin's key",
        &invited.accepted(&Device { user: "carol", ..alice.clone() }, token),
        "in use or has ended",
    );
    vectors.invalid("an acceptance by an admin", &invited.by(alice, [accept(stranger)]), "only the invited user");
    vectors.invalid("an invitation for an existing user", &log.by(alice, [invite("alice", token)]), "exists already");
    vectors.invalid(
        "the withdrawal of a used invitation",
        &accepted.by(alice, [withdraw("carol")]),
        "no open invitation",
    );

    let closings = [
        ("a withdrawn invitation", withdraw("carol")),
        ("an invitation for a user who was added since", member(carol)),
        ("an invitation of a revoked admin", revoke(alice)),
        ("an invitation of a demoted admin", member(alice)),
        ("an invitation of a replaced key", admin(&renewed(alice))),
        ("an invitation of a revoked device", end_device(alice)),
        ("an invitation of a device that has ended by its id", ended(&[alice.device_key_id()])),
    ];
    let closed = [("invited carol token", "no"), ("ended token", "yes"), ("spent token mallory", "yes")];
    for (name, change) in closings {
        vectors
            .invalid(name, &invited.by(recovery, [change]).accepted(stranger, token), "no open invitation")
            .answering(&closed);
    }
    let replaced = invited.by(alice, [invite("carol", &key("token-2"))]);
    vectors
        .invalid("a replaced invitation", &replaced.accepted(stranger, token), "lacks the signature")
        .answering(&closed);
    let returned = invited.by(recovery, [member(alice)]).by(recovery, [admin(alice)]);
    vectors.valid("an invitation whose signer is an admin again", &returned, &closed);
}

fn about_ended_ids(vectors: &mut Vectors) {
    let [recovery, alice, bob, carol, eve] = &cast();
    let token = &key("token");
    let log = &Log::with_alice();
    let without_bob = &log.by(alice, [ended(&[bob.key_id()])]);
    let invited = &log.by(alice, [invite("carol", token)]);
    let for_good = &log.by(recovery, [revoke(alice), ended(&[alice.key_id()])]);

    vectors
        .invalid("a key that ended before the log", &without_bob.by(alice, [member(bob)]), "in use or has ended")
        .answering(&[("ended bob", "yes")]);
    vectors.invalid(
        "a device that has ended by its id",
        &log.by(recovery, [ended(&[alice.device_key_id()])]).by(alice, [member(eve)]),
        "was revoked",
    );
    vectors.invalid(
        "the reinstatement of a key that has ended for good",
        &for_good.by(recovery, [admin(alice)]),
        "ended for good",
    );
    vectors.valid(
        "a new key in its place",
        &for_good.by(recovery, [admin(&renewed(alice))]),
        &[("certified renewed", "alice admin")],
    );
    vectors.invalid("the id of the root's key", &log.by(alice, [ended(&[recovery.key_id()])]), "active user");
    vectors.invalid("the id of an open invitation", &invited.by(alice, [ended(&[token_id()])]), "open invitation");
    let accepted = invited.accepted(carol, token).by(alice, [ended(&[token_id()])]);
    vectors.valid("the id of an accepted invitation", &accepted, &[("ended token", "no"), ("spent token carol", "no")]);
}

fn about_roots(vectors: &mut Vectors) {
    let [recovery, alice, bob, _, eve] = &cast();
    let successor = &Device::of("recovery-2");
    let log = &Log::with_alice();
    let replaced = &log.by(alice, [admin(successor)]).by(successor, [root(successor), revoke(recovery)]);
    let takeover = |log: &Log, who: &Device| log.by(who, [admin(who), root(who), revoke(recovery)]);
    let taken_over = &takeover(log, successor).by(successor, [member(bob)]);

    let answers = [
        ("root", "recovery-2"),
        ("former recovery", "yes"),
        ("former recovery-2", "no"),
        ("certified alice", "alice admin"),
    ];
    vectors.valid("a replaced root, by the old anchor", replaced, &answers).answering(&[("spare", "no")]);
    vectors
        .valid("a replaced root, by the new anchor", replaced, &answers)
        .answering(&[("spare", "recovery-2")])
        .anchor = "recovery-2".into();
    vectors.invalid(
        "an entry of the replaced root",
        &replaced.by(recovery, [admin(recovery), root(recovery)]),
        "no active admin",
    );
    vectors.invalid(
        "a root that another admin names",
        &log.by(alice, [admin(successor), root(successor)]),
        "another key has sealed",
    );
    vectors.invalid("a root that is no admin", &log.by(alice, [member(alice), root(alice)]), "no active admin");
    vectors.invalid("two roots in one entry", &log.by(alice, [root(alice), root(alice)]), "two roots");
    vectors.invalid("a first entry without a root", &Log::default().by(recovery, [admin(recovery)]), "no active admin");

    let before = [
        ("root", "recovery"),
        ("certified alice", "alice admin"),
        ("certified bob", "no"),
        ("certified recovery-2", "no"),
    ];
    vectors.row("a takeover, by the old anchor", &[&taken_over.records], "taken over", 1).answering(&before);
    vectors
        .valid("a takeover, by the new anchor", taken_over, &answers)
        .answering(&[("certified bob", "bob")])
        .anchor = "recovery-2".into();
    vectors.valid("entries without seals before the anchor", &taken_over.unsealed(&[1]), &answers).anchor =
        "recovery-2".into();
    vectors.invalid("an anchor without its seal", &takeover(log, successor).unsealed(&[2]), "no seal").anchor =
        "recovery-2".into();
    let forged = Log::default().by(&recovery.impostor(), [admin(recovery), root(recovery), admin(eve)]);
    vectors.invalid("a forged entry of the anchor", &forged, "another key");

    let invented = Log::default().by(eve, [admin(eve), root(eve), admin(recovery), revoke(alice)]);
    let nothing = [("root", "no"), ("certified eve", "no"), ("ended alice", "no"), ("remembered alice", "no")];
    vectors.row("a log of another root", &[&invented.records], "not ready", 1).answering(&nothing);
    vectors.row("an empty log", &[&[]], "not ready", 0);
}

fn about_upgrades(vectors: &mut Vectors) {
    let [recovery, alice, bob, _, eve] = &cast();
    let begun_by = |signer: &Device, path: Option<CertificatePath>| {
        let changes = [admin(recovery), root(recovery), admin(signer), member(bob)];
        Log::default().by(signer, changes).resealed(|seal| seal.path = path)
    };
    let log = &begun_by(alice, Some(certificate(alice, true)));

    vectors.valid("an upgrade by a certified admin", log, &[("root", "recovery"), ("certified bob", "bob")]);
    vectors.invalid("an upgrade without a path", &begun_by(alice, None), "lacks a proof");
    vectors.invalid(
        "an upgrade by a certified member",
        &begun_by(eve, Some(certificate(eve, false))),
        "no certified admin",
    );
    vectors.invalid(
        "an upgrade with another's path",
        &begun_by(eve, Some(certificate(alice, true))),
        "for another key",
    );
    let renamed = &Device { user: "eve", ..alice.clone() };
    vectors.invalid(
        "an upgrade under another name",
        &begun_by(renamed, Some(certificate(alice, true))),
        "no certified admin",
    );
    vectors.invalid("an upgrade by a revoked admin", log, "no certified admin").remembering(
        "alice",
        KeyEndExtent::Access,
        SOON_MS,
    );
    vectors.invalid("an upgrade by a demoted admin", log, "no certified admin").remembering(
        "alice",
        KeyEndExtent::Certificates,
        SOON_MS,
    );
    vectors.invalid("an upgrade by a revoked device", log, "no certified admin").remembering(
        "alice-device",
        KeyEndExtent::Permanent,
        1,
    );
    vectors.valid("an upgrade by an admin who was certified again", log, &[]).remembering(
        "alice",
        KeyEndExtent::Certificates,
        1,
    );

    let later = &log.by(recovery, [revoke(alice)]);
    let head = vectors.head_of(later);
    let row = vectors.valid("an upgrade by an admin who was revoked later", later, &[("certified bob", "bob")]);
    row.remembering("alice", KeyEndExtent::Access, SOON_MS).head = head;
    let second =
        Log::with_alice().by(eve, [admin(eve), root(alice)]).resealed(|seal| seal.path = Some(certificate(eve, true)));
    vectors.row("an upgrade after the log has begun", &[&second.records], "taken over", 1);
}

fn about_brief_pages(vectors: &mut Vectors) {
    let [recovery, alice, bob, carol, eve] = &cast();
    let token = &key("token");
    let with_bob = &Log::with_alice().by(alice, [member(bob)]);
    let invited = &with_bob.by(alice, [invite("carol", token)]);
    let accepted = &invited.accepted(carol, token);
    let all = [("certified bob", "bob"), ("certified carol", "carol")];

    let vouched = &accepted.by(alice, [grant("eve", ">")]).unsealed(&[2, 3, 4]);
    vectors.valid("a brief page", vouched, &all).is_brief = true;
    vectors.valid("a brief page that ends with an acceptance", &accepted.unsealed(&[2]), &all).is_brief = true;
    vectors.row("a brief page for a device that needs all seals", &[&vouched.records], "invalid", 0);
    vectors.invalid_brief("an unsealed last entry", &with_bob.unsealed(&[2]), "vouches");
    vectors.invalid_brief("an acceptance that vouches for its invitation", &accepted.unsealed(&[3]), "vouches");
    vectors.invalid_brief(
        "a member who vouches for an entry",
        &with_bob.by_user_key(bob, [end_device(bob)]).unsealed(&[2]),
        "vouches",
    );
    vectors.invalid_brief(
        "a takeover that vouches for an entry",
        &with_bob.by(eve, [admin(eve), root(eve)]).unsealed(&[2]),
        "vouches",
    );
    let swapped =
        vouched.altered(|it| it[1].entry = Log::with_alice().by(alice, [member(eve)]).records[1].entry.clone());
    vectors.invalid_brief("a swapped entry in a brief page", &swapped, "was sealed as entry 5");
    let (first, second) = vouched.records.split_at(3);
    vectors.row("a seal that only the next page has", &[first, second], "invalid", 0).is_brief = true;

    let needing_seals = [
        ("an unsealed promotion", admin(eve)),
        ("an unsealed demotion", member(alice)),
        ("an unsealed revocation of an admin", revoke(alice)),
        ("an unsealed new key of an admin", admin(&renewed(alice))),
        ("an unsealed end of an admin's device", end_device(alice)),
        ("an unsealed end by id", ended(&[eve.key_id()])),
        ("an unsealed root", root(recovery)),
    ];
    for (name, change) in needing_seals {
        vectors.invalid_brief(
            name,
            &with_bob.by(recovery, [change]).by(recovery, [member(carol)]).unsealed(&[3]),
            "found no seal",
        );
    }
}

fn about_heads(vectors: &mut Vectors) {
    let [recovery, alice, bob, _, eve] = &cast();
    let log = &Log::with_alice();
    let seen = &log.by(recovery, [member(bob)]).by(recovery, [revoke(alice)]);
    let forked = &log.by(alice, [admin(eve), revoke(bob)]);
    let head = vectors.head_of(seen);
    let nothing = [("certified eve", "no"), ("certified alice", "no"), ("remembered bob", "no")];

    vectors
        .valid("a log that continues the head", &seen.by(recovery, [member(eve)]), &[("certified eve", "eve")])
        .head = head.clone();
    vectors.row("a log that is behind the head", &[&log.records], "not ready", 1).answering(&nothing).head =
        head.clone();
    vectors.row("a fork below the head", &[&forked.records], "not ready", 2).answering(&nothing).head = head.clone();
    vectors.row("a fork that passes the head", &[&forked.by(eve, [member(bob)]).records], "contradicts", 0).head = head;
}

/// The device has seen the end of alice in a branch that a restore has lost after height 1.
fn about_departures(vectors: &mut Vectors) {
    let [recovery, alice, bob, carol, eve] = &cast();
    let token = &key("token");
    let log = &Log::with_alice();
    let with_bob = &log.by(recovery, [member(bob)]);
    let with_eve = &log.by(alice, [admin(eve)]);
    let invited = &log.by(alice, [invite("carol", token)]);

    let rows: [(&str, Log, ExpectedAnswers<'_>); 13] = [
        ("a user whom a doubted admin adds", with_eve.clone(), &[("certified eve", "no")]),
        ("a user whom that user adds", with_eve.by(eve, [member(bob)]), &[("certified bob", "no")]),
        (
            "a user whom another admin states again",
            with_eve.by(recovery, [admin(eve)]),
            &[("certified eve", "eve admin")],
        ),
        ("a user whom another admin only demotes", with_eve.by(recovery, [member(eve)]), &[("certified eve", "no")]),
        (
            "rights that a doubted admin gives",
            with_bob.by(alice, [admin(bob), grant("bob", ">")]),
            &[("certified bob", "bob")],
        ),
        (
            "a user whom the promoted member adds",
            with_bob.by(alice, [admin(bob)]).by(bob, [member(eve)]),
            &[("certified eve", "no")],
        ),
        (
            "a key that a doubted admin replaces",
            with_bob.by(alice, [member(&renewed(bob))]),
            &[("certified renewed", "no"), ("replaced bob", "no"), ("ended bob", "yes")],
        ),
        ("a user whom a doubted admin revokes", with_bob.by(alice, [user(bob, false, true)]), &[("ended bob", "yes")]),
        (
            "a user whom a doubted admin reinstates",
            with_bob.by(recovery, [user(bob, false, true)]).by(alice, [member(bob)]),
            &[("certified bob", "no"), ("remembered bob", "yes")],
        ),
        ("an invitation by a doubted admin", invited.clone(), &[("invited carol token", "no")]),
        ("a user who accepts that invitation", invited.accepted(carol, token), &[("certified carol", "no")]),
        (
            "an admin who confirms herself",
            log.by(alice, [admin(alice)]).by(alice, [member(bob)]),
            &[("certified bob", "no")],
        ),
        (
            "an admin whom another one confirms",
            log.by(recovery, [admin(alice)]).by(alice, [member(bob)]),
            &[("certified bob", "bob")],
        ),
    ];
    for (name, log, answers) in rows {
        vectors.valid(name, &log, answers).departing(1, "alice");
    }
    vectors
        .valid("a user whom a doubted device adds", with_eve, &[("certified eve", "no")])
        .departing(1, "alice-device");
    vectors
        .valid("a user from before the departure", with_eve, &[("certified eve", "eve admin")])
        .departing(2, "alice");
    vectors
        .valid(
            "a token whose use was lost",
            &invited.accepted(&carol.impostor(), token),
            &[("certified mallory", "no")],
        )
        .departing(2, "token");

    let reinstated = &log.by(recovery, [revoke(alice)]).by(recovery, [admin(alice)]);
    let rows = [
        ("a revocation that the log lacks", log, 1, "yes"),
        ("a revocation that an admin's statement does not lift", &log.by(recovery, [admin(alice)]), 1, "yes"),
        ("a reinstatement before the departure", reinstated, 3, "yes"),
        ("a reinstatement after the departure, by a slow clock", reinstated, 1, "no"),
    ];
    for (name, log, height, answer) in rows {
        let row = vectors.valid(name, log, &[("remembered alice", answer)]);
        row.departing(height, "alice").remembering("alice", KeyEndExtent::Access, DISTANT_MS);
    }
    let row =
        vectors.valid("a reinstatement of a key that has ended for good", reinstated, &[("remembered alice", "yes")]);
    row.remembering("alice", KeyEndExtent::Permanent, 1);
}
