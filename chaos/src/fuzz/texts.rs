//! Targets for text that people write, and for certificates.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message;
use unibus_broker::setup::certs::{peer_name, peer_uri};
use unibus_broker::setup::config::{NODE_KEYS, NodeFile, parse};
use unibus_broker::setup::plan::{CLUSTER_KEYS, ClusterFile};
use unibus_host::files::{CredentialBundle, Root};
use unibus_machine::{AccessTarget, Standing, decide};
use unibus_proto::id::Handle;
use unibus_proto::principal::Principal;
use unibus_proto::row::AccessRow;
use unibus_proto::signed::sha256;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{Right, RoomRole, UserStatus};

/// A filter and a subject, separated by a line break.
pub fn subject(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let (filter, subject) = text.split_once('\n').unwrap_or((text, text));
    for principal in [filter, subject] {
        if let Ok(found) = principal.parse::<Principal>() {
            assert_eq!(found.to_string(), principal);
        }
        if let Ok(handle) = principal.parse::<Handle>() {
            assert!(handle.as_str() == principal && !principal.contains(['/', '\\', '\0']) && principal != "..");
        }
    }
    let (Ok(filter), Ok(subject)) = (filter.parse::<SubjectFilter>(), subject.parse::<Subject>()) else { return };
    assert!(!subject.as_str().contains(['*', '>', '/', '\0', ' ']), "{subject}");
    let [wanted, tokens] = [filter.as_str(), subject.as_str()].map(|text| text.split('.').collect::<Vec<_>>());
    assert_eq!(filter.matches(&subject), selects(&wanted, &tokens), "{filter} and {subject}");
}

/// The matching rule, implemented a second time.
fn selects(wanted: &[&str], tokens: &[&str]) -> bool {
    match (wanted, tokens) {
        ([], []) => true,
        ([">"], [_, ..]) => true,
        ([want, wanted @ ..], [token, tokens @ ..]) => (*want == "*" || want == token) && selects(wanted, tokens),
        _ => false,
    }
}

/// Access decisions, compared with the same rule in one expression. The first byte is the question; then come the
/// access rows of the user and of the user's role, and the room's subject.
pub fn policy(bytes: &[u8]) {
    let Some((question, mut rest)) = bytes.split_first() else { return };
    let right = Right::try_from(i32::from(question & 7)).unwrap_or_default();
    let member = RoomRole::try_from(i32::from(question >> 3 & 3)).ok().filter(|role| *role != RoomRole::Unspecified);
    let encrypted = question & 32 != 0;
    let [Ok(own), Ok(role)] = [(); 2].map(|()| AccessRow::decode_length_delimited(&mut rest)) else { return };
    let Some(subject) = std::str::from_utf8(rest).ok().and_then(|text| text.parse::<Subject>().ok()) else { return };
    let tokens: Vec<&str> = subject.as_str().split('.').collect();
    let grants = own.grants.iter().chain(&role.grants).filter(|grant| grant.rights().any(|given| given == right));
    let mut filters = grants.filter_map(|grant| grant.filter.parse::<SubjectFilter>().ok());
    let granted = filters.any(|filter| selects(&filter.as_str().split('.').collect::<Vec<_>>(), &tokens));
    let least = match right {
        Right::Subscribe => Some(RoomRole::Reader),
        Right::Publish => Some(RoomRole::Member),
        Right::Manage => Some(RoomRole::Admin),
        Right::Create | Right::Backup | Right::Unspecified => None,
    };
    let by_role = least.is_some_and(|least| member.is_some_and(|role| role as i32 >= least as i32));
    let by_grant = granted && (right == Right::Create || !encrypted);
    let allowed = own.status() != UserStatus::Revoked && (by_role || by_grant);
    let place = AccessTarget { subject, encrypted, signed: false, member };
    let standing = Standing { user: "alice".into(), own, of_role: role.grants };
    assert_eq!(decide(right, &place, &standing).allows(), allowed, "{right:?} {place:?} {standing:?}");
}

/// The files `node.toml` and `cluster.toml`.
pub fn config(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(file) = parse::<NodeFile>(text, Path::new("node.toml"), &NODE_KEYS, &[]) {
        drop((file.plan().map(|plan| plan.hash()), file.timing(), file.store.config()));
        for key in ["peer", "client", "admin"] {
            drop(file.listen_address(key));
        }
        let again = parse::<NodeFile>(&file.to_toml(), Path::new("node.toml"), &NODE_KEYS, &[]);
        assert_eq!(again.expect("a file written here is valid").to_toml(), file.to_toml());
    }
    if let Ok(file) = parse::<ClusterFile>(text, Path::new("cluster.toml"), &CLUSTER_KEYS, &[]) {
        drop((file.check(), file.warnings()));
    }
}

/// Peer certificates: a node that is read from one stands in it as its canonical URI.
pub fn certificate(bytes: &[u8]) {
    if let Ok(name) = peer_name(&bytes.into()) {
        let uri = peer_uri(name.cluster, name.node);
        assert!(bytes.windows(uri.len()).any(|window| window == uri.as_bytes()), "{uri}");
    }
}

/// The fingerprint of a root, or the JSON of a bundle. A root that was read is written back unchanged.
pub fn credentials(bytes: &[u8]) {
    if let Ok(root) = String::from_utf8_lossy(bytes).parse::<Root>() {
        assert_eq!(root.to_string().parse(), Ok(root));
    }
    let source = Path::new("bundle");
    let encoded = URL_SAFE_NO_PAD.encode([bytes, &sha256(bytes)[..4]].concat());
    if let Ok(bundle) = CredentialBundle::parse(source, &format!("unibus.credentials.v1.{encoded}")) {
        let again = CredentialBundle::parse(source, &bundle.to_text()).expect("a bundle written here is valid");
        assert_eq!(again.identity.root(), bundle.identity.root());
    }
}
