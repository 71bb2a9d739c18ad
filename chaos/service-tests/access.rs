//! The access log on the nodes: an entry holds on every node when its call returns, and nothing changes without one.

use bytes::Bytes;
use ed25519_dalek::SigningKey;
use prost::Message;
use unibus_broker_core::service::{Caller, Failure};
use unibus_host::files::Identity;
use unibus_proto::code::{ErrorCode, Retry};
use unibus_proto::feature::CLIENT_LEVEL;
use unibus_proto::id::NodeId;
use unibus_proto::signed::sha256;
use unibus_proto::v1::*;
use unibus_trust::access::{AccessLog, Head, Memory, Sealer, Seals, seal};

use crate::cluster::{
    CLUSTER, Cluster, TestService, User, add_user, by_subject, eventually_async, fingerprint, grant, identity, latest,
    unique,
};
use crate::ephemeral::revoke_device;
use crate::older_clients::as_client_of_level;
use crate::simulation::{now_ms, simulate};

/// Returns the change that makes `identity` an active member.
pub fn member(identity: &Identity) -> AccessUser {
    let user_key = Bytes::copy_from_slice(identity.user_key.as_bytes());
    AccessUser { name: identity.handle.to_string(), user_key, ..AccessUser::default() }
}

pub fn admin(identity: &Identity) -> AccessChange {
    AccessUser { is_admin: true, ..member(identity) }.into()
}

pub fn revocation(identity: &Identity) -> AccessChange {
    AccessUser { is_revoked: true, ..member(identity) }.into()
}

pub fn device_end(identity: &Identity) -> AccessChange {
    let device_ids = vec![identity.device_id().to_bytes()];
    AccessDevice { user: identity.handle.to_string(), device_ids, kept_rooms: Vec::new() }.into()
}

pub async fn head(service: &TestService) -> Head {
    let page = service.read_access(ReadAccessRequest { from_height: u64::MAX, is_brief: false }).await.unwrap();
    Head { height: page.height, hash: page.hash[..].try_into().unwrap() }
}

/// Returns the request that appends one entry, which the device of `signer` seals.
pub async fn entry(service: &TestService, signer: &Identity, changes: Vec<AccessChange>) -> AppendAccessRequest {
    let after = head(service).await;
    let sealer = Sealer::Device { key: &signer.device_key, actor: &signer.actor_proof(CLUSTER) };
    let record = seal(CLUSTER, after, signer.handle.as_str(), now_ms(), changes, sealer);
    AppendAccessRequest { request_id: unique(16), from_height: after.height + 1, records: vec![record] }
}

async fn send(caller: &User, request: AppendAccessRequest) -> Result<Vec<String>, Failure> {
    Ok(caller.service.append_access(&caller.caller, request).await?.missing)
}

/// Appends one entry, and returns the places where it does not hold yet.
pub async fn append(admin: &User, changes: Vec<AccessChange>) -> Result<Vec<String>, Failure> {
    send(admin, entry(&admin.service, &admin.identity, changes).await).await
}

/// Begins the log with an admin as its root, and with `members`.
pub async fn begin_log(root: &User, members: &[&User]) {
    let mut changes = vec![admin(&root.identity)];
    changes.push(AccessRoot { user: root.identity.handle.to_string(), is_spare_admin: false }.into());
    changes.extend(members.iter().map(|user| AccessChange::from(member(&user.identity))));
    assert_eq!(append(root, changes).await.unwrap(), Vec::<String>::new());
}

/// Adds an admin through the local socket, and signs them in at a node.
pub async fn local_admin(cluster: &Cluster, name: &str, node: usize) -> User {
    let identity = identity(name);
    cluster.service(node).add_user(&Caller::Local, add_user(&identity, UserRole::Admin)).await.unwrap();
    User::sign_in(cluster.service(node), identity).await.unwrap()
}

/// Starts a cluster whose log has the root and the member bob.
pub async fn cluster_with_log(nodes: u64) -> (Cluster, User, User) {
    let cluster = Cluster::start(nodes).await;
    let root = local_admin(&cluster, "root", 1).await;
    let bob = cluster.user("bob", nodes as usize).await;
    begin_log(&root, &[&bob]).await;
    (cluster, root, bob)
}

