//! Configurations, keys and certificates in the forms in which people save them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use unibus_broker::setup::{config, plan, tls};

use super::{CLUSTER, forms, planned};

/// Checks that `read` gives the same for each form of the file.
fn check<T: PartialEq + std::fmt::Debug>(
    path: &Path,
    forms: Vec<forms::Form>,
    read: impl Fn(&Path) -> Result<T, String>,
) {
    let expected = read(path);
    assert!(expected.is_ok(), "{expected:?}");
    for (form, bytes) in forms {
        fs::write(path, bytes).expect("written");
        assert_eq!(read(path), expected, "{} {form}", path.display());
    }
}

#[test]
fn lists_of_hosts_and_configurations_are_read_in_each_form() {
    let planned = planned();
    let list = planned.dir.path().join("cluster.toml");
    let shown = |path: &Path| plan::read_cluster_file(path).map(|it| format!("{it:?}")).map_err(|it| it.to_string());
    check(&list, forms::of_ascii(CLUSTER), shown);
    let node = planned.out.join("n1/node.toml");
    let text = fs::read_to_string(&node).expect("there");
    let shown = |path: &Path| {
        let file = config::load(path, &[]).map_err(|it| it.to_string())?;
        config::effective(path, &file, &[], &[]).map(|values| (file.to_toml(), values)).map_err(|it| it.to_string())
    };
    check(&node, forms::of_ascii(&text), shown);
}

#[test]
fn text_of_the_operator_stays_as_it_is() {
    let planned = planned();
    let list = planned.dir.path().join("cluster.toml");
    fs::write(&list, CLUSTER.replace("data_dir = \"data\"", "data_dir = “/srv/Daten – “neu\"")).expect("written");
    let read = plan::read_cluster_file(&list).map(drop).expect_err("a typographic quote").to_string();
    assert!(read.contains("line 9") && read.contains("U+201C"), "{read}");
    fs::write(&list, CLUSTER.replace("data_dir = \"data\"", "data_dir = \"/srv/Daten – “neu”\"")).expect("written");
    let read = plan::read_cluster_file(&list).expect("read");
    assert_eq!(read.node[0].data_dir, Path::new("/srv/Daten – “neu”"));
}

#[test]
fn a_list_of_hosts_with_a_misspelt_log_level_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let list = dir.path().join("cluster.toml");
    fs::write(&list, format!("log = \"warning\"\n{CLUSTER}")).expect("written");
    let why = plan::read_cluster_file(&list).map(drop).expect_err("no level").to_string();
    assert!(why.contains("line 1: log: found \"warning\", which is not a log level"), "{why}");
}

#[test]
fn keys_and_certificates_are_read_in_each_form() {
    let planned = planned();
    let folder = planned.out.join("n1");
    let text = |name: &str| fs::read_to_string(folder.join(name)).expect("there");
    for name in ["client-ca.crt", "peer.crt"] {
        let forms = forms::of_ascii(&text(name));
        check(&folder.join(name), forms, |path| tls::load_chain(path).map_err(|it| it.to_string()));
    }
    let forms = forms::of_ascii(&text("peer.key"));
    let key = |path: &Path| tls::load_key(path).map(|key| key.secret_der().to_vec()).map_err(|it| it.to_string());
    check(&folder.join("peer.key"), forms, key);
    let forms = forms::encodings(&text("sign.key"));
    check(&folder.join("sign.key"), forms, |path| config::read_sign_key(path).map_err(|it| it.to_string()));
    fs::write(folder.join("peer.crt"), b"\x30\x82\x01\x0a").expect("written");
    let why = tls::load_chain(&folder.join("peer.crt")).expect_err("DER").to_string();
    assert!(why.contains("line 1 is not UTF-8"), "{why}");
    assert_eq!(fs::metadata(folder.join("peer.key")).expect("there").permissions().mode() & 0o777, 0o600);
}
