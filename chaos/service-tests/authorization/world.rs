//! The callers, the rooms and users that they ask for, and the request of each RPC.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use tonic::service::Routes;
use unibus_broker_core::service::Caller;
use unibus_host::files::Identity;
use unibus_proto::message_signature::Content;
use unibus_proto::v1::*;
use unibus_sim_node::sim::node;

use super::wire::Credential;
use crate::access::{begin_log, entry};
use crate::cluster::{
    CLUSTER, Cluster, User, add_user, by_subject, earliest, fingerprint, give, id_of, identity, sign_key, signed,
    unique,
};
use crate::ephemeral::revoke_device;
use crate::rekey::with_new_key;
use crate::simulation::now_ms;

/// A room that does not exist. Its name is as long as [`OTHER`], so that answers can be compared byte for byte.
pub const ABSENT: &str = "secret.void";
/// A room of which no caller is a member.
pub const OTHER: &str = "secret.room";
const OWN: &str = "common.room";

pub struct World {
    pub cluster: Cluster,
    pub routes: Routes,
    /// The creator of all rooms.
    pub host: User,
    callers: BTreeMap<&'static str, User>,
    own: Room,
    sealed: Room,
    signed: Room,
    other: Room,
    absent: Room,
}

impl World {
    pub async fn new() -> Self {
        let cluster = Cluster::start(1).await;
        let host = cluster.user("host", 1).await;
        let (own, other) = (host.create(OWN).await, host.create(OTHER).await);
        let sealed = create_with_guests(&host, "common.sealed").await;
        let signed =
            host.create_with("common.signed", RoomPolicy { sign: true, persist: true, ..Default::default() }).await;
        let absent = Room { room_id: unique(16), subject: ABSENT.into(), ..other.clone() };
        let roles = [
            ("expired", RoomRole::Admin),
            ("rev-dev", RoomRole::Admin),
            ("rev-user", RoomRole::Admin),
            ("old-key", RoomRole::Admin),
            ("new-key", RoomRole::Admin),
            ("removed", RoomRole::Admin),
            ("reader", RoomRole::Reader),
            ("member", RoomRole::Member),
            ("room-adm", RoomRole::Admin),
        ];
        let mut callers = BTreeMap::new();
        for name in
            ["stranger", "guest", "grantee", "clu-adm", "victim"].into_iter().chain(roles.iter().map(|(name, _)| *name))
        {
            callers.insert(name, cluster.user(name, 1).await);
        }
        for room in [&own, &sealed, &signed] {
            for (name, role) in roles {
                host.change(room, &callers[name].identity, Some(role)).await;
            }
            host.change(room, &callers["removed"].identity, None).await;
        }
        let routes = node::routes(cluster.service(1));
        let mut world = Self { cluster, routes, host, callers, own, sealed, signed, other, absent };
        world.take_away_and_give().await;
        world
    }

    async fn take_away_and_give(&mut self) {
        let service = self.cluster.service(1);
        let device = &self.callers["rev-dev"];
        service.publish_device_list(&device.caller, revoke_device(device)).await.unwrap();
        let revoke = RevokeUserRequest { request_id: unique(16), handle: "rev-user".into() };
        service.revoke_user(&Caller::Local, revoke).await.unwrap();
        let (request_id, handle) = (unique(16), "clu-adm".into());
        let promote = SetUserRoleRequest { request_id, handle, role: UserRole::Admin.into() };
        service.set_user_role(&Caller::Local, promote).await.unwrap();

        give(&self.cluster, "guest", "common.>", &[Right::Publish]).await;
        give(&self.cluster, "grantee", "common.>", &[Right::Publish, Right::Subscribe, Right::Manage]).await;
        begin_log(&self.callers["clu-adm"], &[&self.callers["old-key"], &self.callers["new-key"]]).await;
        with_new_key(&self.callers["clu-adm"], &self.callers["old-key"]).await;
        let rekeyed = with_new_key(&self.callers["clu-adm"], &self.callers["new-key"]).await;
        self.callers.insert("new-key", rekeyed);
    }

    pub fn credential(&self, caller: &str) -> Credential {
        match caller {
            "nobody" => Credential::Nothing,
            "garbage" => Credential::Token(Bytes::from_static(b"rubbish")),
            "expired" => Credential::Token(self.expired_token()),
            "local" => Credential::Local,
            user => Credential::Token(self.callers[user].token.clone()),
        }
    }

