//! Tests of backups with real nodes: to a folder and a pipe, and from earlier releases. `kept/make` adds the backup of a
//! release.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::thread;

use crate::dev::{Dev, Home, SHARDS, until};
use crate::rotation::pin_rooms_in;
use futures::future::try_join_all;
use unibus_client::proto::files::{Identity, Profile};
use unibus_client::{Message, Unibus};
use unibus_host::backup::BackupDir;

/// Number of shards of the backups in `kept`.
const KEPT_SHARDS: u32 = 8;

/// New nodes on this machine that continue from the backup in `kept`, with the identity of its admin.
fn restored(kept: &Path, nodes: u64, shards: u32) -> Dev {
    let home = Home::new();
    home.list_hosts(nodes, shards);
    let restore = home
        .command("unibus-node")
        .args(["restore", "-", "--hosts", "cluster.toml", "--out", "dev"])
        .stdin(File::open(kept.join("backup.tar")).unwrap())
        .output()
        .unwrap();
    assert!(restore.status.success(), "{restore:?}");
    assert!(!home.path().join("dev.backup").exists(), "the backup was unpacked there");
    let identity = home.path().join("dev/admin.identity");
    fs::copy(kept.join("admin.identity"), &identity).unwrap();
    fs::set_permissions(&identity, Permissions::from_mode(0o600)).unwrap();
    Dev::start_in(home, "dev")
}

fn numbers(from: u32, to: u32) -> String {
    (from..=to).map(|number| format!("{number}\n")).collect()
}

fn has_everything(kept: &Path) {
    let dev = restored(kept, 3, KEPT_SHARDS);
    fs::copy(kept.join("recovery.key"), dev.home.path().join("recovery.key")).unwrap();
    dev.ok("unibusctl key backup restore < recovery.key");
    assert_eq!(dev.read("c.plain"), numbers(1, 200));
    assert_eq!(dev.read("c.secret"), numbers(1, 30), "sealed messages, with the keys of the recovery key");
    assert_eq!(dev.read("c.short"), numbers(91, 100), "what retention had left");
    assert_eq!(dev.ok("unibusctl consume c.plain jobs --count 1 --raw"), "41\n", "the consumer goes on");
    assert_eq!(dev.ok("unibusctl room list | cut -f1"), "c.plain\nc.secret\nc.short\n", "the removed room stays away");
    let users = "admin\tadmin\tactive\nbob\tmember\tactive\nrecovery\tadmin\tactive\n";
    assert_eq!(dev.ok("unibusctl user list | cut -f1-3"), users);
    assert_eq!(dev.ok("unibusctl grant list bob"), "bob\tpublish\tagent.bob.*\n");
    assert_eq!(
        dev.ok("unibusctl room member list c.plain | cut -f1,2"),
        "admin\tadmin\nbob\treader\nrecovery\tadmin\n"
    );
    dev.ok("unibusctl pub c.secret 31 && unibusctl verify");
    assert_eq!(dev.read("c.secret"), numbers(1, 30) + "31");
    a_pipe_carries_a_whole_backup(&dev);
    damaged_files_are_replaced(&dev);
    one_room_comes_back_alone(kept, &dev);
}

fn damaged_files_are_replaced(dev: &Dev) {
    dev.ok("unibusctl backup create folder");
    dev.ok("for file in folder/files/*; do printf X | dd of=$file bs=1 seek=40 conv=notrunc; done");
    dev.fails("unibusctl backup verify folder", &[1]);
    assert!(dev.fails("unibusctl backup list folder", &[0]).contains("the contents were not read"));
    assert!(dev.ok("unibusctl backup list folder").contains("\twhole (not verified)\t"));
    // Groups in which nothing has happened since have the same files.
    let said = String::from_utf8(dev.sh("unibusctl backup create folder --keep 1").stderr).unwrap();
    assert!(said.contains("found altered bytes") && said.contains("fetching it again"), "{said}");
    assert!(dev.ok("unibusctl backup verify folder").contains("whole"));
}

/// Rooms of a backup become new rooms of the cluster that runs.
fn one_room_comes_back_alone(kept: &Path, dev: &Dev) {
    fs::copy(kept.join("backup.tar"), dev.home.path().join("kept.tar")).unwrap();
    dev.ok("mkdir kept && tar -xf kept.tar -C kept");
    dev.ok("unibusctl room purge c.plain --before 202 --yes");
    for (room, all) in [("c.plain", numbers(1, 200)), ("c.secret", numbers(1, 30)), ("c.short", numbers(91, 100))] {
        assert_eq!(dev.ok(&format!("unibusctl sub {room} --from earliest --raw --backup kept")), all, "{room}");
    }
    let extract = |room: &str, new: &str| dev.ok(&format!("unibusctl backup extract kept {room} --as {new}"));
    assert_eq!(extract("c.plain", "old.plain"), "old.plain: 200 messages of c.plain stored now, 0 known already\n");
    assert_eq!(extract("c.plain", "old.plain"), "old.plain: 0 messages of c.plain stored now, 200 known already\n");
    extract("c.short", "old.short");
    extract("c.secret", "old.secret");
    assert_eq!(dev.read("old.plain"), numbers(1, 200));
    assert_eq!(dev.read("old.short"), numbers(91, 100));
    assert_eq!(dev.read("old.secret"), numbers(1, 30));
    let policies = dev.ok("unibusctl room list 'old.>' | cut -f1,7");
    assert_eq!(policies, "old.plain\tplaintext,stored\nold.secret\tencrypted,stored\nold.short\tplaintext,stored\n");
    let first = dev.ok("unibusctl sub old.short --from earliest --count 1 --json");
    for header in ["c.short/91", "admin"] {
        assert!(first.contains(&format!("\"{header}\"")), "{first}");
    }

    let there = dev.ok("unibusctl room list 'old.>'");
    let refused = |script: &str, words: &str| {
        let said = dev.fails(script, &[1]);
        assert!(said.contains(words), "{script}: {said}");
    };
    refused(
        "unibusctl backup extract kept c.gone --as old.gone",
        "found no room c.gone in this backup; its 3 rooms are: c.plain",
    );
    refused(
        "unibusctl backup extract kept c.short --as old.plain",
        "restore room old.plain: found a copy from another backup",
    );
    refused("unibusctl backup extract kept c.short --as old.secret", "a room with another policy");
    refused("unibusctl backup extract kept c.short --at yesterday --as old.gone", "found no backup of that name");
    dev.ok("unibusctl room remove c.secret --yes");
    extract("c.secret", "c.secret");
    assert_eq!(dev.read("c.secret"), numbers(1, 30), "a removed room comes back under its own subject");
    let folder = dev.home.path().join("kept");
    let (backups, _lock) = BackupDir::create(&folder).unwrap();
    let (_, mut record) = backups.load(None).unwrap();
    record.source.as_mut().unwrap().feature_level = 99;
    backups.save("3000", &record).unwrap();
    refused("unibusctl backup extract kept c.short --as old.gone", "it has feature level 99");
    dev.ok("rm kept/3000.backup");
    dev.ok("for file in kept/files/*; do printf X | dd of=$file bs=1 seek=40 conv=notrunc; done");
    refused("unibusctl backup extract kept c.short --as old.gone", "found altered bytes");
    dev.ok("truncate -s 100 kept/files/*");
    refused("unibusctl backup extract kept c.short --as old.gone", "found 100 bytes");
    dev.ok("truncate -s 100 kept/*.backup");
    refused("unibusctl backup extract kept c.short --as old.gone", "cut off or altered");
    assert_eq!(dev.ok("unibusctl room list 'old.>'"), there, "nothing was made or stored");
    files_come_back_with_their_room(dev);
}

