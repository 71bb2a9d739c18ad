//! A cluster without a root, and its upgrade with `trust init`. `make` has filled it with the programs of 0.4.0.

use serde_json::{Value, json};

use crate::dev::{Home, NodeProcess};

pub const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/upgrade/0.4.0.tar.gz");
/// The encrypted rooms of the service `web`, each with the message `before`.
const ROOMS: [&str; 5] = ["team", "of.bob", "of.gone", "of.rekeyed", "of.laptop"];
/// Defines `bob` and `web`, which run `unibusctl` as these users. The service has no disk, and its bundle has no root.
const USERS: &str = r#"bob() { unibusctl --profile bob "$@"; }
    web() {
        UNIBUS_CREDENTIALS_FILE=web.credentials UNIBUS_KEY_STORE=memory UNIBUS_CA_FILE=plan/n1/client-ca.crt \
            UNIBUS_NODES=$(cat address) unibusctl "$@"
    }"#;

/// One node that was restored from the backup `saved`, with the profiles `admin` and `bob`.
struct Old {
    node: NodeProcess,
    home: Home,
}

impl Old {
    fn start() -> Self {
        let home = Home::new();
        home.ok(&format!("tar --no-same-owner -xzf '{ARCHIVE}'"));
        Self::restore(home)
    }

    fn restore(home: Home) -> Self {
        home.list_hosts(1, 1);
        home.ok("rm -rf plan && unibus-node restore saved --hosts cluster.toml --out plan");
        let node = home.run_node("n1", &[]);
        home.ok(r#"sed -n 's/^client = "\(.*\)"/\1/p' plan/ca/nodes.toml >address
            for user in admin bob; do
                unibusctl profile add $user --identity $user.identity --ca plan/n1/client-ca.crt --node $(cat address)
            done; unibusctl profile use admin"#);
        home.ok("unibusctl trust open --yes");
        Self { node, home }
    }

    fn stop(self) -> Home {
        drop(self.node);
        self.home
    }

    #[track_caller]
    fn ok(&self, script: &str) -> String {
        self.home.ok(&format!("{USERS}; {script}"))
    }

    #[track_caller]
    fn refused(&self, script: &str, words: &str) -> String {
        let said = self.home.fails(&format!("{USERS}; {script}"), &[1, 2, 4]);
        assert!(said.contains(words), "{script}: {said}");
        said
    }

    #[track_caller]
    fn init(&self, options: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("unibusctl trust init --yes --json {options}"))).unwrap()
    }
}

#[test]
fn without_a_root_only_plaintext_rooms_and_backups_are_used() {
    let old = Old::start();
    let state = || old.ok("unibusctl user list && unibusctl room list --all");
    old.ok("web pub plain hello && unibusctl status && unibusctl backup create again && unibusctl identity new carol");
    old.ok("unibusctl whoami && unibusctl device list rekeyed");
    old.ok("bob backup extract again plain --as copy --with-members");
    assert_eq!(old.ok("web sub copy --from earliest --until-end --raw"), "hello");
    assert_eq!(old.ok("bob sub plain --from earliest --until-end --raw"), "hello");
    let before = state();

    for command in [
        "web pub team secret",
        "bob pub of.bob secret",
        "unibusctl kv get team code",
        "unibusctl room create new",
        "unibusctl room member add team bob",
        "unibusctl user add carol --key carol.pub",
        "unibusctl user invite carol",
        "unibusctl service new carol",
        "unibusctl trust root",
    ] {
        old.refused(command, "unibusctl trust init");
    }

    assert_eq!(state(), before);
    assert_eq!(old.ok("unibusctl kv get team code --backup saved"), "4711");
    assert_eq!(old.ok("web sub of.gone --from earliest --raw --backup again"), "before");
}