    /// A token with two valid signatures that has expired.
    fn expired_token(&self) -> Bytes {
        let identity = &self.callers["expired"].identity;
        let (issued_ms, expires_ms) = (now_ms() - 600_000, now_ms() - 1);
        let claims = TokenClaims { issued_ms, expires_ms, ..self.claims(identity) };
        let claims = Signed::sign(CLUSTER, &claims, &[&identity.device_key, &sign_key(1)]);
        Token { claims: Some(claims) }.encode_to_vec().into()
    }

    /// Claims over a nonce that no node issued.
    fn claims(&self, identity: &Identity) -> TokenClaims {
        let issued_ms = now_ms();
        TokenClaims {
            user: identity.handle.to_string(),
            device_id: identity.device_id().to_bytes(),
            nonce: unique(32),
            issued_ms,
            expires_ms: issued_ms + 60_000,
            node_id: 1,
            client_level: unibus_proto::feature::CLIENT_LEVEL,
        }
    }

    /// The signer of a caller's documents: the caller, or the host for callers without an identity.
    pub fn actor(&self, caller: &str) -> &User {
        self.callers.get(caller).unwrap_or(&self.host)
    }

    pub fn room(&self, object: &str) -> &Room {
        match object {
            "own" => &self.own,
            "sealed" | "theirs" => &self.sealed,
            "signed" => &self.signed,
            "other" => &self.other,
            _ => &self.absent,
        }
    }

    fn handle(caller: &str, object: &str) -> String {
        match object {
            "own" => caller,
            "other" => "victim",
            _ => "ghost",
        }
        .into()
    }

    /// Undoes the effects of an allowed call that would disturb the next ones.
    pub async fn restore(&self, rpc: &str, object: &str) {
        if rpc == "RoomService/AppendRoster" {
            self.host.change(self.room(object), &self.callers["victim"].identity, None).await;
        }
    }

    pub async fn request(&self, rpc: &str, caller: &str, object: &str) -> Bytes {
        let (service, method) = rpc.split_once('/').unwrap();
        let bytes = match service {
            "AuthService" | "DeviceService" => self.identity_request(method, caller, object),
            "UserService" => self.user_request(method, caller, object),
            "GrantService" => grant_request(method, Self::handle(caller, object)),
            "RoomService" | "ErasureService" => self.room_request(method, caller, object).await,
            "MessageService" => self.message_request(method, caller, object),
            "ConsumerService" | "WorkService" => self.consumer_request(method, caller, object).await,
            "ClusterService" | "BackupService" | "SpareService" => cluster_request(method),
            "KeyService" => key_request(method, by_subject(&self.room(object).subject)),
            "KeyringService" => self.keyring_request(method, caller, object).await,
            // Both requests have the room in the same field.
            "RestoreService" if matches!(method, "RestoreConsumer" | "RestoreRoom") => {
                let room = Some(by_subject(&self.room(object).subject));
                RestoreConsumerRequest { room, ..Default::default() }.encode_to_vec()
            }
            "RestoreService" if method == "FindCut" => {
                let room = Some(by_subject(&self.room(object).subject));
                FindCutRequest { room, history: 0, sequence: None }.encode_to_vec()
            }
            "TrustService" if method == "GetRoomCreation" => {
                let room = Some(by_subject(&self.room(object).subject));
                GetRoomCreationRequest { room, root: unique(32) }.encode_to_vec()
            }
            "AccessService" if method == "ListCreations" => {
                ListCreationsRequest { user: Self::handle(caller, object), ..Default::default() }.encode_to_vec()
            }
            "AccessService" if method == "AppendAccess" => {
                // "own" is an entry that the caller seals, and "other" one of the admin.
                let signer = &self.actor(if object == "own" { caller } else { "clu-adm" }).identity;
                let change = AccessRoom { subject: "any".into(), creation_hash: unique(32), is_only_genuine: false };
                entry(&self.host.service, signer, vec![change.into()]).await.encode_to_vec()
            }
            "AccessService" | "OpeningService" | "RestoreService" | "TrustService" => vec![],
            "StateService" => state_request(method, object, self.room(object).room_id.clone()),
            "PolicyService" if method == "SetPolicy" => {
                SetPolicyRequest { request_id: unique(16), policy: Some(ClusterPolicy::default()) }.encode_to_vec()
            }
            "SpaceService" if method == "PreviewDeletion" => self.room_request(method, caller, object).await,
            "SpaceService" if method == "SetQuota" => {
                SetQuotaRequest { request_id: unique(16), change: Some(QuotaChange::rooms_per_user(0)) }.encode_to_vec()
            }
            "PolicyService" | "SpaceService" | "AttentionService" => vec![],
            "SuccessionService" => self.succession_request(method, caller, object),
            "InvitationService" => invitation_request(method, Self::handle(caller, object)),
            _ => panic!("{rpc}: no request is known for it"),
        };
        bytes.into()
    }

