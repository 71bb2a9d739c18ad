//! The authorization matrix: every RPC of the descriptors, called by every kind of caller on their own, another's and
//! an absent object, through the gRPC adapters, against a policy written by hand (`policy.txt`).

mod policy;
mod streams;
mod wire;
mod world;

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use tonic::Status;
use tonic_types::StatusExt;
use unibus_proto::v1::{HandInRequest, PublishResponse, Right, RoomRole, Signed, publish_outcome};

use crate::grants::can;
use crate::opening::Operator;
use crate::simulation::simulate;
use policy::{CALLERS, lines};
use world::World;

/// The users whose credentials are valid.
const SIGNED_IN: [&str; 9] =
    ["stranger", "removed", "guest", "grantee", "reader", "member", "room-adm", "new-key", "clu-adm"];

/// The code of a refusal of any kind, or "OK".
fn code(rpc: &str, answer: &Result<Bytes, Status>) -> String {
    match answer {
        Ok(answer) if rpc.starts_with("MessageService/Publish") => published(answer),
        Ok(_) => "OK".into(),
        Err(status) => status.get_details_error_info().map_or_else(|| format!("{status:?}"), |info| info.reason),
    }
}

/// The result of a publish, which answers for the request and for each message.
fn published(answer: &Bytes) -> String {
    let answer = PublishResponse::decode(answer.clone()).unwrap();
    let rejects = answer.outcomes.into_iter().filter_map(|outcome| match outcome.outcome {
        Some(publish_outcome::Outcome::Reject(reject)) => Some(reject.code),
        _ => None,
    });
    answer.failure.map(|failure| failure.code).into_iter().chain(rejects).next().unwrap_or_else(|| "OK".into())
}

#[test]
fn every_rpc_answers_every_caller_as_the_policy_says() {
    simulate(async {
        let world = World::new().await;
        let (mut cells, mut wrong) = (0, Vec::new());
        for line in lines() {
            for (caller, expected) in CALLERS.into_iter().zip(line.expected) {
                let request = world.request(line.rpc, caller, line.object).await;
                let answer = wire::call(&world.routes, line.rpc, &world.credential(caller), request).await;
                let found = code(line.rpc, &answer);
                if found != expected {
                    let why = answer.err().map(|status| status.message().to_owned()).unwrap_or_default();
                    wrong.push(format!("{} {} by {caller}: {found}, expected {expected} {why}", line.rpc, line.object));
                } else if found == "OK" {
                    world.restore(line.rpc, line.object).await;
                }
                cells += 1;
            }
        }
        assert!(wrong.is_empty(), "{} of {cells} are wrong:\n{}", wrong.len(), wrong.join("\n"));
    });
}

#[test]
fn a_closed_cluster_refuses_every_rpc_but_the_challenge_and_the_opening() {
    simulate(async {
        let world = World::new().await;
        let operator = Operator::close(&world.cluster).await;
        let is_closed = async |rpc: &str, caller: &str| {
            let answer = wire::call(&world.routes, rpc, &world.credential(caller), Bytes::new()).await;
            let info = answer.err().and_then(|status| status.get_details_error_info());
            info.is_some_and(|info| info.metadata.get("cause").is_some_and(|cause| cause == "CLOSED"))
        };

        for rpc in policy::described() {
            let is_served = rpc == "AuthService/Challenge" || rpc.starts_with("OpeningService/");
            for caller in CALLERS.into_iter().filter(|caller| *caller != "local") {
                assert_eq!(is_closed(&rpc, caller).await, !is_served, "{rpc} by {caller}");
            }
        }
        assert!(!is_closed("ClusterService/GetStatus", "local").await);

        operator.open().await;
        assert!(!is_closed("AuthService/WhoAmI", "member").await);
        let large = HandInRequest {
            journal: Some(Signed { payload: vec![0; 1 << 20].into(), ..Signed::default() }),
            actor: None,
        };
        let credential = world.credential("nobody");
        let answer =
            wire::call(&world.routes, "OpeningService/HandIn", &credential, large.encode_to_vec().into()).await;
        assert!(answer.unwrap_err().message().contains("at most 16384 bytes"), "an open cluster reads no journal");
    });
}

#[test]
fn a_check_of_access_answers_as_the_rpc_that_needs_the_right() {
    simulate(async {
        let world = World::new().await;
        let mut cells = 0;
        for line in lines() {
            let right = match (line.rpc, line.object) {
                (_, "other" | "absent") => continue,
                ("MessageService/Subscribe", _) => Right::Subscribe,
                ("MessageService/Publish", "own" | "signed") | ("KeyringService/PutKeyring", _) => Right::Publish,
                ("RoomService/AppendRoster", _) => Right::Manage,
                _ => continue,
            };
            for (caller, expected) in CALLERS.into_iter().zip(line.expected).filter(|(it, _)| SIGNED_IN.contains(it)) {
                let answer = can(world.actor(caller), right, &world.room(line.object).subject).await;
                assert_eq!(answer.allowed, expected == "OK", "{right:?} {} by {caller}: {}", line.object, answer.rule);
                cells += 1;
            }
        }
        assert_eq!(cells, 9 * SIGNED_IN.len(), "three rights in three rooms");
    });
}