pub async fn encrypted_room_with(owner: &User, subject: &str, member: &User) -> Room {
    let room = owner.create_with(subject, RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() }).await;
    owner.change(&room, &member.identity, Some(RoomRole::Member)).await;
    owner.get(&room).await.unwrap()
}

/// Invites `name`, and returns the invitation's key.
pub async fn invite(admin: &User, name: &str) -> SigningKey {
    let key = SigningKey::from_bytes(&unique(32)[..].try_into().unwrap());
    let public = key.verifying_key().to_bytes();
    let expires_ms = now_ms() + 3_600_000;
    let invitation = Invitation {
        user: name.into(),
        invitation_key: Bytes::copy_from_slice(&public),
        expires_ms,
        actor_user: admin.identity.handle.to_string(),
        root: fingerprint(&admin.identity),
        ..Invitation::default()
    };
    let change = AccessInvite { user: name.into(), key_fingerprint: sha256(&public).to_vec().into(), expires_ms };
    let record = entry(&admin.service, &admin.identity, vec![change.into()]).await.records[0].encode_to_vec().into();
    let invitation = Some(Signed::sign(CLUSTER, &invitation, &[&admin.identity.device_key, &key]));
    let actor = Some(admin.identity.actor_proof(CLUSTER));
    let request = CreateInvitationRequest { request_id: unique(16), invitation, actor, record };
    admin.service.create_invitation(&admin.caller, request).await.unwrap();
    key
}

/// Accepts an invitation with a record that follows `after`, and returns the head for another attempt.
pub async fn accept(
    service: &TestService,
    invitation_key: &SigningKey,
    invitee: &Identity,
    after: Head,
) -> Result<Option<Head>, Failure> {
    let AccessUser { name, user_key, .. } = member(invitee);
    let signer = invitee.user_signer().unwrap();
    let acceptance = Acceptance { user: name.clone(), user_key: user_key.clone() };
    let acceptance = Some(Signed::sign(CLUSTER, &acceptance, &[invitation_key, signer]));
    let change = AccessAccept { user: name.clone(), user_key }.into();
    let sealer = Sealer::Invitee { invitation_key, user_key: signer };
    let record = seal(CLUSTER, after, &name, now_ms(), vec![change], sealer).encode_to_vec().into();
    let answer = service.accept_invitation(AcceptInvitationRequest { acceptance, record }).await?;
    Ok(answer.retry_after.map(|head| Head::parse(&head).unwrap()))
}

#[test]
fn a_loss_in_the_log_ends_tokens_and_streams_on_every_node_and_starts_new_keys() {
    for loss in [revocation, device_end] {
        simulate(async {
            let (cluster, root, bob) = cluster_with_log(3).await;
            let sealed = encrypted_room_with(&root, "sealed", &bob).await;
            let plain = root.create("plain").await;
            root.change(&plain, &bob.identity, Some(RoomRole::Reader)).await;
            let mut reader = bob.subscribe("plain", latest()).await.unwrap();
            reader.until_caught_up().await;

            assert_eq!(append(&root, vec![loss(&bob.identity)]).await.unwrap(), Vec::<String>::new());
            for node in 1..=3 {
                assert!(cluster.service(node).authenticate(&bob.token).await.is_err(), "its token, at node {node}");
                let refused = User::sign_in(cluster.service(node), bob.identity.clone()).await.err().unwrap();
                assert!(refused.message.contains("revoked"), "{refused}");
            }
            root.publish(&plain, 1, &["later"]).await.unwrap();
            let (delivered, end) = reader.drain().await;
            assert!(delivered.is_empty() && end.is_some(), "{delivered:?} {end:?}");
            assert!(root.get(&sealed).await.unwrap().epoch > sealed.epoch);
        });
    }
}

