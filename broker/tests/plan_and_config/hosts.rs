//! Accepted and refused hosts of a plan; a failed command changes nothing.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use unibus_broker::commands::check_config;
use unibus_broker::env::SystemRng;
use unibus_broker::setup::plan::{self, Host, Renewal, Tuning};
use unibus_broker::setup::{config, resolve};

use super::{load, planned, walk};

/// All files below a folder.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    walk(dir, &mut |path, metadata| {
        let bytes = if metadata.is_file() { fs::read(path).expect("there") } else { Vec::new() };
        files.insert(path.into(), bytes);
    });
    files
}

#[test]
fn wrong_hosts_are_refused_with_their_line() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (list, out) = (dir.path().join("cluster.toml"), dir.path().join("plan"));
    let try_it = |text: &str| {
        fs::write(&list, text).expect("written");
        let cluster = plan::read_cluster_file(&list).map_err(|error| error.to_string())?;
        plan::write(&cluster, &out, &SystemRng::default(), &Tuning::default()).map_err(|error| error.to_string())
    };
    let nodes = |host: &str, more: &str| {
        format!("[[node]]\nname = \"n1\"\nhost = \"10.0.0.1\"\n\n[[node]]\nname = \"n2\"\nhost = \"{host}\"\n{more}\n")
    };
    for host in ["10.0.0.2:7401", "[::1]:7401", "10.0.0.256", "root@10.0.0.2", "0.0.0.0", "büro.example.org", ""] {
        let error = try_it(&nodes(host, "")).expect_err(host);
        assert!(error.contains("line 7: node.host: found") && error.contains(host), "{host}: {error}");
    }
    for (more, expected) in [
        ("client_port = 0", "line 8: node.client_port: found 0"),
        ("data_dir = \"~/unibus\"", "line 8: node.data_dir: found \"~/unibus\""),
        ("peer_host = \"a,b\"", "line 8: node.peer_host: found \"a,b\""),
    ] {
        let error = try_it(&nodes("10.0.0.2", more)).expect_err(more);
        assert!(error.contains(expected), "{more}: {error}");
    }
    let error = try_it(&nodes("10.0.0.1", "peer_port = 1")).expect_err("both listen on one port");
    assert!(error.contains("line 6: node.client_port: found port 7400 of 10.0.0.1 twice"), "{error}");
    assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 1, "nothing but the list is there");

    let plan = try_it(&nodes("[FD00::2]", "")).expect("good");
    assert_eq!(plan.nodes[1].peer_address, "[fd00::2]:7401");
}

#[test]
fn a_name_is_not_used_up_by_a_command_that_fails() {
    let planned = planned();
    let before = files(&planned.out);
    let add = |name: &str, host: &str| planned.add(Host::new(name, host));
    add("n4", "büro.example.org").expect_err("no host");
    // A folder that cannot be moved into its place.
    fs::create_dir(planned.out.join("n4")).expect("made");
    add("n4", "10.0.0.4").expect_err("there is something");
    fs::remove_dir(planned.out.join("n4")).expect("removed");
    assert!(files(&planned.out) == before, "the plan was changed");
    add("n4", "10.0.0.4").expect("the name is free");
}

#[test]
fn a_renewal_that_fails_changes_nothing() {
    let planned = planned();
    let key = planned.out.join("ca/client-ca.key");
    let good = fs::read(&key).expect("there");
    fs::write(&key, "rubbish").expect("written");
    let before = files(&planned.out);
    for step in [Renewal::Authorities, Renewal::Certificates, Renewal::Retire] {
        plan::renew(&planned.out, step).expect_err("there is no authority");
        assert!(files(&planned.out) == before, "{step:?} changed the plan");
    }
    fs::write(&key, good).expect("written");
    plan::renew(&planned.out, Renewal::Certificates).expect("renewed");
}

