//! Rooms with envelopes, records of runs and the messages of 0.4.0: they are read, rewritten, repaired, backed up and extracted.

use bytes::Bytes;
use prost::Message as _;
use serde_json::Value;
use unibus_client::proto::files::{Identity, Profile};
use unibus_client::{RoomSettings, Unibus};
use unibus_proto::id::RoomId;
use unibus_proto::row::MessageIdRow;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{RoomCopy, RoomPolicy, SavedId};

use crate::dev::{Dev, Home};
use crate::upgrade::ARCHIVE;

/// Starts nodes from the backup of 0.4.0. Its room `orders` has the message `stuck`, and then the numbers 2 to 100.
fn upgraded(nodes: u64) -> Dev {
    let home = Home::new();
    home.ok(&format!("tar --no-same-owner -xzf '{ARCHIVE}'"));
    home.list_hosts(nodes, 1);
    home.ok("unibus-node restore saved --hosts cluster.toml --out dev && mv admin.identity dev/ && rm -r saved");
    let dev = Dev::start_in(home, "dev");
    dev.enable_features();
    dev
}

fn lines(numbers: impl IntoIterator<Item = u32>) -> String {
    numbers.into_iter().map(|number| format!("{number}\n")).collect()
}

/// Returns the messages that `sub` prints with these arguments.
fn messages(home: &Home, arguments: &str) -> Vec<Value> {
    let printed = home.ok(&format!("unibusctl sub {arguments} --from earliest --until-end --json"));
    let entries = printed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    entries.filter(|entry| entry.get("producer").is_some()).collect()
}

fn ids(home: &Home, arguments: &str) -> Vec<Value> {
    messages(home, arguments).iter().map(|message| message["id"].clone()).collect()
}

/// Returns the sequence of the message with this number in `room`.
fn sequence_of(dev: &Dev, room: &str, number: u32) -> String {
    let listed = dev.ok(&format!("unibusctl sub {room} --from earliest --until-end | cut -f3,5"));
    let suffix = format!("\t{number}");
    listed.lines().find_map(|line| line.strip_suffix(&suffix)).unwrap_or_else(|| panic!("{listed}")).into()
}

/// Asserts that a message of `room` takes so few bytes that most must be stored in records.
fn assert_has_records(dev: &Dev, room: &str, messages: u64) {
    let info: Value = serde_json::from_str(&dev.ok(&format!("unibusctl room info {room} --json"))).unwrap();
    assert!(info["size_bytes"].as_u64().unwrap() < 300 * messages, "{info}");
}

