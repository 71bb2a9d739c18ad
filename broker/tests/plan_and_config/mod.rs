//! Turns a list of hosts into folders that start; and the reasons for which configurations are refused.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use unibus_broker::commands::check_config;
use unibus_broker::commands::dev::loopback::Ports;
use unibus_broker::env::SystemRng;
use unibus_broker::setup::config::{self, AdminSection, ConfigError, NODE_KEYS, NodeFile};
use unibus_broker::setup::plan::{self, Host, PlanError, Renewal, Tuning};
use unibus_broker::setup::resolve;
use unibus_proto::signed::sha256;

#[path = "../../../client/host/tests/forms/mod.rs"]
mod forms;
mod hosts;
mod written;

const CLUSTER: &str = r#"
shards = 4
[[node]]
name = "n1"
host = "127.0.0.1"
peer_port = 17401
client_port = 17400
admin_port = 17402
data_dir = "data"
[[node]]
name = "n2"
host = "b.example.org"
[[node]]
name = "n3"
host = "::1"
"#;

struct Planned {
    dir: tempfile::TempDir,
    out: PathBuf,
    plan: plan::Plan,
}

fn planned() -> Planned {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("cluster.toml");
    fs::write(&file, CLUSTER).expect("written");
    let cluster = plan::read_cluster_file(&file).expect("read");
    let out = dir.path().join("plan");
    let plan = plan::write(&cluster, &out, &SystemRng::default(), &Tuning::default()).expect("planned");
    Planned { dir, out, plan }
}

impl Planned {
    /// Adds `host` to the list of hosts, and extends the plan with it.
    fn add(&self, host: Host) -> Result<(plan::Plan, Vec<PathBuf>), PlanError> {
        let mut cluster = plan::read_cluster_file(&self.dir.path().join("cluster.toml")).expect("read");
        cluster.node.push(host);
        plan::extend(&cluster, &self.out, &SystemRng::default(), &Tuning::default())
    }
}

fn walk(dir: &Path, see: &mut impl FnMut(&Path, &fs::Metadata)) {
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        let metadata = fs::metadata(&path).expect("there");
        see(&path, &metadata);
        if metadata.is_dir() {
            walk(&path, see);
        }
    }
}

fn load(folder: &Path) -> (PathBuf, NodeFile) {
    let path = folder.join("node.toml");
    let file = config::load(&path, &[]).expect("loaded");
    (path, file)
}

#[test]
fn each_node_gets_a_folder_that_resolves_to_the_same_plan() {
    let planned = planned();
    for (name, node) in ["n1", "n2", "n3"].into_iter().zip(&planned.plan.nodes) {
        let (path, file) = load(&planned.out.join(name));
        let resolved = resolve::resolve(&path, &file).unwrap_or_else(|problems| panic!("{name}: {problems:?}"));
        assert_eq!((resolved.node, &resolved.plan), (node.id, &planned.plan));
        assert_eq!(resolved.plan.hash(), planned.plan.hash());
        assert_eq!(resolved.sign_key.verifying_key().to_bytes(), node.sign_key);
    }
    assert_eq!(planned.plan.nodes[1].client_address, "b.example.org:7400");
    assert_eq!(planned.plan.nodes[2].peer_address, "[::1]:7401");
    let other = plan::write(
        &plan::read_cluster_file(&planned.dir.path().join("cluster.toml")).expect("read"),
        &planned.dir.path().join("other"),
        &SystemRng::default(),
        &Tuning::default(),
    );
    assert_ne!(other.expect("planned").hash(), planned.plan.hash(), "two clusters of the same hosts are two");
}

#[test]
fn only_the_owner_can_read_a_plan() {
    let planned = planned();
    let mut files = 0;
    walk(&planned.out, &mut |path, metadata| {
        let expected = if metadata.is_dir() { 0o700 } else { 0o600 };
        assert_eq!(metadata.permissions().mode() & 0o777, expected, "{}", path.display());
        files += 1;
    });
    // The authorities' folder with its five files, and the folders of three nodes with eight each.
    assert_eq!(files, 1 + 5 + 3 * (1 + 8));
}

#[test]
fn an_existing_output_is_left_alone() {
    let planned = planned();
    let cluster = plan::read_cluster_file(&planned.dir.path().join("cluster.toml")).expect("read");
    let before = fs::read(planned.out.join("n1/peer.key")).expect("there");
    let again = plan::write(&cluster, &planned.out, &SystemRng::default(), &Tuning::default());
    assert!(matches!(again, Err(PlanError::OutputExists(_))));
    assert_eq!(fs::read(planned.out.join("n1/peer.key")).expect("there"), before);
}