#[test]
fn a_repeated_entry_names_the_node_that_has_not_confirmed_until_it_has() {
    simulate(async {
        let (cluster, root, bob) = cluster_with_log(3).await;
        let request = entry(&root.service, &root.identity, vec![device_end(&bob.identity)]).await;
        cluster.firewall.cut(NodeId(3));

        for attempt in 0..2 {
            let missing = loop {
                match send(&root, request.clone()).await {
                    Ok(missing) => break missing,
                    Err(failure) => assert_ne!(failure.code.retry(), Retry::Never, "{failure}"),
                }
            };
            assert!(missing.iter().any(|it| it.starts_with("n3 has not confirmed")), "attempt {attempt}: {missing:?}");
        }

        cluster.firewall.heal(NodeId(3));
        let is_confirmed = async || send(&root, request.clone()).await.is_ok_and(|missing| missing.is_empty());
        eventually_async("n3 confirms", is_confirmed).await;
        assert_eq!(head(&root.service).await.height, 2);
    });
}

#[test]
fn an_entry_needs_the_next_height_and_an_admin_but_any_user_may_relay_it() {
    simulate(async {
        let (_cluster, root, bob) = cluster_with_log(1).await;
        let carol = identity("carol");
        let first = entry(&root.service, &root.identity, vec![member(&carol).into()]).await;
        let second = entry(&root.service, &root.identity, vec![admin(&carol)]).await;

        let applied = || bob.service.shards().meta().applied_index();
        let before = applied();
        assert_eq!(append(&bob, vec![admin(&bob.identity)]).await.unwrap_err().code, ErrorCode::Forbidden);
        assert_eq!(applied(), before, "a forgery costs no log entry");
        send(&bob, first).await.unwrap();
        assert_eq!(send(&root, second).await.unwrap_err().code, ErrorCode::SequenceMismatch);
        User::sign_in(root.service.clone(), carol).await.unwrap();
    });
}

#[test]
fn nobody_can_relay_the_entry_of_a_retired_device() {
    simulate(async {
        let (_cluster, root, bob) = cluster_with_log(1).await;
        let deploy = identity("deploy");
        append(&root, vec![admin(&deploy)]).await.unwrap();
        let leaked = User::sign_in(root.service.clone(), deploy).await.unwrap();
        let mut retire = revoke_device(&leaked);
        let mut list: DeviceList = retire.device_list.unwrap().decode_unverified().unwrap();
        list.ended[0].set_reason(DeviceEnd::Retired);
        retire.device_list = Some(Signed::sign(CLUSTER, &list, &[leaked.identity.user_signer().unwrap()]));
        leaked.service.publish_device_list(&leaked.caller, retire).await.unwrap();

        let promotion = entry(&bob.service, &leaked.identity, vec![admin(&bob.identity)]).await;
        let refusal = send(&bob, promotion).await.unwrap_err();
        assert_eq!(refusal.code, ErrorCode::Forbidden);
        assert!(refusal.message.contains("is retired or revoked"), "{refusal}");
    });
}

#[test]
fn once_the_log_has_begun_only_the_local_socket_adds_an_admin_without_it_and_that_needs_attention() {
    simulate(async {
        let (cluster, root, bob) = cluster_with_log(1).await;
        let service = cluster.service(1);
        let revoke = RevokeUserRequest { request_id: unique(16), handle: "bob".into() };
        let grant = grant("a.>", &[Right::Publish]);
        let grant = AddGrantRequest { request_id: unique(16), principal: "bob".into(), grant };
        let refusals = [
            service.revoke_user(&root.caller, revoke).await.err(),
            service.add_grant(&root.caller, grant).await.err(),
            service.add_user(&root.caller, add_user(&identity("carol"), UserRole::Member)).await.err(),
            service.publish_device_list(&bob.caller, revoke_device(&bob)).await.err(),
        ];
        assert_eq!(refusals.map(|refusal| refusal.map(|it| it.code)), [Some(ErrorCode::VersionSkew); 4]);

        let unlogged = async || {
            let items = service.list_attention(&Caller::Local).await.items;
            items.into_iter().filter(|item| item.kind == "no-root").map(|item| item.object).collect::<Vec<_>>()
        };
        assert_eq!(unlogged().await, Vec::<String>::new());
        let rescue = local_admin(&cluster, "rescue", 1).await;
        eventually_async("it is listed", async || unlogged().await == ["rescue"]).await;
        append(&root, vec![admin(&rescue.identity)]).await.unwrap();
        eventually_async("it is gone", async || unlogged().await.is_empty()).await;
    });
}