#[test]
fn a_room_with_both_formats_is_rewritten_repaired_backed_up_and_extracted() {
    let mut dev = upgraded(3);
    dev.ok("seq 101 1000 | unibusctl pub orders --lines --id batch");
    assert_has_records(&dev, "orders", 1_000);
    for number in [20, 150] {
        dev.ok(&format!("unibusctl room erase orders {} --yes --wait", sequence_of(&dev, "orders", number)));
    }
    let expected = "stuck".to_owned() + &lines((2..=1_000).filter(|number| ![20, 150].contains(number)));
    assert_eq!(dev.read("orders"), expected);

    dev.control("stop n1");
    dev.ok("for file in dev/n1/data/groups/*/segments/*; do
        printf damaged | dd of=$file bs=1 seek=$(($(stat -c %s $file) * 3 / 4)) conv=notrunc status=none; done");
    dev.control("start n1");
    assert_eq!(dev.ok("unibusctl --node n1 sub orders --from earliest --until-end --raw"), expected);
    dev.ok("unibusctl verify && unibusctl --node n1 backup create saved && unibusctl backup verify saved");

    assert_eq!(dev.ok("unibusctl sub orders --from earliest --raw --backup saved"), expected);
    let original_ids = ids(&dev, "orders");
    assert_eq!([&original_ids[98], &original_ids[99]], [&Value::Null, &"batch/1".into()]);
    assert_eq!(ids(&dev, "orders --backup saved"), original_ids);

    let said = dev.fails("unibusctl backup extract saved orders --as copy", &[0]);
    assert!(said.contains("left out 2 messages that `room erase` had removed"), "{said}");
    dev.ok("seq 101 1000 | unibusctl pub copy --lines --id batch");
    assert_eq!(dev.read("copy"), expected);
    assert_eq!(ids(&dev, "copy"), original_ids);
}

#[test]
fn a_backup_is_read_from_and_around_the_middle_of_a_record() {
    let dev = Dev::single();
    dev.ok("unibusctl room create log && seq 500 | unibusctl pub log --lines");
    dev.ok("unibusctl room create jobs --retain work && unibusctl consumer put jobs work --deliveries-max 1");
    dev.ok("seq 150 | unibusctl pub jobs --lines");
    assert_has_records(&dev, "log", 500);
    dev.ok("unibusctl room purge log --before 110 --yes && unibusctl room erase log 230 --yes");
    dev.fails("unibusctl consume jobs work --until-empty --parallel 8 -- grep -qvx -e 90 -e 93 -e 140", &[3]);

    dev.ok("unibusctl backup create saved");

    let kept = |first: u32| lines((first..=500).filter(|number| *number != 230));
    let read = |start: &str| dev.ok(&format!("unibusctl sub log {start} --raw --backup saved"));
    assert_eq!(read("--from earliest"), kept(110));
    assert_eq!(read("--from 229"), kept(229));
    assert_eq!(read("--last 275"), kept(225));
    dev.ok("unibusctl backup extract saved log --as copy");
    assert_eq!(dev.read("copy"), kept(110));

    dev.ok("unibusctl room remove jobs --yes && unibusctl backup extract saved jobs --as jobs");
    dev.ok("unibusctl consumer dead retry jobs work");
    assert_eq!(dev.ok("unibusctl consume jobs work --until-empty --lines"), lines([90, 93, 140]));
}

#[test]
fn the_jobs_of_both_formats_keep_their_order_and_their_reasons_in_a_copy() {
    let dev = upgraded(1);
    dev.ok("unibusctl pub orders refused --header customer:bob");
    dev.fails("unibusctl consume orders once --until-empty -- sh -c 'exit 57'", &[3]);
    let reasons = || dev.ok("unibusctl consumer dead list orders once | cut -f4");
    let before = reasons();
    assert!(before.lines().count() == 2 && before.contains("57"), "{before}");
    dev.ok("unibusctl backup create saved && unibusctl room remove orders --yes --wait");

    let said = dev.fails("unibusctl backup extract saved orders --as orders", &[3]);

    assert!(said.contains("shared by hand: recovery") && said.contains("lacks 1 item"), "{said}");
    assert_eq!(reasons(), before);
    dev.ok(
        "unibusctl pub orders behind --header customer:ann-of-0.4 && unibusctl pub orders free --header customer:carol",
    );
    let handle = "sh -c 'job=$(cat); echo $job >>handled; [ $job != stuck ]'";
    dev.fails(&format!("unibusctl consume orders ordered --until-empty -- {handle}"), &[0, 3]);
    assert_eq!(dev.ok("grep -v stuck handled"), "refused\nfree\n", "a job waits behind the failed one with its key");

    dev.ok("unibusctl backup create again");
    for text in before.lines().chain(["ann-of-0.4"]) {
        dev.ok(&format!("grep -rqaF '{text}' again; [ $? = 1 ]"));
    }
}

#[test]
fn ids_and_delayed_messages_count_in_a_copy_for_all_its_members() {
    let dev = Dev::single();
    dev.ok("unibusctl service new api --new-room first");
    let api = |command: &str| dev.ok(&format!("UNIBUS_CREDENTIALS_FILE=api.credentials unibusctl {command}"));
    let rooms = [("sealed", ""), ("plain", "--plaintext")];
    for (room, settings) in rooms {
        dev.ok(&format!(
            "unibusctl room create {room} {settings} && unibusctl pub {room} early --id 16 --id-scope room"
        ));
        dev.ok(&format!("unibusctl room member add {room} api && unibusctl pub {room} later --in 5h --id 18"));
        api(&format!("pub {room} order --id 17"));
    }
    dev.ok("unibusctl room create letters --forward-secret && unibusctl pub letters secret --id 19");
    dev.ok("unibusctl backup create saved");

    for (room, _) in rooms {
        let waiting = format!("unibusctl schedule list {room} | cut -f1");
        let before = dev.ok(&waiting);
        dev.ok(&format!("unibusctl room remove {room} --yes && unibusctl backup extract saved {room} --as {room}"));

        dev.ok(&format!("unibusctl pub {room} later --in 5h --id 18"));
        api(&format!("pub {room} early --id 16 --id-scope room"));
        api(&format!("pub {room} order --id 17"));
        assert_eq!(ids(&dev, room), ["16", "17"], "{room}");
        assert_eq!(dev.ok(&waiting), before, "{room}");
    }
    dev.ok("unibusctl backup extract saved letters --as copy && unibusctl pub copy secret --id 19");
    assert_eq!(ids(&dev, "copy"), ["19"]);
}

#[test]
fn a_delayed_message_has_its_id_and_headers_when_it_fires_in_a_copy() {
    let dev = Dev::single();
    dev.ok("unibusctl room create timer && unibusctl pub timer ring --in 20s --id alarm --header tone:high");
    dev.ok("unibusctl backup create saved && unibusctl room remove timer --yes");

    dev.ok("unibusctl backup extract saved timer --as timer");

    dev.ok("timeout 80 unibusctl sub timer --from earliest --count 1");
    let fired = messages(&dev, "timer").remove(0);
    assert!(fired["id"] == "alarm" && fired["headers"].to_string().contains("high"), "{fired}");
}

#[test]
fn an_id_that_was_stored_readable_counts_in_a_copy() {
    let dev = Dev::single();
    tokio::runtime::Runtime::new().unwrap().block_on(create_with_readable_id(&dev, "old", "admin", "17"));
    dev.ok("unibusctl pub old new --id 18 && unibusctl backup create saved");

    dev.ok("unibusctl backup extract saved old --as copy");

    dev.ok("unibusctl pub copy again --id 17 && unibusctl pub copy new --id 18");
    assert_eq!(dev.read("copy"), "new");
    let said =
        dev.fails("unibusctl room create empty --private && unibusctl backup extract saved old --as empty", &[1]);
    assert!(said.contains("cannot take the message ids of an earlier version"), "{said}");
}

#[test]
fn the_repeat_of_a_delayed_message_finds_it_under_its_unkeyed_name() {
    let dev = Dev::single();
    tokio::runtime::Runtime::new().unwrap().block_on(create_with_readable_id(&dev, "old", "admin", "17"));
    let name = format!("pub-{}", hex::encode(&sha256(b"admin\0later")[..8]));
    dev.ok(&format!("unibusctl schedule put old {name} ring --in 5h"));

    assert_eq!(dev.ok("unibusctl pub old ring --in 5h --id later").trim(), name);

    assert_eq!(dev.ok("unibusctl schedule list old | cut -f1").matches("pub-").count(), 1);
}

/// Creates an encrypted room that remembers an id as 0.4.0 has stored it. The ids of a kept backup would have expired.
async fn create_with_readable_id(dev: &Dev, subject: &str, user: &str, id: &str) {
    let profile = Profile::load(&dev.path().join("config/unibus/profiles/dev.json")).unwrap();
    let identity = Identity::load(&profile.identity).unwrap();
    let bus = Unibus::from_identity(identity, &profile.ca, profile.nodes).await.unwrap();
    let client = bus.client();
    let mut settings = RoomSettings::new(RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() });
    settings.has_readable_ids = true;
    let created = client.create_room_with(&subject.parse().unwrap(), settings.private(true)).await.unwrap();
    let room = RoomId::from_bytes(&created.room.room_id).unwrap();

    let copy = RoomCopy { producer_id: client.new_producer_id().to_bytes(), ..RoomCopy::default() };
    client.begin_room_copy(room, copy).await.unwrap();
    let saved = SavedId {
        hash: Bytes::copy_from_slice(&sha256(format!("{user}\0{id}").as_bytes())[..16]),
        record: MessageIdRow::default().encode_to_vec().into(),
        stored_ms: client.node_time_ms().await.unwrap(),
    };
    client.restore_ids(room, &[saved]).await.unwrap();
    client.finish_room_copy(room).await.unwrap();
}