#[test]
fn a_plan_is_extended_without_touching_what_it_has() {
    let planned = planned();
    let mut before = Vec::new();
    walk(&planned.out, &mut |path, metadata| {
        if metadata.is_file() && !path.ends_with("ca/nodes.toml") {
            before.push((path.to_path_buf(), fs::read(path).expect("there")));
        }
    });
    let rng = SystemRng::default();
    let (plan, folders) = planned.add(Host::new("n4", "10.0.0.4")).expect("added");
    assert_eq!(folders, [planned.out.join("n4")]);
    let (path, file) = load(&planned.out.join("n4"));
    let resolved = resolve::resolve(&path, &file).unwrap_or_else(|problems| panic!("{problems:?}"));
    assert!(resolved.join && resolved.node.0 == 4, "{:?}", resolved.node);
    let names: Vec<_> = resolved.plan.nodes.iter().map(|node| node.name.as_str()).collect();
    assert_eq!(names, ["n1", "n2", "n3", "n4"], "whom to ask");
    assert_eq!((resolved.plan.cluster, &resolved.plan.nodes[..2]), (planned.plan.cluster, &planned.plan.nodes[..2]));
    assert_eq!(plan, resolved.plan);

    let text = fs::read_to_string(planned.dir.path().join("cluster.toml")).expect("there");
    let text = text + "[[node]]\nname = \"n4\"\nhost = \"10.0.0.4\"\n";
    fs::write(
        planned.dir.path().join("more.toml"),
        format!("{text}[[node]]\nname = \"n5\"\nhost = \"e.example.org\"\n"),
    )
    .expect("written");
    let more = plan::read_cluster_file(&planned.dir.path().join("more.toml")).expect("read");
    let (plan, folders) = plan::extend(&more, &planned.out, &rng, &Tuning::default()).expect("extended");
    assert_eq!((folders, plan.nodes.last().map(|node| node.id.0)), (vec![planned.out.join("n5")], Some(5)));
    let ledger = || fs::read(planned.out.join("ca/nodes.toml")).expect("there");
    let minted = ledger();
    let again = plan::extend(&more, &planned.out, &rng, &Tuning::default()).expect("nothing to do");
    assert_eq!(again, (plan, Vec::new()));
    let old = plan::read_cluster_file(&planned.dir.path().join("cluster.toml")).expect("read");
    let error = plan::extend(&old, &planned.out, &rng, &Tuning::default()).expect_err("it lacks n4").to_string();
    assert!(error.contains("has no \"n4\" entry"), "{error}");
    assert!(ledger() == minted, "the ledger was touched");
    for (path, bytes) in before {
        assert!(fs::read(&path).expect("there") == bytes, "{} was touched", path.display());
    }
}

#[test]
fn wrong_hosts_are_refused_by_name() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cases = [
        (CLUSTER.replace("shards = 4", "shards = 0"), "shards: found 0, expected 1 to 64"),
        (CLUSTER.replace("\"n2\"", "\"n1\""), "\"n1\" twice"),
        (CLUSTER.replace("\"n2\"", "\"N 2\""), "\"N 2\""),
        (CLUSTER.replace("b.example.org", "https://b"), "a DNS name or an IP address"),
        ("node = []".into(), "0 nodes"),
    ];
    for (text, expected) in cases {
        let path = dir.path().join("cluster.toml");
        fs::write(&path, text).expect("written");
        let out = dir.path().join("out");
        let error = plan::read_cluster_file(&path)
            .map_err(|error| error.to_string())
            .and_then(|cluster| {
                plan::write(&cluster, &out, &SystemRng::default(), &Tuning::default()).map_err(|e| e.to_string())
            })
            .expect_err(expected);
        assert!(error.contains(expected), "{error:?} does not contain {expected:?}");
        assert!(!out.exists());
    }
}