#[test]
fn peers_may_have_an_address_of_their_own() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (list, out) = (dir.path().join("cluster.toml"), dir.path().join("plan"));
    fs::write(&list, "[[node]]\nname = \"n1\"\nhost = \"bus.example.org\"\npeer_host = \"127.0.0.1\"\n")
        .expect("written");
    let cluster = plan::read_cluster_file(&list).expect("read");
    let plan = plan::write(&cluster, &out, &SystemRng::default(), &Tuning::default()).expect("planned");
    let addresses = [&plan.nodes[0].peer_address, &plan.nodes[0].client_address];
    assert_eq!(addresses, ["127.0.0.1:7401", "bus.example.org:7400"]);
    let (_, file) = load(&out.join("n1"));
    assert_eq!((&*file.listen.peer, &*file.listen.client), ("127.0.0.1:7401", "[::]:7400"));
    let again = plan::extend(&cluster, &out, &SystemRng::default(), &Tuning::default()).expect("the same");
    assert!(again.1.is_empty());
}

#[test]
fn a_host_behind_nat_needs_no_edit() {
    let planned = planned();
    // An address for documentation (RFC 5737) is on no interface.
    planned.add(Host::new("n4", "203.0.113.4")).expect("added");
    let (_, file) = load(&planned.out.join("n4"));
    assert_eq!((&*file.listen.peer, &*file.listen.client), ("0.0.0.0:7401", "0.0.0.0:7400"));
}

#[tokio::test]
async fn an_address_on_no_interface_is_refused_with_the_remedy() {
    let planned = planned();
    let (path, mut file) = load(&planned.out.join("n1"));
    file.listen.peer = "203.0.113.4:7401".into();
    let resolved = resolve::resolve(&path, &file).unwrap_or_else(|problems| panic!("{problems:?}"));
    let error = resolved.bind_peer_port().map(drop).expect_err("no such interface");
    assert!(error.contains("behind NAT, listen on 0.0.0.0"), "{error}");
}

#[test]
fn what_would_be_misread_is_found_before_the_start() {
    let planned = planned();
    let (path, file) = load(&planned.out.join("n1"));
    let problem = |change: fn(&mut config::NodeFile)| {
        let mut file = file.clone();
        change(&mut file);
        resolve::resolve(&path, &file).map(drop).expect_err("refused").join("\n")
    };
    let mtu = problem(|file| file.quic = Some(config::QuicSection { initial_mtu: Some(100) }));
    assert!(mtu.contains("quic.initial_mtu: found 100, expected 1200 to"), "{mtu}");
    let home = problem(|file| file.data_dir = "~/x".into());
    assert!(home.contains("data_dir: found \"~/x\""), "{home}");
    let long = problem(|file| file.data_dir = format!("/tmp/{}", "d".repeat(100)).into());
    assert!(long.contains("too long, expected at most 96 bytes"), "{long}");
    let log = problem(|file| file.log = Some("a=b=c".into()));
    assert!(log.contains("log: found"), "{log}");
}

#[tokio::test]
async fn a_directory_that_would_be_refused_is_found_before_the_start() {
    let planned = planned();
    let (path, file) = load(&planned.out.join("n1"));
    let data = planned.out.join("n1/data");
    fs::create_dir_all(data.join("wal")).expect("made");
    fs::write(data.join("wal/1.wal"), "").expect("written");
    fs::set_permissions(&data, fs::Permissions::from_mode(0o700)).expect("set");
    let check = async |file: &config::NodeFile| {
        let resolved = resolve::resolve(&path, file).unwrap_or_else(|problems| panic!("{problems:?}"));
        check_config::check_data(resolved).await
    };
    let without = check(&file).await.expect_err("a log of nobody");
    assert!(without.contains("no identity"), "{without}");
    fs::remove_dir_all(data.join("wal")).expect("removed");
    check(&file).await.expect("a blank directory is fine");
    assert_eq!(fs::read_dir(&data).expect("there").count(), 0, "the check left something behind");
}
