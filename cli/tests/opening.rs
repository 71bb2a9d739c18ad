//! A restored or recovered cluster serves nobody until its operator opens it, and old data then grants no access.

use std::time::{Duration, SystemTime};

use crate::dev::{Dev, Home, NodeProcess, until};

const INSTALL: &str = "unibus-node install cluster.toml --bundle nodes.bundle";
const RESTORE: &str = "unibus-node restore saved --hosts cluster.toml --bundle nodes.bundle";
/// Exit code of a command whose user cannot sign in, or lacks a permission.
const DENIED: i32 = 4;
/// Exit code of a command that the cluster has not served.
const UNAVAILABLE: i32 = 5;

/// The machine of the operator `ann`, with a cluster of one node that has the encrypted room `cards`.
struct Site {
    node: Option<NodeProcess>,
    home: Home,
}

impl Site {
    fn install() -> Self {
        let mut site = Self { node: None, home: Home::new() };
        site.home.list_hosts(1, 1);
        site.home.ok(&format!("{INSTALL} --admin ann"));
        site.start_node();
        site.home.ok(&format!("{INSTALL} && unibusctl room create cards"));
        site
    }

    fn start_node(&mut self) {
        let form_until = jiff::Timestamp::try_from(SystemTime::now() + Duration::from_secs(3_600)).unwrap().to_string();
        let arguments = ["--bundle", "nodes.bundle", "--name", "n1", "--form-until", &form_until];
        let data_dir = self.home.path().join("plan/n1/data").display().to_string();
        self.node = Some(self.home.run_node_with("n1", &arguments, &[("UNIBUS_NODE_DATA_DIR", &data_dir)]));
    }

    /// Replaces the node with one from the backup `saved`, which is closed. The former plan is in `lost`.
    fn restore(&mut self, options: &str) {
        self.node = None;
        self.home.ok(&format!("rm -rf lost && mv plan lost && {RESTORE} {options}"));
        self.start_node();
    }

    /// Restores the backup `saved`, opens the cluster, and returns the messages of `install`.
    fn restore_and_open(&mut self) -> String {
        self.restore("--ca lost/ca");
        self.home.fails(&format!("{INSTALL} --yes"), &[0])
    }

    /// Returns a machine that has the token of a new invitation to `cards`, in the file `token`.
    fn invite(&self, user: &str) -> Home {
        let home = Home::new();
        home.file("token", &self.home.ok(&format!("unibusctl user invite {user} --room cards")));
        home
    }

    fn add_person(&self, user: &str) -> Home {
        let home = self.invite(user);
        home.ok("unibusctl join <token");
        home
    }
}

#[test]
fn a_revoked_admin_gets_nothing_before_or_after_the_opening() {
    let mut site = Site::install();
    let bob = site.add_person("bob");
    site.home.ok("unibusctl user role bob admin && unibusctl service new billing --room cards");
    site.home.ok("unibusctl backup create saved");
    site.home.ok("unibusctl user revoke bob --yes && unibusctl room member remove cards bob --yes");
    site.restore("--ca lost/ca");

    let unconfirmed = site.home.fails(INSTALL, &[1]);
    assert!(unconfirmed.contains("stays closed") && unconfirmed.contains("revoke user bob"), "{unconfirmed}");
    assert!(unconfirmed.contains("admins: ann, recovery\n  members: billing\n"), "{unconfirmed}");
    for home in [&bob, &site.home] {
        let said = home.fails("unibusctl user list --timeout 2s", &[UNAVAILABLE]);
        assert!(said.contains("unibusctl trust open"), "{said}");
    }

    site.home.ok(&format!("{INSTALL} --yes"));

    site.home.ok("UNIBUS_CREDENTIALS_FILE=billing.credentials unibusctl pub cards 4111");
    assert_eq!(site.home.read("cards"), "4111");
    assert_eq!(site.home.ok("unibusctl room member list cards | cut -f1"), "ann\nbilling\nrecovery\n");
    for command in ["sub cards --from earliest --until-end", "user invite friend"] {
        assert!(bob.fails(&format!("unibusctl {command}"), &[DENIED]).contains("revoked"));
    }
    assert_eq!(site.home.ok("unibusctl trust open"), "the cluster is open already\n");
}

#[test]
fn a_leaked_bundle_stays_revoked_and_later_bundles_keep_working() {
    let mut site = Site::install();
    site.home.ok("unibusctl service new billing --room cards --keeper billing.keeper && unibusctl kv put cards pin 7");
    site.home.ok("cp -p billing.credentials leaked && unibusctl backup create saved");
    site.home.ok("unibusctl service rotate billing --leaked --yes && unibusctl service new search --room cards:reader");

    site.restore_and_open();

    let read = |bundle: &str| format!("HOME=/nonexistent UNIBUS_CREDENTIALS_FILE={bundle} unibusctl kv get cards pin");
    assert!(site.home.fails(&read("leaked"), &[DENIED]).contains("revoked"));
    assert_eq!(site.home.ok(&read("billing.credentials")), "7");
    assert_eq!(site.home.ok(&read("search.credentials")), "7");
}