#[test]
fn unknown_keys_are_errors_that_name_the_nearest() {
    let planned = planned();
    let path = planned.out.join("n1/node.toml");
    let text = fs::read_to_string(&path).expect("there");
    for (from, to, key, nearest) in [
        ("data_dir", "datadir", "datadir", "data_dir"),
        ("[listen]\npeer", "[listen]\npeeer", "listen.peeer", "listen.peer"),
        ("sign_key = \"sign.key\"", "signkey = \"sign.key\"", "tls.signkey", "tls.sign_key"),
        ("[cluster]", "[clutser]", "clutser", "cluster"),
    ] {
        assert!(text.contains(from), "{from} is not in\n{text}");
        let error = config::parse::<NodeFile>(&text.replacen(from, to, 1), &path, &NODE_KEYS, &[]);
        match error.expect_err(to) {
            ConfigError::UnknownKey { key: found, suggestion, .. } => {
                assert_eq!(found, key);
                assert!(suggestion.contains(nearest) || nearest == "cluster", "{suggestion}");
            }
            other => panic!("{to}: {other}"),
        }
    }
}

#[test]
fn sizes_and_durations_may_have_units_in_the_file_and_in_overrides() {
    let planned = planned();
    let path = planned.out.join("n1/node.toml");
    let text = fs::read_to_string(&path).expect("there")
        + "\n[store]\ndisk_low_bytes = \"1.5 GiB\"\nwal_file_bytes = 1048576\nsnapshot_bytes_per_second = \"20MB/s\"\n";
    let with = |key: &str, value: &str| {
        config::parse::<NodeFile>(&text, &path, &NODE_KEYS, &[(key.to_owned(), value.to_owned())])
    };

    let file = with("timing.heartbeat_ms", "0.5s").expect("valid");
    assert_eq!(file.store.disk_low_bytes, Some(3 << 29));
    assert_eq!(file.store.wal_file_bytes, Some(1 << 20));
    assert_eq!(file.store.snapshot_bytes_per_second, Some(20_000_000));
    assert_eq!(file.timing.and_then(|timing| timing.heartbeat_ms), Some(500));

    for (value, reason) in [("1,5GiB", "decimal point"), ("2G", "2GB or 2GiB"), ("9000PiB", "at most")] {
        let error = with("store.disk_reserve_bytes", value).expect_err(value).to_string();
        assert!(error.contains("store.disk_reserve_bytes: found") && error.contains(reason), "{error}");
    }
}

#[test]
fn the_environment_rules_over_the_file_and_flags_over_both() {
    let planned = planned();
    let path = planned.out.join("n1/node.toml");
    let vars = |pairs: &[(&str, &str)]| pairs.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect::<Vec<_>>();
    let from_env = config::env_overrides(
        vars(&[
            ("UNIBUS_NODE_LISTEN_ADMIN", "127.0.0.1:1"),
            ("UNIBUS_NODE_TIMING_HEARTBEAT_MS", "50"),
            ("UNIBUS_NODE_DATA_DIR", "from-env"),
            ("UNIBUS_NODE_CONFIG", "ignored"),
            ("PATH", "ignored"),
        ])
        .into_iter(),
    );
    let mut overrides = from_env.expect("known");
    overrides.push(("data_dir".into(), "from-flag".into()));
    let file = config::load(&path, &overrides).expect("loaded");
    assert_eq!(file.listen.admin, "127.0.0.1:1");
    assert_eq!(file.data_dir, Path::new("from-flag"));
    assert_eq!(file.timing.and_then(|timing| timing.heartbeat_ms), Some(50));
    let unknown = config::env_overrides(vars(&[("UNIBUS_NODE_DATADIR", "x")]).into_iter()).expect_err("unknown");
    assert!(unknown.to_string().contains("did you mean \"UNIBUS_NODE_DATA_DIR\"?"), "{unknown}");
}

#[test]
fn the_connections_per_user_can_be_raised_up_to_those_of_the_node() {
    let planned = planned();
    let path = planned.out.join("n1/node.toml");
    let set = |value: &str| [("limits.user_connections".to_string(), value.to_string())];

    assert_eq!(config::load(&path, &[]).expect("loaded").limits.user_connections().expect("the default"), 64);
    assert_eq!(config::load(&path, &set("600")).expect("a known key").limits.user_connections().expect("allowed"), 600);
    for wrong in ["0", "2001", "many"] {
        let error = config::load(&path, &set(wrong)).expect_err("refused").to_string();
        assert!(error.contains("expected 1 to 2000"), "{error}");
    }
}