    fn succession_request(&self, method: &str, caller: &str, object: &str) -> Vec<u8> {
        let room = self.room(object);
        match method {
            "ListDependencies" => {
                ListDependenciesRequest { user: Self::handle(caller, object), ..Default::default() }.encode_to_vec()
            }
            "HandOverConsumer" => HandOverConsumerRequest {
                room: Some(by_subject(&room.subject)),
                user: "victim".into(),
                name: "work".into(),
                successor: "host".into(),
            }
            .encode_to_vec(),
            "FreeRoom" => FreeRoomRequest { room_id: room.room_id.clone() }.encode_to_vec(),
            _ => panic!("{method}: no request is known for it"),
        }
    }

    async fn keyring_request(&self, method: &str, caller: &str, object: &str) -> Vec<u8> {
        let room = Some(by_subject(&self.room(object).subject));
        match method {
            "GetAudience" => GetAudienceRequest { room, ..Default::default() }.encode_to_vec(),
            "GetKeyring" => GetKeyringRequest { room, keyring_id: unique(32), ..Default::default() }.encode_to_vec(),
            "GetNamingKey" => GetNamingKeyRequest { room }.encode_to_vec(),
            "ListKeyrings" => ListKeyringsRequest { room, ..Default::default() }.encode_to_vec(),
            "AddWraps" => AddWrapsRequest { room, ..Default::default() }.encode_to_vec(),
            "PutKeyring" => {
                // "other" is a well-signed keyring of somebody else.
                let writer = &self.actor(if object == "other" { "victim" } else { caller }).identity;
                let DeviceName { user, device_id } = writer.device_name();
                let Room { room_id, epoch, roster_hash, .. } = self.host.get(self.room(object)).await.unwrap();
                let terms = KeyringTerms { room_id, user, device_id, epoch, roster_hash, ..Default::default() };
                let keyring = Keyring { terms: Some(terms), check: unique(32), client_level: 0 };
                let keyring = Some(Signed::sign(CLUSTER, &keyring, &[&writer.device_key]));
                PutKeyringRequest { keyring, actor: Some(writer.actor_proof(CLUSTER)), ..Default::default() }
                    .encode_to_vec()
            }
            _ => panic!("{method}: no request is known for it"),
        }
    }

    fn identity_request(&self, method: &str, caller: &str, object: &str) -> Vec<u8> {
        let actor = self.actor(caller);
        let listed = if object == "own" { actor } else { &self.callers["victim"] };
        let (list, bundles) = listed.identity.device_list(CLUSTER).expect("the user's own key");
        match method {
            "Challenge" | "WhoAmI" => vec![],
            "SignIn" => {
                let claims = signed(&actor.identity, &self.claims(&actor.identity));
                SignInRequest { claims: Some(claims), ..SignInRequest::default() }.encode_to_vec()
            }
            "PublishDeviceList" => {
                PublishDeviceListRequest { request_id: unique(16), device_list: Some(list), bundles }.encode_to_vec()
            }
            "RecordAddresses" => RecordAddressesRequest::default().encode_to_vec(),
            "GetDeviceList" => GetDeviceListRequest { user: Self::handle(caller, object) }.encode_to_vec(),
            _ => panic!("{method}: no request is known for it"),
        }
    }

