//! A closed cluster: who may hand in a journal, who may look and open, and what holds once it is open.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use unibus_broker_core::service::Failure;
use unibus_host::files::Identity;
use unibus_proto::code::ErrorCode;
use unibus_proto::log::{Recovery, proposal::Command};
use unibus_proto::reason::Reason;
use unibus_proto::v1::closed_query::Read;
use unibus_proto::v1::inspect_closed_response::Answer;
use unibus_proto::v1::opening_step::Step;
use unibus_proto::v1::*;
use unibus_raft_store::env::sleep;
use unibus_sim_node::sim::env::SimEnv;
use unibus_sim_node::sim::grpc::authority_signature;
use unibus_sim_node::sim::node;

use crate::access::{
    accept, append, begin_log, cluster_with_log, device_end, encrypted_room_with, entry, head, invite, local_admin,
    member, revocation,
};
use crate::cluster::{
    CLUSTER, Cluster, TestService, User, by_subject, eventually, eventually_async, id_of, identity, shard_of,
};
use crate::ephemeral::revoke_device;
use crate::rekey::reborn;
use crate::simulation::{now_ms, simulate};
use crate::state::put;

/// The operator of a closed cluster, with its client authority.
pub struct Operator {
    service: TestService,
    history: u64,
}

impl Operator {
    /// Closes a cluster of one node, as its recovery does.
    pub async fn close(cluster: &Cluster) -> Self {
        let service = cluster.service(1);
        // With its routes, a simulated node gets the stand-in for the authority.
        drop(node::routes(service.clone()));
        let history = now_ms();
        let recovery = Recovery { node_id: 1, history, is_closed: true, lost_from_ms: 1_000, ..Recovery::default() };
        for group in service.shards().ids() {
            service.shards().propose_and_see(group, Command::Recovery(recovery.clone())).await.unwrap();
        }
        Self { service, history }
    }

    async fn inspect(&self, read: Option<Read>) -> Result<Answer, Failure> {
        let query = ClosedQuery { history: self.history, read }.encode_to_vec().into();
        let mut request = InspectClosedRequest { query, signatures: Vec::new() };
        request.signatures.push(authority_signature(&request.signed_bytes(CLUSTER)).into());
        Ok(self.service.inspect_closed(self.service.authorize_query(false, &request)?).await?.answer.unwrap())
    }

    async fn status(&self) -> ClosedStatus {
        let Ok(Answer::Status(status)) = self.inspect(None).await else { panic!("no status") };
        status
    }

    fn request(&self, step: Step) -> OpenRequest {
        let step = OpeningStep { history: self.history, step: Some(step) }.encode_to_vec().into();
        let mut request = OpenRequest { step, signatures: Vec::new() };
        request.signatures.push(authority_signature(&request.signed_bytes(CLUSTER)).into());
        request
    }

    async fn send(&self, is_local: bool, request: &OpenRequest) -> Result<(), Failure> {
        Box::pin(self.service.open(self.service.authorize_step(is_local, request)?)).await.map(drop)
    }

    async fn take(&self, step: Step) -> Result<(), Failure> {
        self.send(false, &self.request(step)).await
    }

    async fn notice(&self) -> RestoreNotice {
        let access = Some(head(&self.service).await).filter(|head| head.height > 0).map(AccessHead::from);
        let history = self.history;
        let signatures = Vec::new();
        let mut notice = RestoreNotice { history, lost_from_ms: 1_000, lost_until_ms: now_ms(), signatures, access };
        notice.signatures.push(authority_signature(&notice.signed_bytes(CLUSTER)).into());
        notice
    }

    pub async fn open(&self) {
        self.take(Step::Notice(self.notice().await)).await.unwrap();
    }
}

fn hand_in(identity: &Identity, history: u64) -> HandInRequest {
    let journal = Signed::sign(CLUSTER, &Journal { history, ..Journal::default() }, &[&identity.device_key]);
    HandInRequest { journal: Some(journal), actor: Some(identity.actor_proof(CLUSTER)) }
}

async fn sign_in(user: &User) -> Result<User, Failure> {
    User::sign_in(user.service.clone(), user.identity.clone()).await
}