#[test]
fn a_member_without_the_naming_key_is_told_so_and_gets_it_from_kv_share() {
    let dev = Dev::single();
    let as_bob = |line: &str| format!("XDG_CONFIG_HOME=$PWD/bob/config XDG_DATA_HOME=$PWD/bob/data unibusctl {line}");
    dev.ok("unibusctl room create letters --forward-secret && unibusctl user invite bob --room letters >token");
    dev.ok(&as_bob("join token"));
    // An admin who is not in the room reinstates a member, and so cannot pass on the keys.
    dev.ok("unibusctl user revoke bob --yes && unibusctl pub letters first --id 17 --id-scope room");
    dev.ok("unibusctl service new porter && unibusctl user role porter admin");
    dev.sh("UNIBUS_CREDENTIALS_FILE=porter.credentials unibusctl user reinstate bob");
    dev.ok("unibusctl backup create saved");
    let repeat = as_bob("pub letters first --id 17 --id-scope room");

    let said = dev.fails(&repeat, &[4]);
    assert!(said.contains("unibusctl kv share letters"), "{said}");
    let said = dev.fails(&as_bob("backup extract saved letters --as lacking --skip-unreadable"), &[3]);
    assert!(said.contains("left out 1 naming key"), "{said}");

    dev.ok("unibusctl kv share letters");

    dev.ok(&repeat);
    assert_eq!(dev.read("letters"), "first");
    let said = dev.fails(&as_bob("backup extract saved letters --as copy --skip-unreadable"), &[3]);
    assert!(!said.contains("naming key"), "{said}");
}