    fn user_request(&self, method: &str, caller: &str, object: &str) -> Vec<u8> {
        let (request_id, handle) = (unique(16), Self::handle(caller, object));
        match method {
            "AddUser" if object == "absent" => {
                add_user(&identity(&format!("new-{caller}")), UserRole::Member).encode_to_vec()
            }
            "AddUser" => add_user(&self.callers["victim"].identity, UserRole::Member).encode_to_vec(),
            "GetUser" => GetUserRequest { handle }.encode_to_vec(),
            "ListUsers" => vec![],
            "SetUserRole" => {
                let is_admin = caller == "clu-adm" && object == "own";
                let role = if is_admin { UserRole::Admin } else { UserRole::Member }.into();
                SetUserRoleRequest { request_id, handle, role }.encode_to_vec()
            }
            "RevokeUser" => RevokeUserRequest { request_id, handle }.encode_to_vec(),
            "ReinstateUser" => ReinstateUserRequest { request_id, handle }.encode_to_vec(),
            _ => panic!("{method}: no request is known for it"),
        }
    }

    async fn room_request(&self, method: &str, caller: &str, object: &str) -> Vec<u8> {
        let actor = self.actor(caller);
        let room = Some(by_subject(&self.room(object).subject));
        match method {
            "CreateRoom" => {
                let creator = if object == "own" { actor } else { &self.host };
                creator.create_request(&format!("made.{caller}.{object}")).encode_to_vec()
            }
            "GetRoom" => GetRoomRequest { room, ..Default::default() }.encode_to_vec(),
            "ListRooms" => vec![],
            "ListMembers" => ListMembersRequest { room, ..ListMembersRequest::default() }.encode_to_vec(),
            "ReadRoster" => ReadRosterRequest { room, ..ReadRosterRequest::default() }.encode_to_vec(),
            "AppendRoster" => self.add_victim(actor, object).await.encode_to_vec(),
            "PurgeRoom" => {
                let before = Some(purge_room_request::Before::Sequence(0));
                PurgeRoomRequest { room, before }.encode_to_vec()
            }
            "PreviewDeletion" => {
                let change = Some(preview_deletion_request::Change::BeforeSequence(0));
                PreviewDeletionRequest { room, change }.encode_to_vec()
            }
            // The room's creation, which is no message.
            "EraseMessage" => EraseMessageRequest { room, sequence: 0 }.encode_to_vec(),
            "BeginWipe" => BeginWipeRequest { room }.encode_to_vec(),
            "GetWipe" => GetWipeRequest { wipe: Some(Wipe { shard: 1, number: 0 }) }.encode_to_vec(),
            _ => panic!("{method}: no request is known for it"),
        }
    }

    async fn consumer_request(&self, method: &str, caller: &str, object: &str) -> Vec<u8> {
        let room = Some(by_subject(&self.room(object).subject));
        // A name is unique in its room, so each caller has their own.
        let name = if object == "theirs" { "host/jobs".into() } else { format!("jobs-{caller}") };
        let put = PutConsumerRequest { room: room.clone(), name: name.clone(), ..PutConsumerRequest::default() };
        let kind = change_filter_request::Kind::Put.into();
        let filter = ChangeFilterRequest { filter: "none.>".into(), name: name.clone(), kind, ..Default::default() };
        if object == "theirs" {
            self.cluster.service(1).put_consumer(&self.host.caller, put.clone()).await.unwrap();
        } else if let Some(user) = self.callers.get(caller).filter(|_| method == "FindWork") {
            self.cluster.service(1).change_filter(&user.caller, filter.clone()).await.ok();
        } else if let Some(user) = self.callers.get(caller).filter(|_| method != "PutConsumer") {
            // The caller must be refused, and not a consumer that does not exist.
            self.cluster.service(1).put_consumer(&user.caller, put.clone()).await.ok();
        }
        match method {
            "PutConsumer" => put.encode_to_vec(),
            "ListConsumers" => ListConsumersRequest { room, ..Default::default() }.encode_to_vec(),
            "ListDead" => ListDeadRequest { room, name, from_sequence: 0 }.encode_to_vec(),
            "RemoveConsumer" => RemoveConsumerRequest { room, name }.encode_to_vec(),
            "Fetch" => FetchRequest { room, name, count_max: 1, wait_ms: 0, ..Default::default() }.encode_to_vec(),
            "ExplainDelivery" => ExplainDeliveryRequest { room, name, sequence: 1 }.encode_to_vec(),
            "ListFilters" => Vec::new(),
            "ChangeFilter" => filter.encode_to_vec(),
            "FindWork" => FindWorkRequest { filter: filter.filter, name, ..FindWorkRequest::default() }.encode_to_vec(),
            "Ack" => AckRequest { room, name, ..AckRequest::default() }.encode_to_vec(),
            _ => panic!("{method}: no request is known for it"),
        }
    }