#[test]
fn a_closed_cluster_is_ready_and_tells_everybody_the_same_until_it_is_opened() {
    simulate(async {
        let (cluster, root, bob) = cluster_with_log(1).await;
        let invitation = invite(&root, "carol").await;
        let operator = Operator::close(&cluster).await;
        let service = cluster.service(1);

        assert!(cluster.nodes[0].not_ready().is_empty() && service.is_closed());
        let refusals = [
            sign_in(&bob).await.err(),
            User::sign_in(service.clone(), identity("newer")).await.err(),
            accept(&service, &invitation, &identity("carol"), head(&service).await).await.err(),
        ];
        for refusal in refusals.map(Option::unwrap) {
            assert!(refusal.code == ErrorCode::NoLeader && Reason::Closed.is_in(&refusal.message), "{refusal}");
        }

        operator.open().await;
        sign_in(&bob).await.unwrap();
        let refusal = accept(&service, &invitation, &identity("carol"), head(&service).await).await.unwrap_err();
        assert_eq!(refusal.code, ErrorCode::Forbidden, "open invitations end");
        assert_eq!(service.list_restores().await.unwrap().notices.len(), 1);
    });
}

#[test]
fn only_the_authority_opens_and_only_the_history_and_the_head_that_it_has_signed() {
    simulate(async {
        let (cluster, root, _) = cluster_with_log(1).await;
        let operator = Operator::close(&cluster).await;
        let notice = operator.notice().await;
        let code = |result: Result<(), Failure>| result.unwrap_err().code;

        let signed = operator.request(Step::Notice(notice.clone()));
        let of_other_step = operator.request(Step::Bar(Bar::default())).signatures;
        for signatures in [Vec::new(), notice.signatures.clone(), of_other_step] {
            let request = OpenRequest { signatures, ..signed.clone() };
            assert_eq!(code(operator.send(false, &request).await), ErrorCode::Forbidden);
        }
        let unsigned = RestoreNotice { signatures: Vec::new(), ..notice.clone() };
        assert_eq!(code(operator.take(Step::Notice(unsigned)).await), ErrorCode::Forbidden);
        let earlier = Operator { service: cluster.service(1), history: operator.history - 1 };
        assert_eq!(code(earlier.take(Step::Notice(earlier.notice().await)).await), ErrorCode::Invalid);
        let addition = entry(&root.service, &root.identity, vec![member(&identity("carol")).into()]).await;
        operator.take(Step::Access(addition.clone())).await.unwrap();
        assert_eq!(code(operator.send(false, &signed).await), ErrorCode::SequenceMismatch);
        assert!(operator.status().await.is_closed);

        operator.open().await;
        operator.open().await;
        assert!(!operator.status().await.is_closed);
        assert_eq!(code(operator.take(Step::Access(addition)).await), ErrorCode::Invalid);
        let users = Some(Read::Users(ListUsersRequest::default()));
        assert_eq!(operator.inspect(users).await.unwrap_err().code, ErrorCode::Invalid);
    });
}

#[test]
fn the_local_socket_opens_without_a_signature_and_the_notice_can_follow() {
    simulate(async {
        let (cluster, _, bob) = cluster_with_log(1).await;
        let operator = Operator::close(&cluster).await;
        let unsigned = RestoreNotice { signatures: Vec::new(), ..operator.notice().await };
        let request = OpenRequest { signatures: Vec::new(), ..operator.request(Step::Notice(unsigned)) };

        operator.send(true, &request).await.unwrap();
        sign_in(&bob).await.unwrap();
        assert_eq!(bob.service.list_restores().await.unwrap().notices, []);
        operator.open().await;
        assert_eq!(bob.service.list_restores().await.unwrap().notices.len(), 1);
    });
}

#[test]
fn a_journal_is_taken_only_from_a_key_that_the_backup_knows_and_only_in_this_history() {
    simulate(async {
        let (cluster, root, bob) = cluster_with_log(1).await;
        let carol = identity("carol");
        append(&root, vec![revocation(&carol)]).await.unwrap();
        let operator = Operator::close(&cluster).await;
        let service = cluster.service(1);
        let history = operator.history;

        let probe = service.hand_in(HandInRequest::default()).await.unwrap();
        assert_eq!(probe, HandInResponse { access_height: 2, lost_from_ms: 1_000, history });
        for stranger in [carol, identity("nobody"), reborn(&bob.identity)] {
            assert_eq!(service.hand_in(hand_in(&stranger, history)).await.unwrap_err().code, ErrorCode::Forbidden);
        }
        let borrowed =
            HandInRequest { actor: hand_in(&root.identity, history).actor, ..hand_in(&bob.identity, history) };
        for wrong in [borrowed, hand_in(&bob.identity, history - 1)] {
            assert_eq!(service.hand_in(wrong).await.unwrap_err().code, ErrorCode::Invalid);
        }

        let request = hand_in(&bob.identity, history);
        service.hand_in(request.clone()).await.unwrap();
        let device: Bytes = bob.identity.device_id().to_bytes();
        assert_eq!(operator.status().await.journals, std::slice::from_ref(&device));
        assert_eq!(operator.inspect(Some(Read::Journal(device))).await.unwrap(), Answer::Journal(request.clone()));

        operator.open().await;
        assert_eq!(service.hand_in(request).await.unwrap_err().code, ErrorCode::Invalid);
        eventually_async("it is freed", async || operator.status().await.journals.is_empty()).await;
    });
}