#[test]
fn a_check_of_access_tells_a_replaced_key_the_remedy_that_works() {
    simulate(async {
        let world = World::new().await;
        let user = world.actor("new-key");
        let room = world.room("sealed");
        assert_eq!(
            can(user, Right::Publish, &room.subject).await.rule,
            "the roster of room common.sealed has another key for new-key; ask an admin of the room to remove new-key \
             and add new-key again"
        );

        world.host.change(room, &user.identity, None).await;
        world.host.change(room, &user.identity, Some(RoomRole::Admin)).await;
        for (right, rpc) in [(Right::Publish, "KeyringService/PutKeyring"), (Right::Manage, "RoomService/PurgeRoom")] {
            assert!(can(user, right, &room.subject).await.allowed, "{right:?}");
            let request = world.request(rpc, "new-key", "sealed").await;
            wire::call(&world.routes, rpc, &world.credential("new-key"), request).await.unwrap();
        }
    });
}

/// An entire answer as text. The entries of a map are encoded in a random order, so the metadata of an error is sorted,
/// and the length stands for the bytes around it.
fn whole(answer: Result<Bytes, Status>) -> String {
    match answer {
        Ok(answer) => answer.iter().copied().map(char::from).collect(),
        Err(status) => {
            let info = status.get_details_error_info().expect("an ErrorInfo");
            let metadata: BTreeMap<_, _> = info.metadata.iter().collect();
            let (code, message, length) = (status.code(), status.message(), status.details().len());
            format!("{code:?} {message} {} {} {metadata:?} {length} bytes", info.reason, info.domain)
        }
    }
}

#[test]
fn a_room_that_one_may_not_read_answers_byte_for_byte_as_one_that_is_not_there() {
    simulate(async {
        let world = World::new().await;
        let is_hidden = |line: &policy::Line| line.object == "absent" && line.expected.contains(&"ROOM_NOT_FOUND");
        let hidden: Vec<_> = lines().into_iter().filter(is_hidden).collect();
        assert!(hidden.len() >= 8, "{} RPCs name a room", hidden.len());
        for line in hidden {
            for caller in SIGNED_IN {
                // An admin of the cluster may purge or vouch for every room.
                let for_admins = [
                    "RoomService/PurgeRoom",
                    "SpaceService/PreviewDeletion",
                    "ErasureService/BeginWipe",
                    "TrustService/GetRoomCreation",
                ];
                if caller == "clu-adm" && for_admins.contains(&line.rpc) {
                    continue;
                }
                let mut answers = Vec::new();
                for object in ["other", "absent"] {
                    let request = world.request(line.rpc, caller, object).await;
                    let answer = wire::call(&world.routes, line.rpc, &world.credential(caller), request).await;
                    assert_eq!(code(line.rpc, &answer), "ROOM_NOT_FOUND", "{} {object} by {caller}", line.rpc);
                    answers.push(world.as_if_absent(&whole(answer)));
                }
                assert_eq!(answers[0], answers[1], "{} by {caller}", line.rpc);
            }
        }
    });
}

#[test]
fn handles_and_subjects_with_path_tricks_are_refused_as_invalid() {
    simulate(async {
        use unibus_proto::v1::{CreateRoomRequest, GetRoomRequest, GetUserRequest, SubscribeRequest};
        let world = World::new().await;
        for name in
            ["../host", "a/b", "/etc/passwd", "a\\b", "..", "a..b", "a\0b", "a%2fb", "a b", "a\nb", "\u{202e}a", ""]
        {
            let room = Some(crate::cluster::by_subject(name));
            let handle_too = !matches!(name, "a..b");
            let CreateRoomRequest { event, actor, .. } = world.host.create_request(name);
            let requests = [
                ("RoomService/GetRoom", GetRoomRequest { room, ..Default::default() }.encode_to_vec()),
                ("RoomService/CreateRoom", CreateRoomRequest { event, actor, spare_admin: None }.encode_to_vec()),
                (
                    "MessageService/Subscribe",
                    SubscribeRequest { filter: name.into(), ..Default::default() }.encode_to_vec(),
                ),
                ("UserService/GetUser", GetUserRequest { handle: name.into() }.encode_to_vec()),
            ];
            let credential = wire::Credential::Token(world.host.token.clone());
            for (rpc, request) in requests.into_iter().filter(|(rpc, _)| handle_too || !rpc.starts_with("User")) {
                let answer = wire::call(&world.routes, rpc, &credential, request.into()).await;
                assert_eq!(code(rpc, &answer), "INVALID", "{rpc} of {name:?}: {answer:?}");
            }
        }
    });
}