    /// Adds a member, with an event that would be accepted from an admin.
    async fn add_victim(&self, actor: &User, object: &str) -> AppendRosterRequest {
        let newest = self.host.get(self.room(object)).await.unwrap_or_else(|_| self.absent.clone());
        let victim = &self.callers["victim"].identity;
        let event = RosterEvent {
            room_id: newest.room_id,
            height: newest.roster_height + 1,
            previous_hash: newest.roster_hash,
            subject_user: victim.handle.to_string(),
            subject_key_fingerprint: fingerprint(victim),
            role: RoomRole::Reader.into(),
            ..actor.event(RosterOp::Add)
        };
        let (event, actor) = actor.sign(&event);
        AppendRosterRequest { event, actor }
    }

    fn message_request(&self, method: &str, caller: &str, object: &str) -> Vec<u8> {
        let room = self.room(object);
        match method {
            "Publish" | "PublishStream" => {
                let mut request = self.actor(caller).publish_request(room, 1, &["m"]);
                if object == "signed" {
                    sign_message(&self.actor(caller).identity, room, &mut request.messages[0]);
                }
                // A producer of its own, so that its first number is 1.
                PublishRequest { producer_id: unique(8), ..request }.encode_to_vec()
            }
            "Subscribe" => {
                let start = Some(StartFrom { from: Some(earliest()) });
                let filter = room.subject.clone();
                SubscribeRequest { filter, start, until_end: true, ..SubscribeRequest::default() }.encode_to_vec()
            }
            "FindReplier" => FindReplierRequest { room: Some(by_subject(&room.subject)) }.encode_to_vec(),
            "FetchRange" => {
                let room = Some(by_subject(&room.subject));
                FetchRangeRequest { room, from_sequence: 0, count_max: 1, page: None }.encode_to_vec()
            }
            _ => panic!("{method}: no request is known for it"),
        }
    }

    /// Replaces the names of the forbidden room in a text by those of the absent one.
    pub fn as_if_absent(&self, text: &str) -> String {
        let id = |room: &Room| id_of(room).to_string();
        text.replace(&id(&self.other), &id(&self.absent)).replace(OTHER, ABSENT)
    }
}

async fn create_with_guests(host: &User, subject: &str) -> Room {
    let policy = RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() };
    let create: RosterEvent =
        host.create_request_for(subject, policy, None).event.unwrap().decode_unverified().unwrap();
    let (event, actor) = host.sign(&RosterEvent { keyrings: Some(true), guests: Some(true), ..create });
    host.service
        .create_room(&host.caller, CreateRoomRequest { event, actor, spare_admin: None })
        .await
        .unwrap()
        .room
        .unwrap()
}

fn sign_message(identity: &Identity, room: &Room, message: &mut OutgoingMessage) {
    let proof = identity.actor_proof(CLUSTER);
    let mut signature = MessageSignature { user_key: proof.user_key, bundle: proof.bundle, ..Default::default() };
    let content = Content { cluster: CLUSTER, room: id_of(room), headers: &[], body: &message.body };
    signature.sign(content, &identity.device_key);
    message.headers.push(signature.to_header());
}

fn grant_request(method: &str, principal: String) -> Vec<u8> {
    let grant = Some(Grant { filter: "granted.>".into(), rights: vec![Right::Publish.into()] });
    let request_id = unique(16);
    match method {
        "AddGrant" => AddGrantRequest { request_id, principal, grant }.encode_to_vec(),
        "RemoveGrant" => RemoveGrantRequest { request_id, principal, grant }.encode_to_vec(),
        "ListGrants" => ListGrantsRequest { principal, ..ListGrantsRequest::default() }.encode_to_vec(),
        "CheckAccess" => {
            let (right, subject) = (Right::Publish.into(), "granted.room".into());
            CheckAccessRequest { user: principal, right, subject }.encode_to_vec()
        }
        _ => panic!("{method}: no request is known for it"),
    }
}

