//! Tests that execute the steps that the programs print, and use the cluster after each.

use std::process::Command;

use crate::dev::{Dev, Home, node, until};

/// The commands in an output: each on a line of its own, indented by two spaces.
fn printed(said: &str) -> Vec<String> {
    let commands = said.lines().filter_map(|line| line.strip_prefix("  "));
    commands.filter(|line| line.starts_with("unibus")).map(str::to_owned).collect()
}

#[test]
fn a_command_that_does_not_do_what_it_is_asked_fails() {
    let dev = Dev::single();
    dev.ok("unibusctl service new web --new-room config && unibusctl identity new bob");
    dev.ok("unibusctl user add bob --key bob.pub && unibusctl user revoke bob --yes");

    let said = dev.fails("unibusctl service new web --room config:reader", &[1]);
    assert!(said.contains("room member role config web reader"), "{said}");
    assert!(dev.fails("unibusctl user add bob --key bob.pub", &[1]).contains("user reinstate bob"));
}

#[test]
fn lists_are_whole() {
    let dev = Dev::single();
    assert_eq!(dev.ok("unibusctl grant list"), "@admin\tcreate\t>\n@member\tcreate\t>\n");

    dev.ok("seq -f 'rooms.r%g.encrypted = false' 101 | unibusctl apply -");
    assert_eq!(dev.ok("unibusctl room list").lines().count(), 101);
}

#[test]
fn status_fails_without_a_quorum() {
    let dev = Dev::start();
    dev.ok("unibusctl status --wait");
    dev.signal_two("STOP");

    let said = dev.fails("unibusctl status", &[5]);
    dev.signal_two("CONT");
    assert!(said.contains("NOT OK"), "{said}");
}

#[test]
fn creating_an_agent_restores_no_grant_that_was_removed() {
    let dev = Dev::single();
    dev.ok("unibusctl agent new scout && unibusctl service new erin");
    assert_eq!(dev.ok("unibusctl grant list | grep -c 'agent.\\*'"), "5\n");
    dev.ok(
        "unibusctl grant remove @member publish 'agent.*.in' && unibusctl grant remove scout publish 'agent.scout.*'",
    );
    dev.ok("unibusctl grant remove @member subscribe 'agent.*.out'");
    let before = dev.ok("unibusctl grant list");

    dev.ok("unibusctl agent new other && unibusctl agent new scout");

    assert_eq!(dev.ok("unibusctl grant list | grep -v '^other'"), before);
    assert_eq!(dev.ok("unibusctl room member list agent.other.out | cut -f1"), "admin\nother\nrecovery\n");
    dev.ok("! UNIBUS_CREDENTIALS_FILE=erin.credentials unibusctl pub agent.scout.in task");
}

#[test]
fn dev_resumes_whatever_became_of_its_admin() {
    let start = |home, folder| Dev::start_interactive(Command::new(node()), "dev --nodes 1 --shards 1", home, folder);
    let dev = start(Home::new(), "dev");
    dev.ok("unibusctl device add --out laptop.identity");
    let dev = start(dev.stop(), "dev");
    dev.ok("unibusctl whoami");
    assert!(!dev.said().contains("--fresh begins"), "what deletes data says so: {}", dev.said());

    dev.ok("unibusctl identity new carol && cp dev/n1/client-ca.crt .");
    let added = dev.sh("unibus-node admin add --config dev/n1/node.toml --key carol.pub");
    let steps = printed(&String::from_utf8(added.stderr).unwrap());
    assert_eq!(steps.len(), 2, "a profile, and a look: {steps:?}");
    steps.iter().for_each(|step| drop(dev.ok(step)));
    dev.ok("UNIBUS_CREDENTIALS_FILE=dev/recovery.credentials unibusctl trust init --yes");
    dev.ok("mkdir new && unibusctl identity new admin --out new");
    dev.ok("unibusctl --profile carol user rekey admin --key new/admin.pub --yes");
    let dev = start(dev.stop(), "dev");
    assert!(dev.said().contains("holds a user key that has since been replaced"), "{}", dev.said());
    let node = dev.ok("sed -n 's/^client = \"\\(.*\\)\"/\\1/p' dev/n1/node.toml | head -n1");
    dev.ok(&format!("unibusctl profile add dev --identity new/admin.identity --ca dev/n1/client-ca.crt --node {node}"));
    dev.ok("unibusctl status");
    let dev = start(dev.stop(), "dev");
    assert!(!dev.said().contains("replaced"), "{}", dev.said());
    dev.ok("unibusctl status");

    // A second cluster keeps the profile of the first, and prints how it is reached.
    let other = start(dev.home.clone(), "other");
    let nodes = |profile: &str| dev.ok(&format!("unibusctl --profile {profile} status --json"));
    assert_ne!(nodes("dev"), nodes("dev-2"));
    assert!(other.said().contains("unibusctl --profile dev-2 status"), "{}", other.said());
}