/// A file has other places in the new room, also for a second message that names it.
fn files_come_back_with_their_room(dev: &Dev) {
    dev.ok("seq 1 200000 > numbers.txt");
    for (room, policy) in [("f.plain", "--plaintext"), ("f.secret", "")] {
        dev.ok(&format!(
            "unibusctl room create {room} {policy} && unibusctl pub {room} 1 && unibusctl pub {room} 2 --ttl 1h"
        ));
        let id = dev.ok(&format!("unibusctl blob put {room} numbers.txt"));
        let new = format!("old.{room}");
        let sequence = id.trim().rsplit('/').next().unwrap().parse().unwrap();
        tokio::runtime::Runtime::new().unwrap().block_on(name_again(dev, room, sequence));
        let said = dev.ok(&format!("unibusctl backup create f && unibusctl backup extract f {room} --as {new}"));
        assert!(said.ends_with(&format!("4 messages of {room} stored now, 0 known already\n")), "{said}");
        let named = dev.ok(&format!(
            "unibusctl sub {new} --from earliest --until-end --json | grep unibus-type | grep -o '\"sequence\":[0-9]*'"
        ));
        let places: Vec<&str> = named.lines().filter_map(|line| line.split(':').nth(1)).collect();
        assert_eq!(places.len(), 2, "{named}");
        for place in places {
            dev.ok(&format!("unibusctl blob get {new}/{place} --out - | cmp - numbers.txt"));
        }
    }
}

async fn admin_bus(dev: &Dev) -> Unibus {
    let home = dev.home.path();
    let profile = Profile::load(&home.join("config/unibus/profiles/dev.json")).unwrap();
    let identity = Identity::load(&profile.identity).unwrap();
    let bus = Unibus::from_identity(identity, &profile.ca, profile.nodes).await.unwrap();
    bus.keys_in(home.join("data/unibus/keys"))
}

/// Publishes the message that names a file once more.
async fn name_again(dev: &Dev, room: &str, sequence: u64) {
    let bus = admin_bus(dev).await;
    let named = bus.subscribe(room).from_sequence(sequence).await.unwrap().next().await.unwrap().unwrap();
    let publisher = bus.publisher_with(room, unibus_client::internal::keep_protocol_headers).await.unwrap();
    publisher.send(Message::of_blob(&named.blob().unwrap())).await.unwrap();
}

fn a_pipe_carries_a_whole_backup(dev: &Dev) {
    let verified = dev.ok("set -o pipefail; unibusctl backup create - | tee whole.tar | unibusctl backup verify -");
    assert!(verified.contains("whole"), "{verified}");
    dev.ok("mkdir unpacked && tar -xf whole.tar -C unpacked && unibusctl backup verify unpacked");
    assert_eq!(dev.ok("unibusctl backup verify whole.tar"), verified);
    for command in ["unibusctl backup list whole.tar", "unibus-node restore whole.tar --dry-run"] {
        let said = dev.fails(command, &[1]);
        assert!(said.contains("tar -xf whole.tar -C unpacked"), "{command}: {said}");
    }
    let described = dev.ok("unibus-node restore - --dry-run < whole.tar");
    assert!(described.contains("rooms 3"), "{described}");

    let said = dev.fails("unibusctl backup create - | true; exit ${PIPESTATUS[0]}", &[1]);
    assert!(said.contains("write standard output: Broken pipe"), "{said}");
    let said = dev.fails("head -c 20000 whole.tar | unibusctl backup verify -", &[1]);
    assert!(said.contains("cut off"), "{said}");
    dev.fails("unibusctl backup create - --keep 2 > none", &[2]);
}

#[test]
fn a_backup_under_load_has_no_message_without_the_one_that_has_caused_it() {
    // Enough rooms that each shard gets some.
    let rooms: Vec<String> = (0..12).map(|number| format!("step.{number}")).collect();
    let dev = Dev::start();
    for room in &rooms {
        dev.ok(&format!("unibusctl room create {room} --plaintext"));
    }

    // Each message is published once the one in the room before is acknowledged.
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let bus = admin_bus(&dev).await;
        let publishers = try_join_all(rooms.iter().map(|room| bus.publisher(room))).await.unwrap();
        let publish_round = async || {
            for publisher in &publishers {
                publisher.send(Message::new("x")).await.unwrap();
            }
        };
        publish_round().await;
        let mut backup = dev.home.command("unibusctl").args(["backup", "create", "saved"]).spawn().unwrap();
        while backup.try_wait().unwrap().is_none() {
            publish_round().await;
        }
        assert!(backup.wait().unwrap().success());
    });

    let count = |room| dev.ok(&format!("unibusctl sub {room} --from earliest --raw --backup saved")).len();
    let counts: Vec<usize> = rooms.iter().map(count).collect();
    assert!(counts.is_sorted_by(|earlier, later| earlier >= later), "{counts:?}");
    assert!(counts[11] > 0 && counts[0] - counts[11] <= 1, "{counts:?}");
}