#[test]
fn every_key_says_where_its_value_comes_from_and_none_is_a_secret() {
    let planned = planned();
    let path = planned.out.join("n1/node.toml");
    let from_env = [("data_dir", "from-env"), ("timing.heartbeat_ms", "50"), ("log", "debug")];
    let from_env = from_env.map(|(key, value)| (key.to_string(), value.to_string()));
    let from_flags = [("data_dir".to_string(), "from-flag".to_string())];
    let file = config::load(&path, &[&from_env[..], &from_flags].concat()).expect("loaded");
    let values = config::effective(&path, &file, &from_env, &from_flags).expect("listed");
    let of = |key: &str| {
        let value = values.iter().find(|value| value.key == key).unwrap_or_else(|| panic!("{key} is missing"));
        (value.value.as_str(), value.origin.as_str())
    };
    assert_eq!(of("data_dir"), ("from-flag", "flag"));
    assert_eq!(of("log"), ("debug", "env"));
    assert_eq!(of("node_id"), ("1", "file"));
    assert_eq!(of("log_format"), ("text", "default"));
    assert_eq!(of("timing.heartbeat_ms"), ("50", "env"));
    assert_eq!(of("timing.election_min_ms"), ("100", "default"), "it follows from the heartbeat");
    assert_eq!(of("cluster.node[2].name"), ("n3", "file"));
    assert_eq!(of("tls.sign_key").0, "sign.key", "a path");
    for key in NODE_KEYS.iter().filter(|key| !key.contains("[]")) {
        let is_optional = key.starts_with("tls.") || *key == "listen.admin";
        assert!(is_optional || !of(key).0.is_empty(), "{key} has a value that nobody can see");
    }
    let seed = fs::read_to_string(planned.out.join("n1/sign.key")).expect("read");
    assert!(values.iter().all(|value| !value.value.contains(seed.trim())));
}

#[test]
fn everything_that_is_missing_is_named_at_once() {
    let planned = planned();
    let folder = planned.out.join("n1");
    fs::remove_file(folder.join("peer.crt")).expect("removed");
    fs::set_permissions(folder.join("client.key"), fs::Permissions::from_mode(0o644)).expect("set");
    fs::copy(planned.out.join("n2/sign.key"), folder.join("sign.key")).expect("copied");
    let (path, mut file) = load(&folder);
    file.listen.admin = "0.0.0.0:7402".into();
    let problems = resolve::resolve(&path, &file).err().expect("problems").join("\n");
    for expected in ["peer.crt", "chmod 600", "sign_key", "loopback"] {
        assert!(problems.contains(expected), "{expected} is not in\n{problems}");
    }
}

#[test]
fn the_admin_port_listens_elsewhere_once_callers_have_to_show_something() {
    let planned = planned();
    let (path, mut file) = load(&planned.out.join("n1"));
    file.listen.admin = "0.0.0.0:7402".into();
    let resolve = |file: &NodeFile| resolve::resolve(&path, file).map(|it| it.admin_access).map_err(|it| it.join("\n"));
    let why = resolve(&file).expect_err("anybody could read it");
    assert!(why.contains("admin.token_file"), "{why}");

    let token = path.with_file_name("admin.token");
    fs::write(&token, "0123456789abcdef0123456789abcdef\n").expect("written");
    file.admin.token_file = Some("admin.token".into());
    let why = resolve(&file).expect_err("others can read the token");
    assert!(why.contains("chmod 600") && !why.contains("loopback"), "{why}");
    fs::set_permissions(&token, fs::Permissions::from_mode(0o600)).expect("set");
    let access = resolve(&file).expect("it has access control").expect("a token");
    assert_eq!((access.token, access.authorities), (Some(sha256(b"0123456789abcdef0123456789abcdef")), None));
    fs::write(&token, "secret\n").expect("written");
    let why = resolve(&file).expect_err("anybody could guess it");
    assert!(why.contains("openssl rand -hex 32") && !why.contains("secret"), "{why}");

    file.admin = AdminSection { client_ca: Some("client-ca.crt".into()), token_file: None };
    let access = resolve(&file).expect("it has access control").expect("authorities");
    assert_eq!((access.token, access.authorities.map(|it| it.len())), (None, Some(1)));
}

#[test]
fn another_nodes_certificate_is_noticed() {
    let planned = planned();
    let folder = planned.out.join("n1");
    for name in ["peer.crt", "peer.key"] {
        fs::copy(planned.out.join("n2").join(name), folder.join(name)).expect("copied");
    }
    let (path, file) = load(&folder);
    let problems = resolve::resolve(&path, &file).err().expect("problems");
    assert!(problems[0].contains("found node 2") && problems[0].contains("expected node 1"), "{problems:?}");
    fs::copy(planned.out.join("n1/client.key"), folder.join("peer.key")).expect("copied");
    let problems = resolve::resolve(&path, &file).err().expect("problems").join("\n");
    assert!(problems.contains("certificate and key belong together"), "{problems}");
}