#[test]
fn authorities_are_exchanged_by_the_steps_as_they_are_printed() {
    let dev = Dev::start();
    // An operator and a colleague, each with a copy of the authority.
    dev.ok("cp dev/n1/client-ca.crt mine.crt; cp mine.crt theirs.crt");
    let nodes = dev.ok("sed -n 's/^client = \"\\(.*\\)\"/--node \\1/p' dev/n1/node.toml | sort -u | tr '\\n' ' '");
    for (profile, ca) in [("mine", "mine.crt"), ("theirs", "theirs.crt")] {
        dev.ok(&format!("unibusctl profile add {profile} --identity dev/admin.identity --ca {ca} {nodes}"));
    }
    dev.ok("unibusctl profile use mine");
    let certificates = || dev.ok("unibusctl cert status --json | grep -o '\"fingerprint\":\"[^\"]*'");
    let (mut steps, mut taken) = (vec!["unibus-node plan --out dev --renew authorities".to_owned()], Vec::new());
    while !steps.is_empty() {
        let step = steps.remove(0);
        assert!(taken.len() < 10, "the steps do not end: {taken:?}");
        let before = certificates();
        let output = dev.sh(&step);
        if step.contains("--renew certificates") {
            until("the nodes load them", || certificates().lines().all(|line| !before.contains(line)));
        }
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "after {taken:?}: {step}: {said}");
        steps.extend(printed(&said));
        if let Some(rest) = said.split("Then give ").nth(1) {
            let file = rest.split_whitespace().next().unwrap();
            dev.ok(&format!("cp {file} theirs.crt && cp {file} mine.crt"));
        }
        taken.push(step);
        for profile in ["mine", "theirs"] {
            dev.ok(&format!("unibusctl --profile {profile} status"));
        }
    }
    assert!(taken.iter().any(|step| step.contains("--renew retire")), "{taken:?}");
    assert_eq!(dev.ok("grep -c BEGIN dev/n1/client-ca.crt").trim(), "1", "the old authority is gone");
}

#[test]
fn recover_shows_what_each_survivor_has_and_up_to_which_time() {
    let mut dev = Dev::start();
    dev.ok("unibusctl room create ops.log --plaintext && unibusctl pub ops.log early");
    dev.control("stop n3");
    let n3_stopped = jiff::Timestamp::now();
    dev.ok("unibusctl pub ops.log late");
    let home = dev.stop();

    // Returns the entries and the last change of the shard that has the room.
    let report = |node: &str| {
        let output = home.sh(&format!("unibus-node recover --config dev/{node}/node.toml"));
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        let said = String::from_utf8(output.stdout).unwrap();
        let rows = Vec::from_iter(said.lines().skip(2).take(3).map(|line| Vec::from_iter(line.split_whitespace())));
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row[0])), ["meta", "s1", "s2"], "{said}");
        let newest = rows.iter().map(|row| row[3]).filter(|time| *time != "never").max().unwrap();
        assert!(said.lines().next().unwrap().ends_with(newest), "{said}");
        let shard = rows[1..].iter().find(|row| row[1] == "1").expect(&said);
        (shard[2].parse::<u64>().unwrap(), shard[3].parse::<jiff::Timestamp>().unwrap())
    };
    let [current, stale] = std::thread::scope(|scope| {
        ["n1", "n3"].map(|node| scope.spawn(move || report(node))).map(|thread| thread.join().unwrap())
    });

    assert!(stale.0 < current.0, "{stale:?} {current:?}");
    assert!(stale.1 <= n3_stopped && n3_stopped < current.1, "{stale:?} {n3_stopped} {current:?}");
}

#[test]
fn a_cluster_recovers_by_the_steps_as_they_are_printed() {
    let dev = Dev::start();
    dev.ok("unibusctl room create ops.log --plaintext && unibusctl pub ops.log before");
    let home = dev.stop();
    let sh = |line: &str| {
        let output = home.sh(line);
        assert!(output.status.success(), "{line}: {output:?}");
        [output.stdout, output.stderr].map(|said| String::from_utf8(said).unwrap())
    };
    // The folder is not installed, so ports and directories for a host of its own are replaced by free ones.
    let variables = [("UNIBUS_NODE_LISTEN_ADMIN", "127.0.0.1:0"), ("UNIBUS_NODE_DATA_DIR", "data")];
    let run = |node: &str| home.run_node(node, &variables);
    sh("ln -s dev plan");
    let [_, said] = sh("unibus-node recover --config dev/n1/node.toml --others-are-lost");
    let steps = printed(&said);
    assert_eq!(steps.last().map(String::as_str), Some("unibus-node install cluster.toml"), "{said}");
    let _node = run("n1");
    for step in &steps[..steps.len() - 1] {
        sh(&format!("{step} --yes"));
    }
    let [read, _] = sh("unibusctl sub ops.log --from earliest --until-end --raw");
    assert_eq!(read, "before");
}

#[test]
fn a_program_without_a_disk_adds_a_rekeyed_user_whose_earlier_key_its_trust_file_pins() {
    let dev = Dev::start();
    let node = dev.ok("sed -n 's/^client = \"\\(.*\\)\"/\\1/p' dev/n1/node.toml | head -n1");
    let add_profile = |name: &str| {
        dev.ok(&format!(
            "unibusctl profile add {name} --identity {name}.identity --ca dev/n1/client-ca.crt --node {node}"
        ))
    };
    dev.ok("unibusctl identity new bob && unibusctl user add bob --key bob.pub");
    add_profile("bob");
    dev.ok("unibusctl --profile bob whoami && unibusctl room create team && unibusctl room member add team bob");
    dev.ok("unibusctl device add --out program.identity");
    add_profile("program");
    dev.ok("mkdir new && unibusctl identity new bob --out new && unibusctl user rekey bob --key new/bob.pub --yes");
    dev.ok("unibusctl room member remove team bob --yes");

    dev.ok("grep -q bob program.trust && UNIBUS_KEY_STORE=memory unibusctl --profile program room member add team bob");
}