#[test]
fn brief_pages_verify_and_grow_with_the_log() {
    simulate(async {
        let (_cluster, root, bob) = cluster_with_log(1).await;
        let anchor = sha256(root.identity.user_key.as_bytes());
        for round in 0..2 {
            for number in 0..3 {
                append(&root, vec![member(&identity(&format!("user-{round}-{number}"))).into()]).await.unwrap();
            }
            let page = bob.service.read_access(ReadAccessRequest { from_height: 1, is_brief: true }).await.unwrap();
            assert_eq!(page.records.iter().filter(|record| record.seal.is_some()).count(), 2, "the first and the last");

            let mut log = AccessLog::new(CLUSTER, Some(anchor), Memory::default());
            log.take(page.records, Seals::Brief).unwrap();
            assert_eq!(log.head(), head(&bob.service).await);
        }
    });
}

#[test]
fn an_invitee_learns_the_head_and_spends_the_invitation_unless_it_is_withdrawn() {
    simulate(async {
        let (cluster, root, _) = cluster_with_log(3).await;
        let service = cluster.service(2);
        let carol = identity("carol");
        let dave = identity("dave");
        let of_carol = invite(&root, "carol").await;
        let of_dave = invite(&root, "dave").await;

        let after = accept(&service, &of_carol, &carol, Head::default()).await.unwrap().expect("another head");
        assert_eq!(after, head(&service).await);
        assert_eq!(accept(&service, &of_carol, &carol, after).await.unwrap(), None);
        assert_eq!(accept(&service, &of_carol, &carol, after).await.unwrap(), None, "a retry");
        User::sign_in(service.clone(), carol).await.unwrap();

        append(&root, vec![AccessWithdraw { user: "dave".into() }.into()]).await.unwrap();
        let refusal = accept(&service, &of_dave, &dave, head(&service).await).await.unwrap_err();
        assert_eq!(refusal.code, ErrorCode::Forbidden);
    });
}

#[test]
fn answers_carry_the_head_and_an_older_client_is_told_where_it_cannot_follow() {
    simulate(async {
        let (_cluster, root, bob) = cluster_with_log(1).await;
        let room = Some(by_subject(&encrypted_room_with(&root, "sealed", &bob).await.subject));
        let expected = Some(head(&bob.service).await.into());
        let service = &bob.service;
        let key =
            GetCertificatesRequest { root: fingerprint(&root.identity), key_fingerprint: fingerprint(&bob.identity) };
        let creation = GetRoomCreationRequest { room: room.clone(), root: key.root.clone() };

        let roster = service.read_roster(&bob.caller, ReadRosterRequest { room, ..Default::default() }).await.unwrap();
        assert_eq!(roster.access, expected);
        let found = service.get_room_creation(&bob.caller, creation.clone()).await.unwrap();
        assert_eq!(found.creator.unwrap().root.unwrap().access, expected);
        assert_eq!(service.get_certificates(&bob.caller, key.clone()).await.unwrap().paths, []);

        let (older, _) = as_client_of_level(&bob, CLIENT_LEVEL).await;
        assert_eq!(service.get_certificates(&older.caller, key).await.unwrap_err().code, ErrorCode::VersionSkew);
        assert_eq!(service.get_room_creation(&older.caller, creation).await.unwrap_err().code, ErrorCode::VersionSkew);
        let rootless = service.get_certificates(&older.caller, GetCertificatesRequest::default()).await.unwrap();
        assert_eq!(rootless.root, None, "a program without a root goes on as before");
    });
}

#[test]
fn the_rooms_of_a_creator_are_listed_with_their_creations() {
    simulate(async {
        let (_cluster, root, bob) = cluster_with_log(1).await;
        root.create("of.root").await;
        let request = bob.create_request("of.bob");
        let creation_hash = request.event.as_ref().unwrap().payload_hash().to_vec().into();
        bob.service.create_room(&bob.caller, request).await.unwrap();

        let request = ListCreationsRequest { user: "bob".into(), page_token: String::new() };
        let page = root.service.list_creations(&root.caller, request).await.unwrap();
        let device_id = bob.identity.device_id().to_bytes();
        assert_eq!(page.rooms, [CreatedRoom { subject: "of.bob".into(), creation_hash, device_id }]);
        assert_eq!(page.next_page_token, "");
    });
}