#[test]
fn no_invitation_of_the_backup_admits_anybody() {
    let mut site = Site::install();
    let [used, withdrawn, open] = ["erin", "frank", "grace"].map(|user| site.invite(user));
    site.home.ok("unibusctl backup create saved");
    let mailbox = Home::new();
    mailbox.file("token", &used.ok("cat token && unibusctl join <token >&2"));
    site.home.ok("unibusctl user invitation withdraw frank --yes");

    site.restore_and_open();

    for stranger in [&mailbox, &withdrawn, &open] {
        stranger.fails("unibusctl join <token", &[1, DENIED]);
    }
    assert_eq!(site.home.ok("unibusctl user list | cut -f1"), "ann\nerin\nrecovery\n");
    used.ok("unibusctl whoami");
}

#[test]
fn an_operator_whose_key_is_newer_than_the_backup_opens_the_cluster() {
    let mut site = Site::install();
    site.home.ok("unibusctl pub cards before && unibusctl backup create saved");
    site.home.ok("set -e; node=$(unibusctl profile show --json | grep -o '127[^\"]*' | head -n1)
         mkdir thief; mv ann.* thief; rm -r config data; cp thief/ann.ca.crt .; unibusctl identity new ann
         UNIBUS_CREDENTIALS_FILE=plan/recovery.credentials unibusctl user rekey ann --identity ann.identity --yes
         unibusctl profile add ann --identity ann.identity --ca ann.ca.crt --node $node
         unibusctl profile add thief --identity thief/ann.identity --ca ann.ca.crt --node $node
         unibusctl profile use ann");

    site.restore_and_open();

    site.home.ok("unibusctl pub cards after");
    assert_eq!(site.home.read("cards"), "beforeafter");
    assert!(site.home.fails("unibusctl --profile thief room list", &[DENIED]).contains("another key"));
}

#[test]
fn a_cluster_whose_plan_and_root_were_lost_with_the_hosts_is_opened_by_install() {
    let mut site = Site::install();
    site.home.ok("unibusctl service new gone --room cards && unibusctl pub cards before");
    site.home.ok("unibusctl backup create saved && unibusctl user revoke gone --yes");
    let profile = site.home.ok("cat config/unibus/profiles/ann.json ann.ca.crt");
    site.restore("&& rm -r lost");

    let said = site.home.fails(&format!("{INSTALL} --yes"), &[0]);

    assert!(said.contains("unibusctl profile use ann-restored"), "{said}");
    assert_eq!(site.home.ok("cat config/unibus/profiles/ann.json ann.ca.crt"), profile, "it may be a rehearsal");
    site.home.ok("unibusctl profile use ann-restored && unibusctl pub cards after");
    assert_eq!(site.home.read("cards"), "beforeafter");
    let as_gone = "UNIBUS_CA_FILE=plan/n1/client-ca.crt UNIBUS_CREDENTIALS_FILE=gone.credentials unibusctl room list";
    assert!(site.home.fails(as_gone, &[DENIED]).contains("revoked"));
}

#[test]
fn a_device_that_returns_after_the_opening_repeats_its_own_removal() {
    let mut site = Site::install();
    let bob = site.add_person("bob");
    site.home.ok("unibusctl service new gone && unibusctl user role bob admin");
    bob.ok("unibusctl room create own && unibusctl room member add own gone");
    site.home.ok("unibusctl backup create saved");
    bob.ok("unibusctl room member remove own gone --yes");
    site.restore_and_open();

    bob.ok("unibusctl pub own secret");

    assert_eq!(bob.ok("unibusctl room member list own | cut -f1"), "bob\nrecovery\n");
}

#[test]
fn only_the_clusters_own_authority_opens_it() {
    let mut site = Site::install();
    site.home.ok("unibusctl backup create saved && unibus-node plan cluster.toml --out other");
    site.restore("--ca lost/ca");

    site.home.fails("unibusctl trust open --plan other --yes", &[DENIED]);
    assert!(site.home.fails("unibusctl trust open --plan saved --yes", &[1]).contains("is not a plan folder"));
    assert!(site.home.fails("unibusctl trust open --node n1 --yes", &[2]).contains("host:port"));

    site.home.fails("unibusctl room list --timeout 2s", &[UNAVAILABLE]);
}

#[test]
fn a_recovered_cluster_whose_plan_is_lost_is_opened_on_its_host() {
    let dev = Dev::start();
    dev.ok("unibusctl room create cards && unibusctl pub cards before");
    let home = dev.stop();
    home.ok("rm -r dev/ca dev/recovery.credentials && ln -s dev plan");
    home.ok("unibus-node recover --config dev/n1/node.toml --others-are-lost");
    let _node = home.run_node("n1", &[]);
    until("n1 is ready", || home.sh("unibus-node probe readyz --config dev/n1/node.toml").status.success());
    home.fails("unibusctl room list --timeout 2s", &[UNAVAILABLE]);

    let host = Home::new();
    let open = format!("unibusctl trust open --socket '{}'", home.path().join("dev/n1/data/admin.sock").display());
    assert!(host.fails(&open, &[2]).contains("admins: admin, recovery"));
    host.ok(&format!("{open} --yes"));

    home.ok("unibusctl pub cards after");
    assert_eq!(home.read("cards"), "beforeafter");
}