#[test]
fn backups_of_earlier_releases_are_restored() {
    let kept = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kept");
    let entries = fs::read_dir(kept).unwrap().map(|entry| entry.unwrap().path());
    let releases: Vec<PathBuf> = entries.filter(|path| path.is_dir()).collect();
    assert!(!releases.is_empty());
    releases.iter().for_each(|kept| has_everything(kept));
}

/// Returns a home whose cluster has stopped. The folder `saved` has the backup `old`, and a newer one that was taken
/// after a member was removed and a key was changed.
fn home_with_backups_only() -> Home {
    let dev = Dev::single();
    dev.ok("unibusctl room create open --plaintext && seq 1 20000 | unibusctl pub open --lines");
    dev.ok("unibusctl room create team && unibusctl service new web --room team");
    dev.ok("unibusctl identity new bob --out . && unibusctl user add bob --key bob.pub");
    dev.ok("unibusctl room member add team bob && unibusctl kv put team HOST old");
    dev.ok("seq 1 30 | unibusctl pub team --lines");
    dev.ok("unibusctl backup create saved && mv saved/*.backup saved/old.backup");

    dev.ok("unibusctl room member remove team bob --yes && unibusctl kv put team HOST new");
    dev.ok("seq 1 700000 >numbers.txt && unibusctl blob put team numbers.txt >file.id");
    dev.ok("unibusctl pub team last && unibusctl kv get team HOST && unibusctl backup create saved");
    dev.stop()
}

#[test]
fn a_member_reads_a_backup_without_a_cluster() {
    let home = home_with_backups_only();
    let hash_files = || home.ok("find saved data config -type f | sort | xargs sha256sum");
    let before = hash_files();
    let read = |command: &str| home.ok(&format!("unibusctl {command} --backup saved"));
    let read_old = |command: &str| home.ok(&format!("unibusctl {command} --backup saved/old.backup"));

    assert_eq!(read("kv get team HOST"), "new");
    assert!(read("kv export team --format json").contains("\"new\""));
    assert_eq!(read("sub team --from earliest --count 30 --raw"), numbers(1, 30));
    assert_eq!(read("sub team --last 1 --raw"), "last");
    assert_eq!(read("sub open --since 1h --raw"), numbers(1, 20_000));
    assert_eq!(read("sub open --from 15001 --raw"), numbers(15_001, 20_000));
    assert_eq!(read("sub open --last 9000 --raw"), numbers(11_001, 20_000));
    read("blob get $(cat file.id) --out copy.txt");
    home.ok("cmp copy.txt numbers.txt");
    assert_eq!(read_old("kv get team HOST"), "old", "the device has seen a newer value and a later roster");
    assert_eq!(read_old("sub team --from earliest --raw"), numbers(1, 30));
    assert_eq!(read_old("sub '>' --from earliest --raw").lines().count(), 20_030);

    assert_eq!(home.ok("UNIBUS_CREDENTIALS_FILE=web.credentials unibusctl kv get team HOST --backup saved"), "new");
    let as_bob = "UNIBUS_IDENTITY_FILE=bob.identity unibusctl kv get team HOST --backup";
    assert_eq!(home.ok(&format!("{as_bob} saved/old.backup")), "old", "an identity needs no addresses");
    let said = home.fails(&format!("{as_bob} saved"), &[4]);
    assert!(said.contains("bob was no member of it"), "{said}");

    for command in ["sub team", "sub team --from latest", "--node n1 kv get team HOST", "consume team jobs"] {
        home.fails(&format!("unibusctl {command} --backup saved"), &[2]);
    }
    let said = home.fails("unibusctl kv get other HOST --backup saved", &[1]);
    assert!(said.contains("has no such room"), "{said}");
    assert_eq!(hash_files(), before, "the backup, the key store and the profile are unchanged");

    let refused = |command: &str, file: &str| {
        let said = home.fails(&format!("unibusctl {command} --backup saved >printed"), &[1]);
        assert!(said.contains(file) && said.contains("found altered bytes"), "{command}: {said}");
        home.ok("test ! -s printed && test ! -e none.txt && test ! -e none.txt.partial");
    };
    let largest = home.ok("ls -S saved/files | head -n 1");
    let largest = largest.trim();
    let path = home.path().join("saved/files").join(largest);
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&path, bytes).unwrap();
    refused("sub team --from earliest", largest);
    refused("blob get $(cat file.id) --out none.txt", largest);
    assert_eq!(read("kv get team HOST"), "new", "keys need no segment file");
    home.ok("for file in saved/files/*; do printf X | dd of=$file bs=1 conv=notrunc status=none; done");
    refused("kv export team", "saved/files/");
}

#[test]
fn a_backup_shows_nothing_that_was_erased_or_deleted_or_has_expired() {
    let dev = Dev::single();
    dev.ok("unibusctl room create notes --plaintext && unibusctl kv put notes kept 1");
    dev.ok("unibusctl kv put notes deleted 2 && unibusctl kv delete notes deleted");
    dev.ok("unibusctl kv put notes expired 3 --ttl 1s && unibusctl pub notes expired --ttl 1s");
    dev.ok("unibusctl pub notes erased && unibusctl pub notes kept && unibusctl room erase notes 2 --yes");
    dev.ok("unibusctl backup create saved");
    let home = dev.stop();
    let read = |command: &str| home.ok(&format!("unibusctl {command} --backup saved"));

    until("only one message is left", || read("sub notes --from earliest --raw") == "kept");
    assert_eq!(read("sub notes --from 1 --raw"), "kept");
    assert_eq!(read("sub notes --last 2 --raw"), "kept");
    assert_eq!(read("kv get notes kept"), "1");
    for key in ["deleted", "expired"] {
        let said = home.fails(&format!("unibusctl kv get notes {key} --backup saved"), &[1]);
        assert!(said.contains("[KEY_NOT_FOUND]"), "{key}: {said}");
    }
}

/// A producer's name is remembered for a day, so the backup of an earlier release cannot show this.
#[test]
fn a_named_producer_stores_nothing_twice_after_a_restore() {
    let publish = "seq 1 200 | unibusctl pub c.plain --lines --producer seqs";
    let lost = Dev::single();
    lost.ok(&format!("unibusctl room create c.plain --plaintext && {publish}"));
    lost.ok("unibusctl backup create - > backup.tar && cp */admin.identity .");
    let home = lost.stop();

    let again = restored(home.path(), 1, SHARDS).sh(publish);

    assert!(String::from_utf8_lossy(&again.stderr).contains("0 stored now, 200 known already"), "{again:?}");
}