fn key_request(method: &str, room: RoomRef) -> Vec<u8> {
    let (request_id, device) = (unique(16), DeviceName { user: "victim".into(), device_id: unique(16) });
    match method {
        "PublishKeys" | "ReadMailbox" | "TakeMail" | "ReadBackup" => vec![],
        "BeginBackup" => BeginBackupRequest { backup: Some(backup_of("victim")) }.encode_to_vec(),
        // A key that belongs to no session.
        "PutBackup" => PutBackupRequest { version: 1, keys: vec![BackedUpKey::default()] }.encode_to_vec(),
        "ClaimKeys" => ClaimKeysRequest { request_id, devices: vec![device], room: Some(room) }.encode_to_vec(),
        "LastSealed" => LastSealedRequest { room: Some(room) }.encode_to_vec(),
        "SendMail" => {
            let mail = vec![OutgoingMail { to: Some(device), ..OutgoingMail::default() }];
            SendMailRequest { request_id, mail, room: Some(room) }.encode_to_vec()
        }
        _ => panic!("{method}: no request is known for it"),
    }
}

fn backup_of(user: &str) -> Signed {
    let key_check = vec![1; 32].into();
    let backup = KeyBackup { user: user.into(), version: 1, key_check, created_ms: 1, revoked_devices: None };
    Signed { r#type: "key-backup".into(), payload: backup.encode_to_vec().into(), signatures: vec![] }
}

fn invitation_request(method: &str, user: String) -> Vec<u8> {
    let request_id = unique(16);
    match method {
        "CreateInvitation" => CreateInvitationRequest { request_id, ..Default::default() }.encode_to_vec(),
        "ListInvitations" => vec![],
        "GetInvitation" => GetInvitationRequest { user }.encode_to_vec(),
        "WithdrawInvitation" => WithdrawInvitationRequest { request_id, user }.encode_to_vec(),
        "AcceptInvitation" => {
            let key = ed25519_dalek::SigningKey::from_bytes(&[9; 32]);
            let acceptance = Acceptance { user, user_key: key.verifying_key().to_bytes().to_vec().into() };
            let acceptance = Some(Signed::sign(CLUSTER, &acceptance, &[&key]));
            AcceptInvitationRequest { acceptance, ..Default::default() }.encode_to_vec()
        }
        _ => panic!("{method}: no request is known for it"),
    }
}

fn cluster_request(method: &str) -> Vec<u8> {
    let (request_id, node) = (unique(16), String::from("n9"));
    match method {
        "GetTopology" | "GetStatus" | "Snapshot" | "ListGroups" | "Verify" | "GetConfig" | "ListNodes"
        | "ReadAudit" | "CreateBackup" => {
            vec![]
        }
        "TransferLeader" => TransferLeaderRequest { group: 0, to: 9 }.encode_to_vec(),
        "AddNode" => AddNodeRequest { request_id, node }.encode_to_vec(),
        "DrainNode" => DrainNodeRequest { request_id, node }.encode_to_vec(),
        "UndrainNode" => UndrainNodeRequest { request_id, node }.encode_to_vec(),
        "MoveNode" => {
            MoveNodeRequest { request_id, node, peer_address: "n9:7401".into(), client_address: "n9:7400".into() }
                .encode_to_vec()
        }
        "SetSpares" => {
            SetSparesRequest { request_id, nodes: vec![NodeSpares { name: node, spares: Vec::new() }] }.encode_to_vec()
        }
        "RemoveNode" => RemoveNodeRequest { request_id, node, force: false }.encode_to_vec(),
        "ReplaceNode" => ReplaceNodeRequest { request_id, node, with: "n10".into() }.encode_to_vec(),
        _ => panic!("{method}: no request is known for it"),
    }
}

fn state_request(method: &str, object: &str, room_id: Bytes) -> Vec<u8> {
    let kind = StateKind::Key.into();
    let name = String::from("colour");
    match method {
        "WriteState" => {
            // A deletion needs neither a seal nor a signature.
            let content = (!matches!(object, "sealed" | "signed")).then(StateContent::default);
            WriteStateRequest { room_id, kind, name, content, ..Default::default() }.encode_to_vec()
        }
        "RenewLock" => RenewLockRequest { room_id, fence: Some(Fence { lock: name, token: 1 }) }.encode_to_vec(),
        "GetState" => GetStateRequest { room_id, kind, name }.encode_to_vec(),
        "ListState" => ListStateRequest { room_id, kind, ..Default::default() }.encode_to_vec(),
        "WatchState" => WatchStateRequest { room_id, kind, ..Default::default() }.encode_to_vec(),
        "FindMissingWraps" => FindMissingWrapsRequest { room_id, ..Default::default() }.encode_to_vec(),
        _ => panic!("{method}: no request is known for it"),
    }
}
