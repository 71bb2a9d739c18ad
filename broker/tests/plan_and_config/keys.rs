//! Keys that a host has made itself, and certificates for them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use bytes::Bytes;
use unibus_broker::setup::config::NodeFile;
use unibus_broker::setup::plan::{self, Renewal, Tuning};
use unibus_broker::setup::renewal::CertificateSource;
use unibus_broker::setup::{certs, resolve};
use unibus_proto::id::NodeId;
use unibus_proto::v1::{FolderFile, NodeApplication};

use super::{Planned, load, planned};

/// The application of a host that has made its own keys.
fn application(keys: [&rcgen::KeyPair; 2]) -> NodeApplication {
    let request = |key| Bytes::from(certs::request(key).expect("a request"));
    NodeApplication {
        host: "10.0.0.4".into(),
        peer_port: 7401,
        client_port: 7400,
        admin_port: 7402,
        data_dir: "data".into(),
        sign_key: vec![7; 32].into(),
        peer_request: request(keys[0]),
        client_request: request(keys[1]),
        peer_host: String::new(),
    }
}

#[test]
fn a_host_with_keys_of_its_own_gets_a_folder_without_any() {
    let Planned { out, .. } = &planned();
    let keys = [certs::new_key().expect("a key"), certs::new_key().expect("a key")];
    let application = application([&keys[0], &keys[1]]);
    let admit = |application: &_, replaces| plan::admit(application, None, replaces, out, &Tuning::default());

    let altered = |what: fn(&mut NodeApplication)| {
        let mut altered = application.clone();
        what(&mut altered);
        admit(&altered, None).expect_err("refused").to_string()
    };
    assert!(altered(|it| it.peer_port = 70_000).contains("found 70000, expected 1 to 65535"));
    assert!(altered(|it| it.host = "a/b".into()).contains("expected a DNS name or an IP address"));
    assert!(altered(|it| it.sign_key = vec![7; 31].into()).contains("found 31 bytes, expected 32"));
    assert!(altered(|it| it.peer_request = it.client_request.slice(1..)).contains("the key of a request"));
    let error = admit(&application, Some("n9")).expect_err("there is no n9").to_string();
    assert!(error.contains("expected a node of the plan: n1, n2, n3"), "{error}");

    let admission = admit(&application, Some("n3")).expect("admitted");
    assert_eq!((admission.node_id, &*admission.name), (4, "n4"), "refused hosts use up no id");
    assert!(admission.files.iter().all(|file| !file.name.ends_with(".key")));
    let folder = out.join("n4");
    fs::create_dir(&folder).expect("made");
    let private = |name: &str, bytes: &[u8]| {
        fs::write(folder.join(name), bytes).expect("written");
        fs::set_permissions(folder.join(name), fs::Permissions::from_mode(0o600)).expect("closed");
    };
    admission.files.iter().for_each(|file| private(&file.name, &file.content));
    private("peer.key", keys[0].serialize_pem().as_bytes());
    private("client.key", keys[1].serialize_pem().as_bytes());
    private("sign.key", hex::encode([7; 32]).as_bytes());
    let (path, file) = load(&folder);
    let problems = resolve::resolve(&path, &file).err().expect("the signing key is made up");
    assert_eq!(problems.len(), 1, "certificates and keys belong together: {problems:?}");
    assert!(file.join && file.cluster.node.iter().all(|node| node.name != "n3"));
}

/// The source of a node's certificates, and what to certify.
fn keys_of(folder: &Path, file: &NodeFile) -> (CertificateSource, NodeApplication) {
    let source = CertificateSource { dir: folder.into(), files: file.tls.clone(), node: NodeId(file.node_id) };
    let [peer_request, client_request] = source.requests().expect("requests").map(Bytes::from);
    (source, NodeApplication { peer_request, client_request, ..NodeApplication::default() })
}

#[test]
fn a_node_takes_certificates_only_from_whom_it_trusts() {
    let (own, other) = (planned(), planned());
    let cluster = own.plan.cluster;
    let folder = own.out.join("n1");
    let (source, keys) = keys_of(&folder, &load(&folder).1);
    let prints = || source.load(Some(cluster)).expect("usable").told.remove(0).fingerprint;
    let before = prints();
    let certified = |out: &Path, name: &str| plan::certify(&keys, name, out).expect("certified").files;
    let refused = |files: &[FolderFile]| {
        let why = source.install(cluster, files).expect_err("refused");
        assert_eq!(prints(), before, "nothing was changed: {why}");
        assert!(fs::read_dir(&folder).expect("a folder").count() == 10, "nothing is left behind: {why}");
        why
    };
    assert!(refused(&certified(&own.out, "n2")).contains("found node 2"));
    assert!(refused(&certified(&other.out, "n1")).contains("of cluster"));
    assert!(refused(&certified(&own.out, "n1")[1..]).contains("peer-ca.crt is missing"));
    // An admin with a valid certificate for the node tries to make it trust a foreign authority.
    let mut foreign = certified(&own.out, "n1");
    foreign[0].content = certified(&other.out, "n1")[0].content.clone();
    assert!(refused(&foreign).contains("issued for different certificate authorities"));

    source.install(cluster, &certified(&own.out, "n1")).expect("taken");
    assert_ne!(prints(), before);
    // The old authorities vouch for the next ones, which then vouch for themselves.
    for step in [Renewal::Authorities, Renewal::Certificates, Renewal::Retire] {
        let elsewhere = own.dir.path().join(format!("{step:?}"));
        fs::rename(&folder, &elsewhere).expect("the host has its own copy");
        plan::renew(&own.out, step).expect("renewed");
        fs::remove_dir_all(&folder).expect("written anew");
        fs::rename(&elsewhere, &folder).expect("back");
        source.install(cluster, &certified(&own.out, "n1")).unwrap_or_else(|why| panic!("{step:?}: {why}"));
    }
}