#[test]
fn only_damaged_files_that_a_backup_needs_are_reported() {
    let dev = Dev::single();
    dev.ok("mkdir -p backups/files && echo foreign >backups/files/$(echo foreign | sha256sum | cut -c1-64)");
    let said = dev.fails("unibusctl backup create backups", &[0]);
    assert!(!said.contains("warning"), "{said}");

    dev.ok("unibusctl room create later && for file in backups/files/*; do echo damaged >>$file; done");
    let said = dev.fails("unibusctl backup create backups", &[3]);
    assert!(said.contains("older backups need this damaged file"), "{said}");
    let verdicts = dev.ok("unibusctl backup verify backups; [ $? = 1 ]");
    assert!(verdicts.contains("failed verification") && verdicts.contains(": whole"), "{verdicts}");
}

#[test]
fn a_backup_succeeds_although_a_file_of_rows_is_damaged_on_the_nodes() {
    let dev = Dev::start();
    dev.ok("unibusctl room create team --plaintext && unibusctl kv put team large \"needle $(seq 10000)\"");
    dev.ok("unibusctl --node n1 backup create first");
    let damage = "for file in $(grep -l needle dev/n1/data/groups/*/snapshots/*.rows); do \
                  printf X | dd of=$file bs=1 conv=notrunc status=none; done";

    for backup in [
        "rm -rf folder && unibusctl --node n1 backup create folder && unibusctl backup verify folder",
        "unibusctl --node n1 backup create - >piped.tar && unibusctl backup verify - <piped.tar",
    ] {
        // While the shard still applies entries, each backup gets a new snapshot.
        until("a backup meets the damage", || {
            dev.ok(damage);
            dev.fails(backup, &[0]).contains("going on with a new snapshot")
        });
    }
}

/// Starts a relay to `node` that closes each connection once the node has sent `bytes`, and returns its address.
fn start_cutting_relay(node: String, bytes: u64) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let carry = |from: &TcpStream, to: &TcpStream, bytes| {
        let from = from.try_clone().unwrap();
        let mut to = to.try_clone().unwrap();
        thread::spawn(move || {
            io::copy(&mut from.take(bytes), &mut to).ok();
            to.shutdown(Shutdown::Write).ok();
        });
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let node = TcpStream::connect(&node).unwrap();
            carry(&client, &node, u64::MAX);
            carry(&node, &client, bytes);
        }
    });
    address
}

#[test]
fn a_backup_outlasts_any_number_of_connections_while_it_advances() {
    let home = Home::new();
    home.plan("dev", 1, 1);
    let mut config: toml::Table = home.ok("cat dev/n1/node.toml").parse().unwrap();
    config.insert("store".into(), toml::toml! { segment_bytes = 1_048_576 }.into());
    home.file("dev/n1/node.toml", &config.to_string());
    let dev = Dev::start_in(home, "dev");
    dev.ok("unibusctl room create large --plaintext");
    dev.ok("set -e; for _ in $(seq 20); do head -c 530000 /dev/urandom | unibusctl pub large; done");
    let node = config["listen"]["client"].as_str().unwrap();

    let relay = start_cutting_relay(node.into(), 2_000_000);
    for (create, verify) in [("folder", "folder"), ("- >piped.tar", "- <piped.tar")] {
        let said = dev.fails(&format!("unibusctl --node {relay} backup create {create}"), &[0]);
        assert!(said.matches("going on with a new snapshot").count() > 4, "{said}");
        dev.ok(&format!("unibusctl backup verify {verify}"));
    }

    // No segment gets through this relay.
    let relay = start_cutting_relay(node.into(), 500_000);
    let said = dev.fails(&format!("unibusctl --node {relay} backup create stalled"), &[6]);
    assert!(said.contains("broke"), "{said}");
}