#[test]
fn each_kind_of_loss_holds_from_the_first_moment_of_the_open_cluster() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let root = local_admin(&cluster, "root", 1).await;
        let mut users = Vec::new();
        for name in ["sealed", "unsealed", "rekeyed", "unlisted", "barred"] {
            users.push(cluster.user(name, 1).await);
        }
        begin_log(&root, &users.iter().collect::<Vec<_>>()).await;
        let mut rooms = Vec::new();
        for user in &users {
            rooms.push(encrypted_room_with(&root, &format!("with.{}", user.identity.handle), user).await);
        }
        let [sealed, unsealed, rekeyed, unlisted, barred] = &users[..] else { unreachable!() };
        let new_key = reborn(&rekeyed.identity);
        let operator = Operator::close(&cluster).await;

        let roster = ReadRosterRequest { room: Some(by_subject("with.barred")), ..ReadRosterRequest::default() };
        let Ok(Answer::Roster(roster)) = operator.inspect(Some(Read::Roster(roster))).await else {
            panic!("no roster")
        };
        assert_eq!(roster.entries.len(), 2);
        let changes = vec![revocation(&sealed.identity), member(&new_key).into()];
        let list = GetDeviceListResponse {
            user_key: member(&unlisted.identity).user_key,
            device_list: revoke_device(unlisted).device_list,
            bundles: Vec::new(),
        };
        let steps = [
            Step::Access(entry(&root.service, &root.identity, changes).await),
            Step::Losses(UnsealedLosses { changes: vec![revocation(&unsealed.identity)] }),
            Step::Devices(JournalDevices { user: "unlisted".into(), list: Some(list), learnt_ms: 0 }),
            Step::Bar(Bar { room_id: rooms[4].room_id.clone(), user: "barred".into(), role: 0 }),
        ];
        for step in steps.iter().chain(&steps) {
            operator.take(step.clone()).await.unwrap();
        }
        operator.open().await;

        for user in [sealed, unsealed, rekeyed, unlisted] {
            assert!(user.service.authenticate(&user.token).await.is_err(), "the token of {}", user.identity.handle);
            assert!(sign_in(user).await.is_err(), "{}", user.identity.handle);
        }
        User::sign_in(cluster.service(1), new_key).await.unwrap();
        assert_eq!(barred.get(&rooms[4]).await.unwrap_err().code, ErrorCode::RoomNotFound);
        for room in &rooms {
            assert!(root.get(room).await.unwrap().epoch > room.epoch, "{} has new keys", room.subject);
        }

        let room = Some(by_subject("with.barred"));
        let audience = GetAudienceRequest { room: room.clone(), ..GetAudienceRequest::default() };
        let audience = root.service.get_audience(&root.caller, audience).await.unwrap().members;
        let statuses: Vec<_> = audience.into_iter().map(|member| member.user.unwrap().status()).collect();
        assert_eq!(statuses, [UserStatus::Revoked, UserStatus::Active]);
        let members = ListMembersRequest { room, ..ListMembersRequest::default() };
        assert_eq!(root.service.list_members(&root.caller, members).await.unwrap().members.len(), 1);
    });
}

#[test]
fn a_schedule_waits_for_the_opening_and_that_of_an_ended_device_never_fires() {
    simulate(async {
        let (cluster, root, bob) = cluster_with_log(1).await;
        let mut rooms = Vec::new();
        for user in [&root, &bob] {
            let room = user.create(&format!("of.{}", user.identity.handle)).await;
            let timetable = Some(Timetable { times: Some(timetable::Times::AfterMs(5_000)) });
            put(user, &room, StateKind::Schedule, "later", StateTerms { timetable, ..StateTerms::default() }).await;
            rooms.push(room);
        }
        let operator = Operator::close(&cluster).await;
        let has_fired = |room: &Room| {
            let row = root.service.shards().group(shard_of(room)).unwrap().view(|machine| machine.room(id_of(room)));
            row.unwrap().next_sequence > room.head + 1
        };

        sleep::<SimEnv>(Duration::from_secs(10)).await;
        assert!(!rooms.iter().any(has_fired));

        operator.take(Step::Losses(UnsealedLosses { changes: vec![device_end(&bob.identity)] })).await.unwrap();
        operator.open().await;
        eventually("it fires", || has_fired(&rooms[0])).await;
        sleep::<SimEnv>(Duration::from_secs(5)).await;
        assert!(!has_fired(&rooms[1]));
    });
}