#[test]
fn taken_ports_and_unknown_names_are_found_before_the_start() {
    let planned = planned();
    let (path, mut file) = load(&planned.out.join("n1"));
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("bound");
    file.listen.client = taken.local_addr().expect("bound").to_string();
    file.listen.peer = "127.0.0.1:0".into();
    file.listen.admin = "127.0.0.1:0".into();
    file.cluster.node[1].peer = "no-such-host.invalid:7401".into();
    let Ok(resolved) = resolve::resolve(&path, &file) else { panic!("not resolved") };
    let problems = check_config::check_surroundings(&resolved, false).join("\n");
    assert!(problems.contains("no-such-host.invalid") && problems.contains("listen.client"), "{problems}");

    let free = Ports::free(1).expect("free ports")[0];
    (file.listen.client, file.listen.admin) = (format!("[::]:{}", free.client), format!("127.0.0.1:{}", free.client));
    let Ok(resolved) = resolve::resolve(&path, &file) else { panic!("not resolved") };
    let problems = check_config::check_surroundings(&resolved, false).join("\n");
    assert!(problems.contains("listen.admin"), "one port for both: {problems}");
}

#[test]
fn what_others_could_read_is_refused_with_the_remedy() {
    let planned = planned();
    let (path, file) = load(&planned.out.join("n1"));
    resolve::resolve(&path, &file).map(drop).expect("fine as it was planned");
    let folder = planned.out.join("n1");
    let mode =
        |name: &str, mode| fs::set_permissions(folder.join(name), fs::Permissions::from_mode(mode)).expect("set");
    for key in ["peer.key", "client.key", "sign.key"] {
        mode(key, 0o644);
        let problems = resolve::resolve(&path, &file).map(drop).expect_err("readable by everybody");
        assert!(problems.len() == 1 && problems[0].contains(key) && problems[0].contains("chmod 600"), "{problems:?}");
        mode(key, 0o400);
    }
    fs::create_dir(folder.join("data")).expect("made");
    mode("data", 0o755);
    let problems = resolve::resolve(&path, &file).map(drop).expect_err("everybody may look into it");
    assert!(problems.len() == 1 && problems[0].contains("chmod 700"), "{problems:?}");
    mode("data", 0o2770);
    let resolved = resolve::resolve(&path, &file).map_err(|problems| problems.join(", ")).expect("repaired");
    let names: Vec<&str> = resolved.certificates.told.iter().map(|it| it.port.as_str()).collect();
    assert_eq!(names, ["peer", "client"]);
}

#[test]
fn authorities_are_trusted_before_anything_comes_from_them() {
    let planned = planned();
    let read = |name: &str| fs::read_to_string(planned.out.join("n1").join(name)).expect("there");
    let trusted = || ["peer-ca.crt", "client-ca.crt"].map(|name| read(name).matches("BEGIN CERTIFICATE").count());
    let starts = || {
        let (path, file) = load(&planned.out.join("n1"));
        resolve::resolve(&path, &file).map(drop).unwrap_or_else(|problems| panic!("{problems:?}"));
    };
    let renew = |what| plan::renew(&planned.out, what);
    let (leaf, old) = (read("peer.crt"), read("peer-ca.crt"));
    assert_eq!(renew(Renewal::Authorities).expect("minted").len(), 3);
    assert_eq!((trusted(), read("peer.crt") == leaf), ([2, 2], true));
    starts();
    assert!(matches!(renew(Renewal::Authorities), Err(PlanError::Invalid { .. })), "one exchange at a time");
    let both = read("peer-ca.crt");
    let early = renew(Renewal::Retire).expect_err("the new authorities have issued nothing").to_string();
    assert!(early.contains("--renew certificates"), "{early}");
    assert_eq!(read("peer-ca.crt"), both);
    assert!(planned.out.join("ca/peer-ca.2.key").exists());
    renew(Renewal::Certificates).expect("issued");
    assert_eq!((trusted(), read("peer.crt") == leaf), ([2, 2], false));
    starts();
    renew(Renewal::Retire).expect("retired");
    assert_eq!((trusted(), read("peer-ca.crt") == old), ([1, 1], false));
    starts();
    // A folder that was moved to its host comes back with only the certificates.
    fs::remove_dir_all(planned.out.join("n1")).expect("moved away");
    renew(Renewal::Certificates).expect("issued");
    assert!(read("peer.crt").contains("BEGIN CERTIFICATE"));
    assert!(!planned.out.join("n1/node.toml").exists());
}
