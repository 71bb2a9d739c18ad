//! A restored or recovered cluster serves nobody until its operator opens it, and old data then grants no access.

use std::fs;
use std::io::Write;
use std::process::{Child, Stdio};
use std::time::{Duration, SystemTime};

use unibus_client::{Environment, Unibus};

use crate::dev::{Dev, Home, NodeProcess, until};

const INSTALL: &str = "unibus-node install cluster.toml --bundle nodes.bundle";
const RESTORE: &str = "unibus-node restore saved --hosts cluster.toml --bundle nodes.bundle";
/// Exit code of a command that has left steps to its user.
const PARTLY: i32 = 3;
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

    /// Returns the value of the node's gauge `unibus_cluster_closed`.
    fn closed_gauge(&self) -> String {
        let probe = "UNIBUS_NODE_DATA_DIR=$PWD/plan/n1/data unibus-node probe metrics --bundle nodes.bundle --name n1";
        self.home.ok(&format!("{probe} | sed -n 's/^unibus_cluster_closed //p'"))
    }
}

/// A `unibusctl` in the background, which is killed when this is dropped. Its messages are in the file `said`.
struct Running(Child);

impl Running {
    fn start(home: &Home, arguments: &str) -> Self {
        let said = fs::File::create(home.path().join("said")).unwrap();
        let mut command = home.command("unibusctl");
        command.args(["--timeout", "5m"]).args(arguments.split(' ')).stdin(Stdio::piped()).stderr(said);
        Self(command.spawn().unwrap())
    }

    fn write(&mut self, input: &str) {
        self.0.stdin.as_mut().unwrap().write_all(input.as_bytes()).unwrap();
    }

