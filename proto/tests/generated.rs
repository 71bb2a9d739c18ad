//! The code and the descriptors in `src/generated`: compiled here with protox (pure Rust), and checked in, so that
//! whoever builds unibus needs neither `protoc` nor a compiler for `.proto` files.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The client API.
const API: &[&str] = &[
    "unibus/v1/signed.proto",
    "unibus/v1/auth.proto",
    "unibus/v1/user.proto",
    "unibus/v1/grant.proto",
    "unibus/v1/device.proto",
    "unibus/v1/room.proto",
    "unibus/v1/erasure.proto",
    "unibus/v1/message.proto",
    "unibus/v1/request.proto",
    "unibus/v1/consumer.proto",
    "unibus/v1/keys.proto",
    "unibus/v1/keyring.proto",
    "unibus/v1/cluster.proto",
    "unibus/v1/backup.proto",
    "unibus/v1/restore.proto",
    "unibus/v1/invitation.proto",
    "unibus/v1/policy.proto",
    "unibus/v1/state.proto",
    "unibus/v1/space.proto",
    "unibus/v1/attention.proto",
    "unibus/v1/spare.proto",
    "unibus/v1/succession.proto",
    "unibus/v1/trust.proto",
    "unibus/v1/access.proto",
    "unibus/v1/opening.proto",
];
/// Files that only nodes need.
const NODES: &[&str] = &["unibus/peer/v1/peer.proto", "unibus/log/v1/log.proto", "unibus/row/v1/row.proto"];

fn compile(files: &[&str]) -> protox::Compiler {
    let mut compiler = protox::Compiler::new([Path::new(env!("CARGO_MANIFEST_DIR")).join("proto")]).unwrap();
    compiler.include_imports(true).include_source_info(true).open_files(files).unwrap();
    compiler
}

fn read_all(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    entries.map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap())).collect()
}

fn generate() -> BTreeMap<String, Vec<u8>> {
    let out = tempfile::tempdir().unwrap();
    let all = compile(&[API, NODES].concat());
    let only_grpc = "#[cfg(feature = \"grpc\")]";
    tonic_prost_build::configure()
        .bytes(".")
        .boxed(".unibus.v1.OutgoingMessage.id")
        .boxed(".unibus.v1.OutgoingMessage.reply_to")
        .boxed(".unibus.v1.WriteStateRequest.id")
        .boxed(".unibus.v1.RosterEvent.invitation")
        .boxed(".unibus.v1.AccessRecord.seal")
        .boxed(".unibus.log.v1.ConsumerFetch.results")
        .extern_path(".unibus.v1.DeliveryBatch", "crate::delivery::DeliveryBatch")
        .client_mod_attribute(".", only_grpc)
        .server_mod_attribute(".", only_grpc)
        .build_transport(false)
        .emit_rerun_if_changed(false)
        .out_dir(out.path())
        .compile_fds(all.file_descriptor_set())
        .unwrap();
    let mut files = read_all(out.path());
    files.insert("all.binpb".into(), all.encode_file_descriptor_set());
    files.insert("api.binpb".into(), compile(API).encode_file_descriptor_set());
    files
}

#[test]
fn the_generated_code_is_current() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/generated");
    let expected = generate();
    if std::env::var_os("UPDATE").is_some() {
        expected.iter().for_each(|(name, content)| fs::write(dir.join(name), content).unwrap());
    }
    let found = read_all(&dir);
    assert_eq!(found.keys().collect::<Vec<_>>(), expected.keys().collect::<Vec<_>>());
    for (name, content) in &expected {
        assert!(found[name] == *content, "proto/src/generated/{name} is not current: run this test with UPDATE=1");
    }
}