#[test]
fn a_refused_trust_init_changes_nothing() {
    let old = Old::start();
    let before = old.ok("unibusctl user list; ls");

    let question = old.refused("unibusctl trust init", "add --yes");
    old.refused("bob trust init --yes", "admin");
    old.refused("unibusctl trust init --yes --out bob.identity", "was not overwritten");
    old.refused("unibusctl trust init --yes --out stick/root", "the directory stick does not exist");

    for words in ["can read those rooms", "member, creates granted.>", "created of.bob plain", "created of.gone"] {
        assert!(question.contains(words), "{words}: {question}");
    }
    assert_eq!(old.ok("unibusctl user list; ls"), before);
}

#[test]
fn after_one_confirmation_every_user_room_and_bundle_works() {
    let old = Old::start();

    old.ok("echo recovery | script -qec 'unibusctl trust init' /dev/null");

    for room in ROOMS {
        let read = old.ok(&format!("web pub {room} after >&2 && web sub {room} --from earliest --until-end --raw"));
        assert_eq!(read, "beforeafter", "{room}");
    }
    old.ok("web pub plain hello && web pub granted.notes hello && bob pub of.gone hello && bob pub of.rekeyed hello");
    old.ok("bob room create granted.later && bob room member add granted.later web && web pub granted.later hello");
    assert_eq!(old.ok("bob trust root"), old.ok("cat admin.root"));
    assert_eq!(old.ok("UNIBUS_CREDENTIALS_FILE=recovery.credentials unibusctl kv get team code"), "4711");
    // The third entry of this room records the revocation of the admin's device.
    assert_eq!(old.home.read("full"), "4\n5\n", "the spare admin has pushed no message out");

    // Bob has no right to a later room, and a repeated command gives Bob none.
    old.ok("bob room create later && bob room member add later web");
    let before = old.ok("unibusctl audit tail -n 1");
    old.ok("unibusctl trust init && unibusctl trust init --yes");
    assert_eq!(old.ok("unibusctl audit tail -n 1"), before);
    old.refused("web pub later hello", "unibusctl trust room later");

    // Another person's rooms get the spare admin only if that person agrees.
    let members = || old.ok("bob room member list of.bob | cut -f1");
    old.ok("bob trust root $(cat admin.root)");
    assert_eq!(members(), "bob\nweb\n");
    old.ok("bob trust root $(cat admin.root) --yes");
    assert_eq!(members(), "bob\nrecovery\nweb\n");
}

#[test]
fn a_backup_from_before_the_root_is_read_and_extracted_after_it() {
    let old = Old::start();
    let made = old.init("");
    assert_eq!(made["certified"], json!(["bob", "rekeyed", "web"]));
    assert_eq!(made["certified_rooms"], json!(["of.bob", "of.gone", "of.rekeyed", "plain"]));
    assert_eq!(made["rooms"], json!(["of.laptop", "orders", "team"]));

    assert_eq!(old.ok("unibusctl kv get team code --backup saved"), "4711");
    old.ok("bob backup extract saved of.gone --as copy");
    assert_eq!(old.ok("bob sub copy --from earliest --until-end --raw"), "before");

    old.ok("unibusctl room remove team --yes && unibusctl backup extract saved team --as team");
    assert_eq!(old.ok("web sub team --from earliest --until-end --raw && web kv get team code"), "before4711");
}

#[test]
fn an_interrupted_upgrade_continues_with_the_same_root_and_choice() {
    let old = Old::start();
    let root = old.init("--no-spare-admin")["root"].clone();
    // This is the state of a run that has ended before it certified this room.
    old.ok("touch recovery.credentials.unfinished && bob room create missed && bob room member add missed web");

    let finished = old.init("");

    assert_eq!([&finished["root"], &finished["certified_rooms"]], [&root, &json!(["missed"])]);
    old.ok("web pub missed hello && test ! -e recovery.credentials.unfinished");
    assert_eq!(old.ok("unibusctl room member list team | cut -f1"), "admin\nweb\n");
}

#[test]
fn a_cluster_that_was_restored_without_its_root_gets_the_same_one_again() {
    let old = Old::start();
    let root = old.init("--out stick")["root"].clone();
    let old = Old::restore(old.stop());

    old.refused("unibusctl trust init --yes", "the cluster reports none");

    assert_eq!(old.init("--out stick")["root"], root);
    old.ok("web pub of.gone hello");
}