#[test]
fn a_restored_node_does_not_start_before_its_data_is_moved_into_place() {
    let dev = Dev::single();
    dev.list_hosts(3, SHARDS);
    // The line number gives each node a directory of its own.
    dev.ok(r#"awk -v to="$PWD/data" '/^data_dir/ { $3 = "\"" to NR "\"" } 1' cluster.toml >absolute.toml"#);
    dev.ok("unibusctl backup create saved && unibus-node restore saved --hosts absolute.toml --out again");
    let start = "unibus-node run --config again/n1/node.toml --exit-with-stdin </dev/null";

    let said = dev.fails(start, &[1]);
    assert!(said.contains("found its restored data in again/n1/restored"), "{said}");

    dev.ok(&format!("mv -T again/n1/restored data5 && {start}"));
}

#[test]
fn the_dry_run_of_a_restore_finds_a_flipped_byte_in_a_segment() {
    let dev = Dev::single();
    dev.ok("unibusctl room create c.plain --plaintext && unibusctl pub c.plain needle");
    dev.ok("unibusctl backup create backups && unibus-node restore backups --dry-run");
    let segment = dev.ok("grep -l needle backups/files/*");
    let segment = segment.trim();

    let path = dev.home.path().join(segment);
    let mut bytes = fs::read(&path).unwrap();
    let body = bytes.windows(6).position(|found| found == b"needle").unwrap();
    bytes[body] ^= 1;
    fs::write(&path, bytes).unwrap();

    let said = dev.fails("unibus-node restore backups --dry-run", &[1]);
    assert!(said.contains(segment) && said.contains("found altered bytes"), "{said}");
}

#[test]
fn a_device_that_is_ahead_of_a_restore_goes_on_without_the_member_that_it_saw_removed() {
    let lost = Dev::single();
    lost.ok("unibusctl identity new bob --out . && unibusctl user add bob --key bob.pub");
    lost.ok("unibusctl room create team && unibusctl room member add team bob && unibusctl pub team kept");
    lost.ok("unibusctl backup create saved");
    lost.ok("unibusctl room member remove team bob --yes && unibusctl pub team lost");
    let home = lost.stop();
    home.list_hosts(1, SHARDS);
    home.ok("unibus-node restore saved --hosts cluster.toml --out again");
    let dev = Dev::start_in(home, "again");
    dev.ok("unibusctl profile use dev-2");

    dev.ok("unibusctl pub team new");

    assert_eq!(dev.ok("unibusctl sub team --from earliest --until-end --lines"), "kept\nnew\n");
    assert_eq!(dev.ok("unibusctl room member list team | cut -f1"), "admin\nrecovery\n");
    assert_eq!(dev.fails("unibusctl pub team more >/dev/null", &[0]).matches("warning").count(), 0);
}

/// Returns a restored cluster whose backup lacks the removal of `gone` from the room `team`. The bundle of the service
/// `notes` pins that removal as in 0.4.0. Unless the operator `has_journal`, nothing else remembers it.
fn with_lost_removal(has_journal: bool) -> Dev {
    let lost = Dev::single();
    lost.ok("unibusctl room create team && unibusctl service new gone --room team");
    lost.ok("unibusctl service new notes --room team --keeper notes.keeper && unibusctl backup create saved");
    lost.ok("unibusctl room member remove team gone --yes");
    pin_rooms_in(&lost, "notes.credentials");
    if !has_journal {
        lost.ok("rm -r data/unibus/keys");
    }
    restore_at_another_port(lost)
}

/// Restores the backup `saved` of a single node with its certificate authorities, and chooses the new profile.
fn restore_at_another_port(lost: Dev) -> Dev {
    let home = lost.stop();
    home.list_hosts(1, SHARDS);
    home.ok("unibus-node restore saved --hosts cluster.toml --ca dev/ca --out again");
    fs::copy(home.path().join("dev/admin.identity"), home.path().join("again/admin.identity")).unwrap();
    let dev = Dev::start_in(home, "again");
    dev.ok("unibusctl profile use dev-2");
    dev
}

#[test]
fn pins_that_are_the_only_record_of_a_removal_are_not_discarded_in_silence() {
    let dev = with_lost_removal(false);
    let node = dev.ok("unibusctl profile show --json | grep -o '127[^\"]*' | head -n1");
    let as_service = format!("UNIBUS_NODES={} UNIBUS_CREDENTIALS_FILE=notes.credentials unibusctl", node.trim());
    let said = dev.fails(&format!("{as_service} pub team secret"), &[1]);
    assert!(said.contains("have removed again any members"), "{said}");
    let refresh = "unibusctl service refresh notes.credentials";

    let said = dev.fails(refresh, &[0]);

    let warning = said.lines().find(|line| line.contains("[HISTORY_CUT] team: the discarded pins"));
    assert!(warning.is_some_and(|it| it.contains("can read: admin, gone, notes")), "{said}");
    assert!(!dev.fails(refresh, &[0]).contains("HISTORY_CUT"));
    dev.ok(&format!("{as_service} pub team public"));
}

#[test]
fn an_extract_readmits_nobody_whose_removal_a_restore_had_lost() {
    let dev = with_lost_removal(true);
    dev.ok("unibusctl room remove team --yes");

    for room in ["copy", "team"] {
        let said = dev.fails(&format!("unibusctl backup extract saved team --as {room} --with-members"), &[0]);

        assert!(said.contains("stay removed: gone"), "{said}");
        assert_eq!(dev.ok(&format!("unibusctl room member list {room} | cut -f1")), "admin\nnotes\nrecovery\n");
    }
}

#[test]
fn an_extract_keeps_a_member_who_was_removed_and_added_again() {
    let dev = Dev::single();
    dev.ok("unibusctl service new notes --new-room team && unibusctl backup create saved");
    dev.ok("unibusctl room member remove team notes --yes && unibusctl room member add team notes");

    dev.ok("unibusctl room remove team --yes && unibusctl backup extract saved team --as team");

    assert_eq!(dev.ok("unibusctl room member list team | cut -f1"), "admin\nnotes\nrecovery\n");
}

#[test]
fn an_extract_keeps_a_removed_consumer_away_until_the_next_put() {
    let dev = Dev::single();
    let consumers = || dev.ok("unibusctl consumer list shop.orders | cut -f1");
    let extract = "unibusctl backup extract saved shop.orders --as shop.orders";
    dev.ok("unibusctl room create shop.orders && unibusctl pub shop.orders first");
    dev.ok("unibusctl consumer put 'shop.>' billing && unibusctl consumer put 'shop.>' mailer");
    dev.ok("unibusctl consumer remove shop.orders mailer --yes && unibusctl backup create saved");
    dev.ok("unibusctl room remove shop.orders --yes");

    dev.ok(extract);

    assert_eq!(consumers(), "billing\n");
    dev.ok("unibusctl consumer put 'shop.>' mailer");
    dev.ok(extract);
    assert_eq!(consumers(), "billing\nmailer\n");
}

#[test]
fn a_rotation_does_not_discard_the_only_pin_of_a_removal_in_silence() {
    let dev = with_lost_removal(false);

    let said = dev.fails("unibusctl service rotate notes", &[0]);

    assert!(said.contains("team: the discarded pins") && said.contains("can read: admin, gone, notes"), "{said}");
}

#[test]
fn a_device_that_was_revoked_after_the_backup_stays_revoked() {
    let lost = Dev::single();
    let added = lost.ok("unibusctl room create team && unibusctl device add --out laptop.identity --json | tail -n1");
    let added: serde_json::Value = serde_json::from_str(added.lines().last().unwrap()).unwrap();
    let laptop = added["device"].as_str().unwrap();
    lost.ok(&format!("unibusctl backup create saved && unibusctl device revoke {laptop} --yes"));
    let dev = restore_at_another_port(lost);
    let node = "$(unibusctl profile show --json | grep -o '127[^\"]*' | head -n1)";
    dev.ok(&format!("unibusctl profile add laptop --identity laptop.identity --ca dev/n1/client-ca.crt --node {node}"));

    let said = dev.fails("unibusctl --profile laptop sub team --from earliest --until-end", &[4]);

    assert!(said.contains("revoked"), "{said}");
}

#[test]
fn an_extract_readmits_nobody_whose_removal_only_the_journal_knows() {
    let lost = Dev::single();
    lost.ok("unibusctl room create team --plaintext && unibusctl service new gone --room team");
    lost.ok("unibusctl backup create before && unibusctl room remove team --yes && unibusctl backup create saved");
    // The nodes of the restored cluster do not know the second room, and a plaintext room has no pins.
    lost.ok("unibusctl backup extract before team --as team && unibusctl backup create later");
    lost.ok("unibusctl room member remove team gone --yes");
    let dev = restore_at_another_port(lost);

    let said = dev.fails("unibusctl backup extract later team --as team", &[0]);

    assert!(said.contains("stay removed: gone"), "{said}");
}

#[test]
fn a_service_that_no_journal_remembers_is_created_again_for_its_deployed_bundle() {
    const CREATE: &str = "unibusctl --profile dev service new search --room config:reader --keeper search.keeper";
    const READ: &str = "UNIBUS_CREDENTIALS_FILE=deployed unibusctl kv get config HOST";
    let lost = Dev::start();
    lost.ok("unibusctl room create config && unibusctl kv put config HOST db1 && unibusctl backup create saved");
    lost.ok(&format!("{CREATE} && cp -p search.credentials deployed && rm -r data/unibus/keys"));
    let home = lost.stop();
    home.ok("unibus-node restore saved --hosts cluster.toml --ca dev/ca --out again");
    fs::copy(home.path().join("dev/admin.identity"), home.path().join("again/admin.identity")).unwrap();
    let dev = Dev::start_in(home, "again");

    dev.ok(CREATE);

    assert_eq!(dev.ok(READ), "db1");
    dev.ok("unibusctl --profile dev service rotate search --leaked --yes && cp -p deployed search.credentials");
    dev.ok(CREATE);
    let said = dev.fails(READ, &[4]);
    assert!(said.contains("revoked"), "{said}");
}

/// Saves a new room with a key and a pending schedule, and then publishes a message before that schedule fires.
fn back_up_before_a_firing(dev: &Dev) -> String {
    let attempt = |seconds: u32| {
        let room = format!("team{seconds}");
        dev.ok(&format!("unibusctl room create {room} && unibusctl kv put {room} limit old"));
        dev.ok(&format!("unibusctl pub {room} ring --in {seconds}s && unibusctl backup create saved"));
        let pending = dev.ok(&format!("unibusctl pub {room} lost >/dev/null && unibusctl schedule list {room}"));
        (!pending.is_empty()).then_some(room)
    };
    [3, 10, 25].into_iter().find_map(attempt).expect("a backup takes less than 25 seconds")
}

#[test]
fn running_programs_take_a_repeated_firing_and_accepted_values_after_a_restore() {
    let lost = Dev::start();
    let room = back_up_before_a_firing(&lost);
    lost.ok(&format!("unibusctl kv put {room} limit new"));
    let follow = |command: &str, log: &str| lost.ok(&format!("timeout 300 unibusctl {command} >{log} 2>&1 & echo $!"));
    let pids = [
        follow(&format!("sub {room} --from earliest --lines"), "messages"),
        follow(&format!("kv watch {room}"), "keys"),
    ];
    let path = lost.home.path().to_owned();
    let shows = |log: &str, word: &str, times: usize| {
        let count = || fs::read_to_string(path.join(log)).unwrap_or_default().matches(word).count();
        until(&format!("{log} has {word:?} {times} times"), || count() == times);
    };
    shows("messages", "ring\n", 1);
    shows("keys", "limit\tnew", 1);

    let home = lost.stop();
    // The running programs find the restored nodes only at the same addresses.
    home.ok("unibus-node restore saved --hosts cluster.toml --ca dev/ca --out again");
    fs::copy(path.join("dev/admin.identity"), path.join("again/admin.identity")).unwrap();
    let dev = Dev::start_in(home, "again");

    // The firing now has the sequence of the lost message.
    shows("messages", "ring\n", 2);
    shows("keys", "unreadable\t", 1);
    dev.ok(&format!("unibusctl --profile dev kv accept {room}"));
    shows("keys", "limit\told", 1);
    dev.ok(&format!("kill {}", pids.join(" ").replace('\n', "")));
}

#[test]
fn a_removed_encrypted_room_comes_back_for_its_members_and_omissions_are_counted() {
    let dev = Dev::single();
    for user in ["bob", "carol"] {
        dev.ok(&format!("unibusctl identity new {user} --out . && unibusctl user add {user} --key {user}.pub"));
    }
    dev.ok("unibusctl room create team && unibusctl pub team early");
    dev.ok("unibusctl room member add team bob && unibusctl room member add team carol && unibusctl pub team late");
    dev.ok("unibusctl backup create saved && unibusctl room remove team --yes && unibusctl user revoke carol --yes");
    let node = "$(unibusctl profile show --json | grep -o '127[^\"]*' | head -n1)";
    dev.ok(&format!("unibusctl profile add bob --identity bob.identity --ca dev/n1/client-ca.crt --node {node}"));
    let bob = "unibusctl --profile bob";

    let said = dev.fails(&format!("{bob} backup extract saved team --as bobs"), &[4]);
    assert!(said.contains("found 1 message that cannot be read") && said.contains("--skip-unreadable"), "{said}");
    let said = dev.fails(&format!("{bob} backup extract saved team --as bobs --skip-unreadable"), &[3]);
    assert!(said.contains("left out 1 message that this device cannot decrypt"), "{said}");
    assert_eq!(dev.ok(&format!("{bob} sub bobs --from earliest --until-end --lines")), "late\n");

    for _ in 0..2 {
        let said = dev.fails("unibusctl backup extract saved team --as team", &[3]);
        assert!(said.contains("left out 1 member") && said.contains("carol"), "{said}");
    }
    assert_eq!(dev.ok(&format!("{bob} sub team --from earliest --until-end --lines || true")), "late\n");
}

#[test]
fn an_extract_finds_the_keys_that_the_backup_lacks() {
    let dev = Dev::single();
    dev.ok("unibusctl identity new bob --out . && unibusctl user add bob --key bob.pub");
    let node = "$(unibusctl profile show --json | grep -o '127[^\"]*' | head -n1)";
    dev.ok(&format!("unibusctl profile add bob --identity bob.identity --ca dev/n1/client-ca.crt --node {node}"));
    let bob = |command: &str| dev.ok(&format!("unibusctl --profile bob {command}"));
    let admin = |command: &str| dev.ok(&format!("unibusctl --profile dev {command}"));
    admin("room create joined --share-history");
    admin("pub joined early");
    admin("kv put joined HOST db1");
    for room in ["kept", "removed"] {
        admin(&format!("room create {room} --forward-secret"));
        admin(&format!("room member add {room} bob"));
        bob(&format!("sub {room} --from earliest --until-end"));
    }

    // The key of each message is still in bob's mailbox when bob extracts its room.
    for room in ["kept", "removed"] {
        admin(&format!("pub {room} secret"));
        admin("backup create saved");
        if room == "removed" {
            admin("room remove removed --yes");
        }
        bob(&format!("backup extract saved {room} --as copy.{room}"));
        assert_eq!(bob(&format!("sub copy.{room} --from earliest --until-end --lines")), "secret\n");
    }

    admin("room member add joined bob");
    bob("backup extract saved joined --as copy.joined");
    assert_eq!(bob("sub copy.joined --from earliest --until-end --lines"), "early\n");
    assert_eq!(bob("kv run copy.joined -- printenv HOST"), "db1\n");
}

#[test]
fn a_room_comes_back_with_its_settings_senders_ids_and_times_to_live() {
    let dev = Dev::single();
    dev.ok("unibusctl service new api --new-room first");
    let api = |command: &str| dev.ok(&format!("UNIBUS_CREDENTIALS_FILE=api.credentials unibusctl {command}"));
    let rooms = [
        ("sealed", "--retain-age 30d --retain-bytes 1MiB"),
        ("queue", "--retain work --retain-messages 9"),
        ("signed", "--plaintext --sign"),
        ("plain", "--plaintext"),
    ];
    for (room, settings) in rooms {
        dev.ok(&format!("unibusctl room create {room} {settings} && unibusctl room member add {room} api"));
        api(&format!("pub {room} gone --ttl 1ms"));
        api(&format!("pub {room} order --id 17"));
        api(&format!("pub {room} answer --ttl 7d --header unibus-reply-to:3"));
    }
    dev.ok("unibusctl backup create saved");

    for (room, _) in rooms {
        let settings = format!("unibusctl room info {room} --json | grep -o '\"policy.*\"quota'");
        let before = dev.ok(&settings);
        dev.ok(&format!("unibusctl room remove {room} --yes && unibusctl backup extract saved {room} --as {room}"));

        assert_eq!(dev.ok(&settings), before);
        api(&format!("pub {room} order --id 17"));
        api(&format!("pub {room} new"));
        let read = api(&format!("sub {room} --from earliest --until-end | grep -v '\t[*] ' | cut -f4,5"));
        assert_eq!(read, "api (restored by admin)\torder\napi (restored by admin)\tanswer\napi\tnew\n", "{room}");
        let json = api(&format!("sub {room} --from earliest --until-end --json | grep unibus-reply-to"));
        assert!(json.contains("\"2\""), "the reply names the new sequence: {json}");
    }
}

#[test]
fn a_restored_message_expires_at_its_original_time() {
    let dev = Dev::single();
    dev.ok("unibusctl room create offers && unibusctl pub offers kept && unibusctl pub offers brief --ttl 15s");
    dev.ok("unibusctl backup create saved && unibusctl room remove offers --yes");

    dev.ok("unibusctl backup extract saved offers --as offers");

    let read = "unibusctl sub offers --from earliest --until-end --lines";
    assert_eq!(dev.ok(read), "kept\nbrief\n");
    dev.ok(&format!("timeout 60 sh -c 'while {read} | grep -q brief; do sleep 1; done'"));
    assert_eq!(dev.ok(read), "kept\n");
}

#[test]
fn each_member_of_a_restored_room_reads_what_they_read_before() {
    let dev = Dev::single();
    dev.ok("unibusctl room create other && unibusctl room create hr");
    for name in ["bob", "carol", "dave", "erin"] {
        dev.ok(&format!("unibusctl service new {name} --room other"));
    }
    let steps = [
        "pub hr 1",
        "room member add hr bob",
        "pub hr 2",
        "room member remove hr bob --yes",
        "pub hr 3",
        "room update hr --share-history true --yes",
        "pub hr 4",
        "room member add hr bob",
        "room member add hr carol",
        "room member add hr dave",
        "room member add hr erin",
        "room member share hr erin --all-history --yes",
        "pub hr 5",
        "backup create saved",
        "room member remove hr dave --yes",
        "room remove hr --yes",
    ];
    steps.iter().for_each(|step| drop(dev.ok(&format!("unibusctl {step}"))));

    let said = dev.fails("unibusctl backup extract saved hr --as hr", &[3]);

    assert!(said.contains("1 member from the earlier history that an admin had shared by hand: erin"), "{said}");
    assert!(said.contains("stay removed: dave"), "{said}");
    let read = "unibusctl sub hr --from earliest --until-end --raw || true";
    let reads = |name| dev.ok(&format!("UNIBUS_CREDENTIALS_FILE={name}.credentials {read}"));
    assert_eq!(["bob", "carol", "dave", "erin"].map(reads), ["245", "45", "", "45"]);
}

#[test]
fn a_whole_room_comes_back_for_a_service_that_pins_it() {
    let dev = Dev::single();
    let web = |command: &str| dev.ok(&format!("UNIBUS_CREDENTIALS_FILE=web.credentials unibusctl {command}"));
    dev.ok("unibusctl room create shop.jobs && unibusctl service new web --room shop.jobs");
    pin_rooms_in(&dev, "web.credentials");
    web("consumer put 'shop.>' charge --deliveries-max 1");
    web("kv put shop.jobs HOST db1");
    web("pub shop.jobs later --in 5h");
    dev.ok("unibusctl pub shop.jobs 0 --ttl 1h && seq 3 | unibusctl pub shop.jobs --lines");
    web("consume shop.jobs charge --until-empty -- grep -qv 2 || true");
    dev.ok("unibusctl pub shop.jobs 4 && unibusctl backup create saved");
    let due = "unibusctl schedule list shop.jobs --json | grep -o '\"next\":\"[^\"]*'";
    let members = "unibusctl room member list shop.jobs | cut -f1,2";
    let before = [due, members].map(|command| dev.ok(command));
    let extract = "unibusctl backup extract saved shop.jobs --as shop.jobs --with-members";
    assert!(dev.fails(extract, &[1]).contains("found the original room"));
    dev.ok("unibusctl room remove shop.jobs --yes");

    let said = dev.fails(extract, &[3]);

    assert!(said.contains("left out 1 author of a schedule"), "{said}");
    assert!(said.contains("1 key, 1 schedule and 1 consumer restored now"), "{said}");
    assert_eq!([due, members].map(|command| dev.ok(command)), before);
    assert_eq!(web("kv run shop.jobs -- printenv HOST"), "db1\n");
    assert_eq!(web("consume 'shop.>' charge --until-empty --lines; test $? = 3"), "4\n");

    web("kv put shop.jobs HOST db2");
    assert!(dev.fails(extract, &[3]).contains("an earlier run has completed shop.jobs"));
    assert_eq!(web("kv run shop.jobs -- printenv HOST"), "db2\n");
    web("consumer retry shop.jobs charge");
    assert_eq!(web("consume 'shop.>' charge --until-empty --lines"), "2\n", "the dead letter, and nothing else");
}

#[test]
fn a_rehearsed_restore_leaves_the_key_store_of_the_live_cluster_alone() {
    let live = Dev::single();
    live.ok("unibusctl room create team && unibusctl service new web --room team && unibusctl kv put team limit live");
    live.ok(
        "unibusctl room create chat --forward-secret && unibusctl pub chat secret && unibusctl backup create saved",
    );
    let home = live.stop();
    home.list_hosts(1, SHARDS);
    home.ok("unibus-node restore saved --hosts cluster.toml --out drill && cp -p dev/admin.identity drill");
    let drill = Dev::start_in(home, "drill");
    let live_store = || drill.ok("cksum data/unibus/keys/*/*.keys data/unibus/keys/*/*.pins/*");
    let before = live_store();

    drill.ok("unibusctl profile use dev-2 && unibusctl kv put team limit trial");
    for step in ["authorities", "certificates", "retire"] {
        drill.ok(&format!("unibus-node plan --out drill --renew {step}"));
    }
    drill.ok("unibusctl room member remove team web --yes && unibusctl pub team trial");

    assert_eq!(drill.read("chat"), "secret", "the rehearsal begins with the device's keys");
    assert_eq!(live_store(), before);
}

#[test]
fn a_rehearsal_rewrites_neither_the_backups_nor_the_credentials_of_the_live_cluster() {
    let live = Dev::single();
    live.ok("unibusctl service new web --keeper web.keeper && unibusctl service new plain");
    live.ok("unibusctl backup create saved");
    let home = live.stop();
    home.list_hosts(1, SHARDS);
    let advice = home.ok("unibus-node restore saved --hosts cluster.toml --out drill 2>&1");
    assert!(advice.contains("`unibus-node dev --dir drill`"), "{advice}");
    let drill = Dev::start_in(home, "drill");
    drill.ok("unibusctl profile use dev-2");
    let live_files = || drill.ok("cksum saved/*.backup saved/files/* web.* plain.*");
    let before = live_files();

    assert!(drill.fails("unibusctl backup create saved --keep 1 --yes", &[1]).contains("may be a rehearsal"));
    for command in ["refresh web.credentials", "refresh web.keeper", "rotate web", "rotate web --out -", "rotate plain"]
    {
        let said = drill.fails(&format!("unibusctl service {command}"), &[2]);
        assert!(said.contains("In a rehearsal, use a copy"), "{command}: {said}");
    }
    assert_eq!(live_files(), before);

    drill.ok("unibusctl backup create own && unibusctl backup create own --keep 1");
    drill.ok("cp -p web.credentials copy && unibusctl service refresh copy --yes && unibusctl service refresh copy");
    drill.ok("UNIBUS_CREDENTIALS_FILE=copy unibusctl whoami");
}

#[test]
fn an_extract_revives_no_schedule_of_a_revoked_secret() {
    let dev = Dev::single();
    dev.ok("unibusctl room create jobs && unibusctl pub jobs once --id 1");
    for name in ["leaked", "rekeyed", "retired"] {
        dev.ok(&format!("unibusctl service new {name} --room jobs --keeper {name}.keeper"));
        dev.ok(&format!("UNIBUS_CREDENTIALS_FILE={name}.credentials unibusctl schedule put jobs {name} x --in 9d"));
    }
    dev.ok("unibusctl backup create saved");
    assert!(dev.fails("unibusctl service rotate leaked --leaked --yes", &[3]).contains("schedule resume"));
    dev.ok("unibusctl service rotate rekeyed --keeper next.keeper --yes");
    dev.ok("unibusctl service rotate retired && unibusctl service rotate retired --finish");

    let said = dev.fails("unibusctl backup extract saved jobs --as copy", &[3]);

    assert!(said.contains("left out 2 schedules whose author has lost access: leaked, rekeyed"), "{said}");
    assert_eq!(dev.ok("unibusctl schedule list copy | cut -f1"), "retired\n");
}

#[test]
fn repeating_a_completed_extract_undoes_no_removal() {
    let dev = Dev::single();
    dev.ok("unibusctl room create team && unibusctl service new web --room team && unibusctl kv put team limit 10");
    dev.ok("unibusctl consumer put team work && unibusctl backup create saved");
    let extract = "unibusctl backup extract saved team --as copy --with-members";
    dev.ok(extract);
    dev.ok("unibusctl kv delete copy limit && unibusctl room member remove copy web --yes");
    dev.ok("unibusctl consumer remove copy work --yes");

    assert!(dev.fails(extract, &[0]).contains("stays deleted"));

    assert_eq!(dev.ok("unibusctl kv list copy && unibusctl consumer list copy"), "");
    assert_eq!(dev.ok("unibusctl room member list copy | cut -f1"), "admin\nrecovery\n");
}

#[test]
fn an_extracted_file_stays_and_goes_as_a_whole() {
    let dev = Dev::single();
    dev.ok("unibusctl room create team && head -c 600000 /dev/urandom >file");
    dev.ok("unibusctl pub team first && unibusctl blob put team file && unibusctl backup create saved");
    dev.ok("unibusctl backup extract saved team --as copy");
    let last = "$(unibusctl sub copy --last 1 --until-end --json | sed 's/.*\"sequence\":\\([0-9]*\\).*/\\1/')";
    let size = || dev.ok("unibusctl room info copy --json | sed 's/.*\"size_bytes\":\\([0-9]*\\).*/\\1/'");

    dev.ok(&format!("unibusctl room purge copy --before {last} --yes"));
    dev.ok("unibusctl sub copy --from earliest --until-end --raw | cmp - file");

    dev.ok(&format!("unibusctl room erase copy {last} --yes"));
    assert!(size().trim().parse::<u64>().unwrap() < 10_000, "{}", size());
}