    /// Ends the input, and returns the exit code.
    fn finish(mut self) -> Option<i32> {
        self.0.wait().unwrap().code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Returns the value of `--resume` in the messages of a failed `pub`.
fn resume_point(said: &str) -> &str {
    said.split_once("--resume ").unwrap().1.split_whitespace().next().unwrap()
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
    assert_eq!(site.closed_gauge(), "1\n");

    site.home.ok(&format!("{INSTALL} --yes"));

    assert_eq!(site.closed_gauge(), "0\n");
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
    site.node = None;
    site.home.ok("rm nodes.bundle");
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
fn a_profile_whose_own_addresses_are_retired_finishes_the_opening() {
    let mut site = Site::install();
    site.add_person("bob");
    site.home.ok("unibusctl backup create saved && unibusctl room member remove cards bob --yes");
    let profile: serde_json::Value = serde_json::from_str(&site.home.ok("unibusctl profile show --json")).unwrap();
    let address = profile["nodes"][0].as_str().unwrap();
    site.home.ok(&format!("sed -i s/{address}/127.0.0.1:1/ config/unibus/profiles/*.json"));
    let learnt = serde_json::json!({
        "format": "unibus.nodes.v1", "written": ["127.0.0.1:1"], "nodes": [address], "all_replaced": true,
    });
    site.home.ok(&format!("cd config/unibus/profiles && name=$(ls *.json) && echo '{learnt}' > ${{name%.json}}.nodes"));
    site.restore("--ca lost/ca");

    site.home.ok("unibusctl trust open --yes");

    assert!(!site.home.ok("unibusctl room member list cards").contains("bob"));
}

#[test]
fn a_rehearsal_never_replaces_the_bundle_of_the_live_cluster() {
    let site = Site::install();
    let home = &site.home;
    home.ok("unibusctl backup create saved && cp nodes.bundle live");
    home.ok("unibus-node restore saved --hosts cluster.toml --out drill --bundle drill.bundle");

    for (command, reason) in [
        (format!("{RESTORE} --out again"), "a restore without --ca has other certificate authorities"),
        (format!("{RESTORE} --out again --ca drill/ca"), "the restored plan in drill/ca has other"),
        (format!("{RESTORE} --out again --ca plan/ca"), "a cluster that is running"),
        (format!("XDG_CONFIG_HOME=$PWD/none {RESTORE} --out again --ca plan/ca"), "no admin's profile"),
        (format!("{INSTALL} --out drill --yes"), "the restored plan in drill has other"),
        ("unibus-node plan --out drill --bundle nodes.bundle --cluster-is-down".into(), "the restored plan in drill"),
    ] {
        let said = home.fails(&command, &[1]);
        assert!(said.contains(reason) && said.contains("name another file"), "{command}: {said}");
        home.ok("cmp nodes.bundle live && test ! -e again");
    }

    let bob = site.add_person("bob");
    home.ok("unibusctl user revoke bob --yes");
    let said = bob.fails(&format!("cd {} && {RESTORE} --out again --ca plan/ca", home.path().display()), &[1]);
    assert!(said.contains("a cluster that is running"), "{said}");
    home.ok("cmp nodes.bundle live");
}

#[test]
fn a_root_that_is_replaced_in_a_rehearsal_stays_for_the_live_cluster() {
    let mut site = Site::install();
    site.home.ok("unibusctl backup create saved && mv nodes.bundle live.bundle");
    let live_files = "cksum ann.identity ann.root lost/recovery.credentials";
    site.restore("&& cp -p lost/recovery.credentials plan");
    let before = site.home.ok(live_files);
    site.home.ok(&format!("{INSTALL} --yes"));
    site.home.ok("UNIBUS_CREDENTIALS_FILE=plan/recovery.credentials unibusctl whoami");

    site.home.ok("unibusctl --profile ann-restored trust init --replace --yes");

    assert_eq!(site.home.ok(live_files), before);
    site.home.ok("unibusctl --profile ann-restored pub cards after");
}

#[test]
fn install_writes_no_bundle_from_a_plan_that_it_could_not_compare() {
    let mut site = Site::install();
    site.node = None;
    site.home.ok("rm nodes.bundle");

    let said = site.home.fails(&format!("{INSTALL} --yes"), &[1]);

    assert!(said.contains("may be an outdated copy") && said.contains("add --cluster-is-down"), "{said}");
    site.home.ok(&format!("test ! -e nodes.bundle && {INSTALL} --cluster-is-down && test -s nodes.bundle"));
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

#[tokio::test(flavor = "multi_thread")]
async fn a_lazy_program_repeats_its_lost_removal_without_using_a_room() {
    let mut site = Site::install();
    site.home.ok("unibusctl service new bot && unibusctl service new gone && unibusctl room create own");
    site.home.ok("unibusctl room member add own bot --role admin && unibusctl room member add own gone");
    site.home.ok("unibusctl backup create saved");
    let variables = [("UNIBUS_CREDENTIALS_FILE", "bot.credentials"), ("UNIBUS_KEY_STORE", "keys")];
    let environment = Environment::of(variables.map(|(name, file)| (name, site.home.path().join(file))));
    let credentials = environment.load_variables().unwrap();
    Unibus::from_credentials(&credentials).await.unwrap().remove_member("own", "gone").await.unwrap();
    site.restore_and_open();
    let rooms_of_gone = || site.home.ok("UNIBUS_CREDENTIALS_FILE=gone.credentials unibusctl room list | cut -f1");
    assert_eq!(rooms_of_gone(), "own\n");

    let _bus = Unibus::lazy(&credentials);

    until("the removal is repeated", || rooms_of_gone().is_empty());
}

/// The runtime has one thread, so the program stands still while the test runs commands.
#[tokio::test]
async fn a_program_without_a_disk_that_has_missed_the_opening_repeats_its_removal_at_its_next_call() {
    let mut site = Site::install();
    site.home.ok("unibusctl service new bot && unibusctl service new gone && unibusctl room create own");
    site.home.ok("unibusctl room member add own bot --role admin && unibusctl room member add own gone");
    site.home.ok("unibusctl backup create saved");
    let environment = Environment::of([("UNIBUS_CREDENTIALS_FILE", site.home.path().join("bot.credentials"))]);
    let bus = Unibus::from_credentials(&environment.load_variables().unwrap()).await.unwrap();
    bus.remove_member("own", "gone").await.unwrap();
    site.restore_and_open();
    let rooms_of_gone =
        |site: &Site| site.home.ok("UNIBUS_CREDENTIALS_FILE=gone.credentials unibusctl room list | cut -f1");
    assert_eq!(rooms_of_gone(&site), "own\n");

    bus.client().who_am_i().await.unwrap();

    tokio::task::spawn_blocking(move || until("the removal is repeated", || rooms_of_gone(&site).is_empty()))
        .await
        .unwrap();
}

#[test]
fn an_addition_that_the_operator_cannot_repeat_is_left_with_its_step() {
    let mut site = Site::install();
    let bob = site.add_person("bob");
    site.home.ok("unibusctl service new late && unibusctl user role bob admin");
    bob.ok("unibusctl room create own --private");
    site.home.ok("unibusctl backup create saved");
    bob.ok("unibusctl room member add own ann --role admin");
    site.home.ok("unibusctl room member add own late");
    site.restore("--ca lost/ca");

    let said = site.home.fails(&format!("{INSTALL} --yes"), &[PARTLY]);

    assert!(said.contains("run: unibusctl room member add own late --role member"), "{said}");
}

#[test]
fn members_and_devices_that_the_opening_adds_again_get_the_naming_keys() {
    let mut site = Site::install();
    site.home.ok("unibusctl room create letters --forward-secret");
    site.home.ok("unibusctl pub cards first --id 17 && unibusctl pub letters first --id 17");
    site.home.ok(
        "unibusctl pub cards shared --id 18 --id-scope room && unibusctl pub letters shared --id 18 --id-scope room",
    );
    site.home.ok("unibusctl backup create saved && unibusctl device add --out laptop.identity");
    let bob = site.add_person("bob");
    site.home.ok("unibusctl room member add letters bob");

    site.restore_and_open();

    let laptop = "unibusctl --profile laptop";
    let node = "$(unibusctl profile show --json | grep -o '127[^\"]*' | head -n1)";
    site.home.ok(&format!(
        "unibusctl profile add laptop --identity laptop.identity --ca plan/n1/client-ca.crt --node {node}"
    ));
    for room in ["cards", "letters"] {
        site.home.ok(&format!("{laptop} pub {room} first --id 17"));
        bob.ok(&format!("unibusctl pub {room} shared --id 18 --id-scope room"));
        assert_eq!(site.home.read(room), "firstshared", "{room}");
    }
}

#[test]
fn a_running_program_repeats_its_lost_removal_once_a_fault_has_passed() {
    let mut site = Site::install();
    let bob = site.add_person("bob");
    site.home.ok("unibusctl service new gone && unibusctl user role bob admin");
    bob.ok("unibusctl room create own && unibusctl room member add own gone");
    site.home.ok("unibusctl backup create saved");
    bob.ok("unibusctl room member remove own gone --yes");
    site.restore_and_open();
    let rooms_of_gone = || site.home.ok("UNIBUS_CREDENTIALS_FILE=gone.credentials unibusctl room list | cut -f1");

    // A folder in the place of the journal's file makes each attempt fail.
    bob.ok("cd data/unibus/keys/*/journal && mv changes away && mkdir changes");
    assert!(bob.fails("unibusctl room list", &[0]).contains("could not repeat them yet"));
    let _reader = Running::start(&bob, "sub own");
    until("the first attempt has failed", || bob.ok("cat said").contains("could not repeat them yet"));
    assert_eq!(rooms_of_gone(), "own\n");
    bob.ok("cd data/unibus/keys/*/journal && rmdir changes && mv away changes");

    until("the removal is repeated", || rooms_of_gone().is_empty());
    assert_eq!(bob.ok("grep -c 'could not repeat' said"), "1\n");
}

#[test]
fn a_lost_revocation_is_repeated_although_the_machine_has_left_its_branch_of_the_log() {
    let mut site = Site::install();
    let bob = site.add_person("bob");
    site.home.ok("unibusctl service new gone && unibusctl user role bob admin");
    bob.file("token", &site.home.ok("unibusctl user invite carol --room cards"));
    bob.ok("unibusctl join <token && unibusctl profile use bob");
    site.home.ok("unibusctl backup create saved");
    bob.ok("unibusctl user revoke gone --yes && unibusctl --profile carol pub cards before");
    site.restore_and_open();
    let as_gone = "UNIBUS_CREDENTIALS_FILE=gone.credentials unibusctl room list";
    // The journal is then as after a failed attempt: the branch is abandoned, and its loss is not repeated.
    bob.ok("unibusctl --profile carol pub cards after");
    site.home.ok(as_gone);

    let said = bob.fails("unibusctl room list", &[0]);

    assert!(said.contains("revoke user gone; this device has repeated them"), "{said}");
    assert!(site.home.fails(as_gone, &[DENIED]).contains("revoked"));
    assert!(!bob.fails("unibusctl room list", &[0]).contains("HISTORY_CUT"));
}

#[test]
fn without_leaves_out_the_losses_of_one_signer_and_names_the_step_that_ends_that_key() {
    let mut site = Site::install();
    let [bob, eve] = ["bob", "eve"].map(|user| site.add_person(user));
    site.home.ok("unibusctl user role bob admin && unibusctl user role eve admin");
    site.home.ok("unibusctl service new billing --room cards && unibusctl service new gone");
    site.home.ok("unibusctl backup create saved");
    bob.ok("unibusctl user revoke gone --yes");
    eve.ok("unibusctl user revoke billing --yes");
    site.restore("--ca lost/ca");
    let waiting = [&bob, &eve].map(|home| Running::start(home, "whoami"));
    until("both journals are handed in", || {
        let said = site.home.fails("unibusctl trust open", &[2]);
        said.contains("revoke user gone (signed by bob)") && said.contains("revoke user billing (signed by eve)")
    });
    drop(waiting);

    let misspelt = site.home.fails("unibusctl trust open --without evee --yes", &[2]);
    assert!(misspelt.contains("--without: found evee"), "{misspelt}");
    let said = site.home.fails("unibusctl trust open --without eve --yes", &[PARTLY]);

    assert!(said.contains("again; run: unibusctl user revoke eve"), "{said}");
    site.home.ok("unibusctl user revoke eve --yes");
    eve.fails("unibusctl pub cards stolen", &[DENIED]);
    site.home.ok("UNIBUS_CREDENTIALS_FILE=billing.credentials unibusctl pub cards 4111");
    assert_eq!(site.home.read("cards"), "4111");
    site.home.fails("UNIBUS_CREDENTIALS_FILE=gone.credentials unibusctl room list", &[DENIED]);
}

#[test]
fn an_opening_through_the_socket_replays_the_operators_losses_and_names_steps_that_work() {
    let mut site = Site::install();
    site.home.ok("unibusctl service new gone --room cards && unibusctl service new fired");
    site.home.ok("unibusctl backup create saved && unibusctl service new late --room cards");
    site.home.ok("unibusctl user revoke fired --yes && unibusctl room member remove cards gone --yes");
    site.restore("--ca lost/ca && rm -r lost plan/ca plan/recovery.credentials");
    let publish =
        |user: &str| format!("HOME=/nonexistent UNIBUS_CREDENTIALS_FILE={user}.credentials unibusctl pub cards x");

    let wrong = site.home.fails("unibusctl trust open --socket admin.sock --timeout 1s --yes", &[UNAVAILABLE]);
    assert!(wrong.contains("connect to the socket admin.sock: No such file"), "{wrong}");
    let said = site.home.fails("unibusctl trust open --socket plan/n1/data/admin.sock --yes", &[PARTLY]);

    assert!(site.home.fails(&publish("fired"), &[DENIED]).contains("revoked"));
    assert!(site.home.fails(&publish("gone"), &[1, DENIED]).contains("ROOM_NOT_FOUND"));
    let steps: Vec<&str> = said.lines().filter_map(|line| Some(line.split_once("; run: unibusctl ")?.1)).collect();
    let expected =
        ["room accept-restore cards", "room member remove cards gone", "room member add cards late --role member"];
    assert_eq!(steps, expected);
    for step in steps {
        site.home.ok(&format!("unibusctl {step} --yes"));
    }
    site.home.ok(&publish("late"));
    assert_eq!(site.home.ok("unibusctl room member list cards | cut -f1"), "ann\nlate\nrecovery\n");
}

#[test]
fn a_resumed_run_skips_no_line_that_a_restore_has_lost() {
    let mut site = Site::install();
    site.home.ok("unibusctl room create plain --plaintext && unibusctl backup create saved");
    let fail_at_line_4 = |home: &Home, run: &str| {
        let said = home.fails(&format!("(seq 3; head -c 2000000 /dev/zero | tr '\\0' x) | unibusctl {run}"), &[PARTLY]);
        format!("seq 5 | unibusctl {run} --resume {}", resume_point(&said))
    };
    let with_ids = fail_at_line_4(&site.home, "pub cards --lines --id a");
    let with_producer = fail_at_line_4(&site.home, "pub plain --lines");
    site.restore_and_open();

    site.home.ok(&with_producer);
    assert_eq!(site.home.read("plain"), "1\n2\n3\n4\n5\n");

    let said = site.home.fails(&with_ids, &[1]);
    assert!(said.contains("may have lost any line before line 4; nothing was stored"), "{said}");
    assert!(said.contains("-> unibusctl pub cards --lines --id a   stores the lost lines"), "{said}");
    assert_eq!(site.home.read("cards"), "");
    // A run that begins in the restored cluster can be resumed there.
    site.home.ok(&fail_at_line_4(&site.home, "pub cards --lines --id a"));
    assert_eq!(site.home.read("cards"), "1\n2\n3\n4\n5\n");
}

#[test]
fn a_run_that_outlasts_a_restore_neither_succeeds_nor_is_resumed() {
    let mut site = Site::install();
    site.home.ok("unibusctl room create other && unibusctl backup create saved");
    let mut complete = Running::start(&site.home, "pub cards --lines");
    site.home.ok("mv said said.complete");
    let mut failing = Running::start(&site.home, "pub other --lines");
    for (run, room) in [(&mut complete, "cards"), (&mut failing, "other")] {
        run.write("1\n");
        until("the first line is stored", || site.home.read(room) == "1\n");
        // The answer to the first line precedes the second line.
        run.write("2\n");
        until("the second line is stored", || site.home.read(room) == "1\n2\n");
    }
    site.restore_and_open();

    complete.write("3\n");
    failing.write("3\n");
    until("the run goes on", || site.home.read("other").ends_with("3\n"));
    failing.write(&format!("{}\n", "x".repeat(2_000_000)));

    assert_eq!((complete.finish(), failing.finish()), (Some(PARTLY), Some(PARTLY)));
    assert!(site.home.ok("cat said.complete").contains("the cluster was restored during the run"));
    let point = resume_point(&site.home.ok("cat said")).to_owned();
    let said = site.home.fails(&format!("seq 4 | unibusctl pub other --lines --resume {point}"), &[1]);
    assert!(said.contains("restored since it began"), "{said}");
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
