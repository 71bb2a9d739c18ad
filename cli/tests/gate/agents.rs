//! Tests of agents: created in one step, and `unibusctl mcp` as a host uses it.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use serde_json::{Value, json};
use unibus_client::Unibus;
use unibus_client::proto::files::{Identity, Profile};
use unibus_client::proto::subject::Subject;

use crate::node::{Node, until};
use crate::trust::add_uncertified;

/// A host with a model.
pub struct Host {
    process: Child,
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
    last: u64,
}

impl Host {
    pub fn start(node: &Node, agent: &str) -> Self {
        Self::with_options(node, agent, &[])
    }

    pub fn with_options(node: &Node, agent: &str, options: &[&str]) -> Self {
        let mut command = node.command("unibusctl");
        // No key store outlives the program, as in a container without a disk.
        command.env("UNIBUS_KEY_STORE", "memory");
        command.args(["--profile", agent, "mcp", "--files", "shared"]).stdin(Stdio::piped()).stderr(Stdio::inherit());
        let mut process = command.args(options).spawn().unwrap();
        let (input, output) = (process.stdin.take(), BufReader::new(process.stdout.take().unwrap()));
        Self { process, input, output, last: 0 }
    }

    fn write(&mut self, line: &str) {
        self.input.as_mut().unwrap().write_all(format!("{line}\n").as_bytes()).unwrap();
    }

    /// Writes a line and reads the answer.
    pub fn say(&mut self, line: &str) -> Value {
        self.write(line);
        let mut answer = String::new();
        self.output.read_line(&mut answer).unwrap();
        serde_json::from_str(&answer).unwrap_or_else(|error| panic!("{line}: {error}: {answer}"))
    }

    pub fn call(&mut self, tool: &str, arguments: Value) -> Value {
        self.last += 1;
        let params = json!({ "name": tool, "arguments": arguments });
        let request = json!({ "jsonrpc": "2.0", "id": self.last, "method": "tools/call", "params": params });
        let answer = self.say(&request.to_string());
        assert_eq!(answer["id"], self.last, "{answer}");
        answer["result"].clone()
    }

    #[track_caller]
    pub fn ok(&mut self, tool: &str, arguments: Value) -> Value {
        let result = self.call(tool, arguments);
        assert_eq!(result["isError"], false, "{tool}: {result}");
        result["structuredContent"].clone()
    }

    /// Waits for the next task.
    pub fn next(&mut self) -> Value {
        self.ok("inbox", json!({ "wait_seconds": 60, "limit": 1 }))["messages"][0].clone()
    }

    /// The host closes standard input, and the program ends.
    pub fn end(mut self) {
        drop(self.input.take());
        assert!(self.process.wait().unwrap().success());
    }
}

#[test]
fn agents_hand_work_to_each_other() {
    let node = Node::start();
    for agent in ["scout", "miner"] {
        node.ok(&format!("agent new {agent}"));
    }
    node.ok("agent new scout");
    std::fs::create_dir(node.path().join("shared")).unwrap();
    std::fs::write(node.path().join("shared/map.txt"), "here").unwrap();
    let listed = node.ok("agent list");
    assert_eq!(listed.matches("\taway\t").count(), 2, "{listed}");

    let (mut scout, mut miner) = (Host::start(&node, "scout"), Host::start(&node, "miner"));
    let file = scout.ok("files", json!({ "send": "map.txt", "room": "agent.scout.out" }))["id"].clone();
    let sent = scout.ok("send", json!({ "to": "miner", "text": "dig", "files": [file], "key": "k" }));
    assert_eq!(scout.ok("send", json!({ "to": "miner", "text": "dig", "files": [file], "key": "k" })), sent);
    let result = miner.call("inbox", json!({ "wait_seconds": 30 }));
    assert!(result["content"][0]["text"].as_str().unwrap().contains("written by others"), "{result}");
    assert!(result["structuredContent"]["notice"].as_str().unwrap().contains("written by others"), "{result}");
    let task = result["structuredContent"]["messages"][0].clone();
    assert_eq!((&task["text"], &task["from"], &task["files"][0]), (&"dig".into(), &"scout".into(), &file));
    assert!(node.ok("agent list").contains("miner\talive\t"));

    // The first program ends before the task is done: the next one gets it, and sends the only answer.
    miner.end();
    let mut miner = Host::start(&node, "miner");
    let again = miner.ok("inbox", json!({ "wait_seconds": 30 }))["messages"][0].clone();
    assert_eq!((&again["id"], &again["deliveries"]), (&task["id"], &2.into()));
    miner.ok("files", json!({ "fetch": file, "name": "copy.txt" }));
    assert_eq!(std::fs::read_to_string(node.path().join("shared/copy.txt")).unwrap(), "here");
    miner.ok("done", json!({ "id": task["id"], "reply": "gold" }));
    assert_eq!(miner.ok("done", json!({ "id": task["id"], "reply": "silver" }))["replied"], "it was answered before");
    let answer = scout.ok("inbox", json!({ "wait_seconds": 30 }))["messages"][0].clone();
    assert_eq!((&answer["text"], &answer["thread"]), (&"gold".into(), &sent["thread"]));
    assert_eq!(scout.ok("history", json!({ "room": "agent.miner.out" }))["messages"], json!([]));

    std::thread::scope(|scope| {
        scope.spawn(|| {
            let question = miner.ok("inbox", json!({ "wait_seconds": 60 }))["messages"][0].clone();
            miner.ok("done", json!({ "id": question["id"], "reply": "42" }));
        });
        let answer = scout.ok("ask", json!({ "to": "miner", "text": "how deep?", "wait_seconds": 60 }));
        assert_eq!(answer["answer"]["text"], "42", "{answer}");
    });
    assert_eq!(scout.ok("inbox", json!({}))["messages"], json!([]), "the answer does not come again as a task");
    let late = scout.ok("ask", json!({ "to": "miner", "text": "and now?", "wait_seconds": 1 }));
    assert!(late["answer"].is_null() && late["thread"].is_string(), "{late}");
    miner.end();
    scout.end();
}

/// Adds a user with a profile of the same name.
fn add_person(node: &Node, name: &str) {
    let profile: Value = serde_json::from_str(&node.ok("profile show dev --json")).unwrap();
    node.ok(&format!("identity new {name} && u user add {name} --key {name}.pub"));
    let address = &profile["nodes"][0];
    node.ok(&format!("profile add {name} --identity {name}.identity --ca dev/n1/client-ca.crt --node {address}"));
}

#[test]
fn a_guest_gives_a_task_and_only_that_guest_reads_the_answer() {
    let node = Node::start();
    add_person(&node, "ann");
    node.ok("--profile ann whoami && u agent new scout");
    add_person(&node, "bob");
    let info: Value = serde_json::from_str(&node.ok("room info agent.scout.in --json")).unwrap();
    assert_eq!((&info["policy"]["encrypt"], &info["guests"]), (&true.into(), &true.into()));

    // The tasks are sent before the agent has ever run.
    add_uncertified(&node, "eve");
    node.ok("--profile eve pub agent.scout.in 'from eve' && u --profile bob pub agent.scout.in 'from bob'");
    let mut scout = Host::start(&node, "scout");
    let first = scout.next();
    let second = scout.next();
    assert_eq!((&first["text"], &first["from_unverified"]), (&"from eve".into(), &true.into()));
    assert_eq!((&second["from"], &second["from_unverified"]), (&"bob".into(), &Value::Null));
    scout.ok("done", json!({ "id": second["id"], "reply": "for bob" }));

    let read = |user: &str, room: &str| {
        node.shell(&format!("u --profile {user} sub {room} --from earliest --until-end --raw"))
    };
    assert_eq!(read("bob", "agent.scout.to.bob").out, "for bob");
    for (user, room) in [("ann", "agent.scout.to.bob"), ("bob", "agent.scout.in")] {
        assert!(read(user, room).err.contains("ROOM_NOT_FOUND"), "{user} in {room}");
    }
    assert!(node.ok("--profile bob agent list").contains("scout\talive\t"));
    assert_eq!(node.ok("--profile bob sub 'agent.>' --from earliest --until-end --raw"), "for bob");
    node.ok("--profile bob device add --out phone.identity");

    let asking = node.spawn(&["--profile", "ann", "agent", "ask", "scout", "how deep?"]);
    let question = scout.next();
    scout.ok("done", json!({ "id": question["id"], "reply": "42" }));
    assert_eq!(asking.wait_with_output().unwrap().stdout, b"42\n");
    scout.end();
}

#[test]
fn an_answer_goes_to_no_room_that_a_stranger_has_chosen() {
    let node = Node::start();
    node.ok("agent new scout");
    add_person(&node, "bob");
    // Bob has made neither room, and is a member of none.
    for room in ["agent.bob.in", "ops.private"] {
        node.ok(&format!("room create {room} && u room member add {room} scout"));
    }
    let mut scout = Host::start(&node, "scout");

    for task in ["salary?", r#"{"text":"say it","reply_to":"ops.private"}"#] {
        node.ok(&format!("--profile bob pub agent.scout.in '{task}'"));
        let id = scout.next()["id"].clone();
        let replied = scout.ok("done", json!({ "id": id, "reply": "answer" }))["replied"].clone();
        assert!(replied.as_str().unwrap().starts_with("agent.scout.to.bob/"), "{task}: {replied}");
    }

    node.ok("pub ops.private confidential");
    let id = scout.next()["id"].clone();
    node.ok("room remove ops.private --yes && u room create ops.private --plaintext");
    node.ok("room member add ops.private scout");
    assert_eq!(scout.call("done", json!({ "id": id, "reply": "secret" }))["isError"], true);
    assert_eq!(node.ok("sub ops.private --from earliest --until-end --raw"), "");
    scout.end();
}

#[test]
fn the_final_answer_follows_one_that_puts_the_task_off() {
    let node = Node::start();
    node.ok("agent new scout");
    let mut scout = Host::start(&node, "scout");
    let asking = node.spawn(&["agent", "ask", "scout", "how deep?"]);

    let id = scout.next()["id"].clone();
    scout.ok("done", json!({ "id": id, "outcome": "later", "reply": "digging" }));
    assert_eq!(scout.next()["id"], id);
    scout.ok("done", json!({ "id": id, "reply": "42" }));

    assert_eq!(asking.wait_with_output().unwrap().stdout, b"42\n");
    scout.end();
}

#[test]
fn a_person_hears_of_a_task_that_failed_without_a_reply() {
    let node = Node::start();
    node.ok("agent new scout");
    let mut scout = Host::start(&node, "scout");
    let asking = node.spawn(&["agent", "ask", "scout", "how deep?"]);

    let id = scout.next()["id"].clone();
    let replied = scout.ok("done", json!({ "id": id, "outcome": "failed" }))["replied"].clone();

    assert!(replied.as_str().unwrap().starts_with("agent.scout.to.alice/"), "{replied}");
    assert_eq!(asking.wait_with_output().unwrap().status.code(), Some(1));
    scout.end();
}

#[test]
fn a_work_queue_keeps_its_jobs_for_an_agent_that_has_never_run() {
    let node = Node::start();
    node.ok("agent new scout && u room create jobs --retain work && u consumer put jobs others");
    node.ok(
        "pub jobs earlier && u room member add jobs scout && u pub jobs dig && u consume jobs others --until-empty",
    );

    let mut scout = Host::start(&node, "scout");

    let taken = scout.ok("inbox", json!({}));
    assert_eq!([0, 1].map(|at| taken["messages"][at]["text"].clone()), ["earlier", "dig"], "{taken}");
    scout.end();
}

#[test]
fn a_work_queue_waits_only_for_an_agent_that_takes_its_jobs() {
    let node = Node::start();
    let waits = |room: &str| node.ok(&format!("consumer list {room} --all")).contains("scout\tinbox");
    node.ok("agent new scout && u room create read --retain work && u room member add read scout --role reader");
    node.ok("room create chat && u room member add chat scout");
    assert_eq!(["read", "chat"].map(waits), [false, false]);

    node.ok("room member role read scout member && u room update chat --retain work --yes");
    assert_eq!(["read", "chat"].map(waits), [true, true]);

    let mut scout = Host::with_options(&node, "scout", &["--inbox-only"]);
    scout.ok("inbox", json!({ "wait_seconds": 0 }));
    scout.end();
    node.ok("room create later --retain work && u room member add later scout");
    assert_eq!(["read", "chat", "later"].map(waits), [false, false, false]);
}

#[test]
fn an_agent_hears_of_tasks_that_retention_has_deleted() {
    let node = Node::start();
    node.ok("agent new scout && u room update agent.scout.in --retain-messages 1 --yes");
    node.ok("pub agent.scout.in lost && u pub agent.scout.in kept");
    until("the loss is counted", || {
        (node.shell("u check consumer agent.scout.in inbox").code == Some(1)).then_some(())
    });
    let mut scout = Host::start(&node, "scout");

    let taken = scout.ok("inbox", json!({}));

    assert_eq!(taken["messages"][0]["text"], "kept");
    assert!(taken["problems"][0].as_str().is_some_and(|problem| problem.contains("deleted")), "{taken}");
    scout.end();
}

#[test]
fn an_answer_is_no_job_of_a_work_queue() {
    let node = Node::start();
    node.ok("agent new scout && u room create jobs --retain work && u consumer put jobs others");
    node.ok("room member add jobs scout && u pub jobs dig");
    let mut scout = Host::start(&node, "scout");

    let id = scout.next()["id"].clone();
    scout.ok("done", json!({ "id": id, "reply": "gold" }));

    assert_eq!(node.ok("sub jobs --from earliest --until-end --raw"), "dig");
    assert_eq!(node.ok("sub agent.scout.to.alice --from earliest --until-end --raw"), "gold");
    scout.end();
}

#[test]
fn a_later_process_tells_the_task_of_a_removed_room_by_its_position() {
    let node = Node::start();
    node.ok("agent new scout && u room create ops && u room member add ops scout && u pub ops confidential");
    let mut scout = Host::start(&node, "scout");
    let first = scout.next();
    scout.end();
    node.ok("room remove ops --yes && u room create ops && u room member add ops scout && u pub ops public");
    let mut scout = Host::start(&node, "scout");
    let second = scout.next();
    assert_eq!(first["id"], second["id"]);

    let refused = scout.call("done", json!({ "id": first["id"], "position": first["position"], "reply": "secret" }));
    assert_eq!(refused["isError"], true);
    scout.end();
    let mut scout = Host::start(&node, "scout");
    scout.ok("done", json!({ "id": second["id"], "position": second["position"], "reply": "answer" }));

    assert_eq!(node.ok("sub ops --from earliest --until-end --raw").replace('\n', ""), "publicanswer");
    scout.end();
}

#[test]
fn a_task_in_the_place_of_an_unfinished_one_has_another_id() {
    let node = Node::start();
    node.ok("agent new scout && u room create ops && u room member add ops scout && u pub ops confidential");
    let mut scout = Host::start(&node, "scout");
    let first = scout.next()["id"].clone();

    node.ok(
        "room remove ops --yes && u room create ops --plaintext && u room member add ops scout && u pub ops public",
    );
    let second = scout.next()["id"].clone();

    assert!(second.as_str().unwrap().starts_with(&format!("{}@", first.as_str().unwrap())), "{second}");
    assert_eq!(scout.call("done", json!({ "id": first, "reply": "secret" }))["isError"], true);
    scout.ok("done", json!({ "id": second, "reply": "answer" }));
    assert_eq!(node.ok("sub ops --from earliest --until-end --raw").replace('\n', ""), "publicanswer");
    scout.end();
}

#[test]
fn a_question_does_not_get_the_answer_to_an_earlier_one_of_its_thread() {
    let node = Node::start();
    node.ok("agent new scout && u agent new miner");
    let mut scout = Host::start(&node, "scout");
    let mut miner = Host::start(&node, "miner");
    scout.ok("ask", json!({ "to": "miner", "text": "delete /tmp?", "thread": "t", "wait_seconds": 0 }));
    let first = miner.next();

    std::thread::scope(|scope| {
        scope.spawn(|| {
            let second = miner.next();
            miner.ok("done", json!({ "id": first["id"], "reply": "yes" }));
            miner.ok("done", json!({ "id": second["id"], "reply": "no" }));
        });
        let asked =
            scout.ok("ask", json!({ "to": "miner", "text": "delete /home?", "thread": "t", "wait_seconds": 60 }));
        assert_eq!(asked["answer"]["text"], "no", "{asked}");
    });
    assert_eq!(scout.next()["text"], "yes");
}

#[test]
fn a_follow_up_is_a_task_and_the_time_outside_a_room_has_none() {
    let node = Node::start();
    node.ok("agent new scout && u room create ops --plaintext && u room member add ops scout");
    node.ok("pub agent.scout.in restart");
    let mut scout = Host::start(&node, "scout");
    let id = scout.next()["id"].clone();
    scout.ok("done", json!({ "id": id, "reply": "which host?" }));

    node.ok("pub agent.scout.to.alice n1");
    let follow_up = scout.next();
    assert_eq!(follow_up["text"], "n1");
    scout.ok("done", json!({ "id": follow_up["id"] }));
    let mut send = |text| scout.ok("send", json!({ "to": "ops", "text": text, "key": "" }))["id"].clone();
    assert_ne!(send("first"), send("second"), "an empty key is no key");

    node.ok(
        "room member remove ops scout --yes && u pub ops outside && u room member add ops scout && u pub ops inside",
    );
    assert_eq!(scout.next()["text"], "inside");
}

#[test]
fn a_task_that_is_put_off_on_its_last_delivery_fails_openly() {
    let node = Node::start();
    node.ok("agent new scout && u --profile scout consumer put agent.scout.in inbox --deliveries-max 1");
    let mut scout = Host::start(&node, "scout");
    let asking = node.spawn(&["agent", "ask", "scout", "how deep?"]);

    let id = scout.next()["id"].clone();
    let note = scout.ok("done", json!({ "id": id, "outcome": "later" }))["note"].clone();

    assert!(note.as_str().unwrap().contains("used up its deliveries"), "{note}");
    assert_eq!(asking.wait_with_output().unwrap().status.code(), Some(1));
}

#[test]
fn a_user_with_an_unverified_or_uncertified_key_holds_up_no_new_agent() {
    let node = Node::start();
    add_person(&node, "ann");
    node.ok("room create team && u room member add team ann && u pub team hello");
    node.ok("--profile ann room create notes");
    // This device is not given the new key.
    let rekey = "UNIBUS_KEY_STORE=memory unibusctl user rekey ann --key new/ann.pub --yes";
    node.ok(&format!("identity new ann --out new && {rekey}"));
    add_uncertified(&node, "eve");

    let said = node.shell("u agent new scout");

    assert!(said.code == Some(0) && said.err.contains("eve cannot read agent.scout.out"), "{said:?}");
    assert!(said.err.contains("[USER_KEY_CHANGED] ann has another key"), "{said:?}");
    node.ok("--profile scout pub agent.scout.out ready");
}

#[test]
fn a_task_is_not_sent_if_the_trust_file_refuses_the_room_for_its_answer() {
    let node = Node::start();
    add_person(&node, "ann");
    node.ok("agent new scout");
    let allow_creators = |users: &[&str]| {
        let key_of = |user: &&str| {
            let info: Value = serde_json::from_str(&node.ok(&format!("user info {user} --json"))).unwrap();
            info["key_fingerprint"].clone()
        };
        let rule = json!({ "filter": ">", "creators": users.iter().map(key_of).collect::<Vec<_>>() });
        let trust = json!({ "format": "unibus.trust.v1", "encrypted": [rule] });
        std::fs::write(node.path().join("ann.trust"), trust.to_string()).unwrap();
    };
    allow_creators(&["alice"]);

    let said = node.shell("u --profile ann agent ask scout task");

    assert!(said.code == Some(4) && said.err.contains("nothing was created"), "{said:?}");
    assert_eq!(node.ok("--profile scout sub agent.scout.in --from earliest --until-end --raw"), "");

    assert!(said.err.contains("allow the keys of scout and ann"), "{said:?}");
    allow_creators(&["alice", "scout", "ann"]);
    let said = node.shell("u --profile ann agent ask scout task --wait 1s");
    assert!(said.err.contains("the task is stored"), "{said:?}");
}

#[test]
fn a_repeated_agent_new_names_the_readers_who_have_a_new_key() {
    let node = Node::start();
    add_person(&node, "ann");
    node.ok(
        "agent new scout && mkdir new && (cd new && u identity new ann) && u user rekey ann --key new/ann.pub --yes",
    );

    let said = node.shell("u agent new scout");

    assert!(said.code == Some(0) && said.err.contains("room member remove agent.scout.out ann"), "{said:?}");
}

#[test]
fn a_member_with_a_new_key_replaces_no_value_of_a_signed_room() {
    let node = Node::start();
    add_person(&node, "ann");
    node.ok("room create ops --plaintext --sign && u room member add ops ann && u --profile ann kv put ops mode old");
    node.ok("whoami && mkdir new && u identity new ann --out new && u user rekey ann --key new/ann.pub --yes && cp new/ann.identity ann.identity");

    for write in ["kv put ops mode new", "schedule put ops tick now --every 1h", "pub ops later --in 1h"] {
        let said = node.shell(&format!("u --profile ann {write}"));
        assert!(said.code == Some(4) && said.err.contains("has another key for ann"), "{said:?}");
    }
    assert_eq!(node.ok("kv get ops mode").trim(), "old");
}

#[test]
fn a_replaced_key_of_a_room_admin_deletes_nothing_until_the_room_accepts_it() {
    let node = Node::start();
    add_person(&node, "ann");
    node.ok("room create ops && u room member add ops ann --role admin && u pub ops kept && u kv put ops mode old");
    node.ok("schedule put ops tick now --every 1h && u consumer put ops w");
    node.ok("whoami && mkdir new && u identity new ann --out new && u user rekey ann --key new/ann.pub --yes");
    node.ok("whoami && cp new/ann.identity ann.identity");

    for deletion in [
        "room purge ops --before latest --yes",
        "room erase ops 2 --yes",
        "kv delete ops mode",
        "schedule remove ops tick",
        "consumer remove ops w --owner alice",
    ] {
        let said = node.shell(&format!("u --profile ann {deletion}"));
        assert!(said.code == Some(4) && said.err.contains("has another key for ann"), "{deletion}: {said:?}");
    }
    assert_eq!(node.ok("sub ops --from earliest --until-end --raw").trim(), "kept");

    let ann: Value = serde_json::from_str(&node.ok("--profile ann whoami --json")).unwrap();
    node.ok(&format!("device verify {} ann && u room member remove ops ann --yes", ann["device"]));
    node.ok("room member add ops ann --role admin && u --profile ann kv delete ops mode");
}

#[test]
fn a_user_who_may_only_send_tasks_changes_no_state_of_a_plaintext_inbox() {
    let node = Node::start();
    add_person(&node, "ann");
    node.ok("agent new scout --plaintext && u --profile scout kv put agent.scout.in note own");

    assert_eq!(node.shell("u --profile ann kv put agent.scout.in note other").code, Some(4));

    node.ok("--profile ann pub agent.scout.in task");
    assert_eq!(node.ok("--profile scout kv get agent.scout.in note").trim(), "own");
}

#[test]
fn a_new_agent_takes_no_profile_of_another_identity() {
    let node = Node::start();
    let refused = node.shell("u agent new dev");
    assert!(refused.err.contains("the profile dev exists"), "{refused:?}");
    assert!(node.ok("whoami").contains("alice"));
}

#[test]
fn chat_sends_all_its_input_although_its_output_is_closed() {
    let node = Node::start();
    node.ok("room create ops");
    node.shell("seq 30 | u chat ops | head -n 1");
    assert_eq!(node.ok("sub ops --from earliest --until-end --lines").lines().count(), 30);
}

#[test]
fn a_guest_continues_a_producer() {
    let node = Node::start();
    node.ok("agent new scout");
    add_person(&node, "bob");
    let publish = |words: &str| {
        node.shell(&format!("printf '%s\\n' {words} | u --profile bob pub agent.scout.in --lines --producer nightly"))
    };

    assert_eq!(publish("a b").code, Some(0));
    node.ok("pub agent.scout.in .");
    let again = publish("a b c");
    let other = publish("x y z w");

    assert_eq!(again.code, Some(0), "{again:?}");
    assert!(other.err.contains("ID_REUSED"), "{other:?}");
    assert_eq!(node.ok("sub agent.scout.in --from earliest --until-end --raw").replace('\n', ""), "ab.c");

    // The guest is shown nothing of the roster events and of the admin's message.
    let profile = Profile::load(&node.path().join("config/unibus/profiles/bob.json")).unwrap();
    let fetched = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let identity = Identity::load(&profile.identity).unwrap();
        let bus = Unibus::from_identity(identity, &profile.ca, profile.nodes).await.unwrap().keys_in_memory();
        bus.client().fetch("agent.scout.in".parse::<Subject>().unwrap(), 0, 100).await.unwrap()
    });
    let shown: Vec<_> = fetched.deliveries.iter().filter(|it| it.entry.is_some()).map(|it| it.sequence).collect();
    assert_eq!(shown, [2, 3, 5]);
}

#[test]
fn a_plaintext_agent_is_named_as_such_and_stays_so() {
    let node = Node::start();
    for flag in ["--plaintext", ""] {
        let said = node.shell(&format!("u agent new scout {flag}"));
        assert!(said.code == Some(0) && said.err.contains("the nodes can read its tasks"), "{said:?}");
    }
    assert!(!node.ok("room list 'agent.>'").contains("encrypted"));

    node.ok("pub agent.scout.in dig");
    let mut scout = Host::start(&node, "scout");
    assert_eq!(scout.next()["text"], "dig");
    scout.end();
}

#[test]
fn the_only_profile_stays_in_use() {
    let node = Node::start();
    let profile: Value = serde_json::from_str(&node.ok("profile show dev --json")).unwrap();
    let [identity, ca] = ["identity_file", "ca_file"].map(|name| &profile[name]);
    let add = format!("u profile add office --identity {identity} --ca {ca} --node {}", profile["nodes"][0]);

    let said = node.shell(&format!("export XDG_CONFIG_HOME=$PWD/desk; {add} && u agent new scout && u user list"));

    assert_eq!(said.code, Some(0), "{said:?}");
}

#[test]
fn agents_take_the_tasks_of_their_rooms_and_answer_there() {
    let node = Node::start();
    node.ok("agent new scout && u agent new miner && u room create team.chat && u pub team.chat before");
    let mut scout = Host::start(&node, "scout");
    assert_eq!(scout.ok("inbox", json!({}))["messages"], json!([]));
    node.ok("room member add team.chat scout && u room member add team.chat miner");
    node.ok("pub team.chat 'how are the disks?' --header unibus-thread:disks");

    let task = scout.next();
    assert_eq!((&task["id"], &task["thread"]), (&"team.chat/4".into(), &"disks".into()));
    scout.ok("done", json!({ "id": task["id"], "reply": "all fine" }));
    let chat =
        node.shell("printf '/react 5 +1\\n/reply 5 thanks\\n' | u chat team.chat --thread disks | cut -d' ' -f4,6-");
    assert_eq!(
        chat.out,
        "#4 how are the disks?\n#5 replies to #4: all fine\n#6 reacts to #5: +1\n#7 replies to #5: thanks\n"
    );

    // An agent's own answer, another's answer and the reaction are no tasks.
    assert_eq!(scout.next()["answers"], "team.chat/5");
    let mut miner = Host::start(&node, "miner");
    let tasks = miner.ok("inbox", json!({}));
    let ids: Vec<_> = tasks["messages"].as_array().unwrap().iter().map(|task| &task["id"]).collect();
    assert_eq!(ids, ["team.chat/4", "team.chat/7"]);

    node.ok("room member remove team.chat scout && u pub agent.scout.in alone");
    assert_eq!(scout.next()["text"], "alone");
    scout.end();
    miner.end();
}

#[test]
fn no_task_is_hoarded_or_hidden() {
    let node = Node::start();
    node.ok("agent new scout && for task in one two three; do u pub agent.scout.in $task; done");
    let mut first = Host::start(&node, "scout");
    let mut second = Host::start(&node, "scout");

    let taken = first.ok("inbox", json!({ "limit": "1" }));
    assert_eq!((&taken["messages"][0]["text"], &taken["more"]), (&"one".into(), &true.into()));
    assert!(first.ok("ask", json!({ "to": "agent.scout.out", "text": "?", "wait_seconds": 1.0 }))["answer"].is_null());
    let rest = second.ok("inbox", json!({}));
    assert_eq!((rest["messages"].as_array().unwrap().len(), &rest["more"]), (2, &false.into()));

    // The host may have dropped the first answer.
    assert_eq!(first.ok("inbox", json!({}))["unfinished"], json!([taken["messages"][0]["id"]]));

    // A cancellation crosses the answer.
    let cancel =
        json!({ "jsonrpc": "2.0", "method": "notifications/cancelled", "params": { "requestId": second.last } });
    second.write(&cancel.to_string());
    let again = first.next();
    assert_eq!((&again["text"], &again["deliveries"]), (&"two".into(), &Value::Null));
    first.end();
    second.end();
}

#[test]
fn history_keeps_the_newest_messages_and_names_the_others() {
    let node = Node::start();
    node.ok("agent new scout");
    let mut scout = Host::start(&node, "scout");
    let send = |_| scout.ok("send", json!({ "to": "scout", "text": "x".repeat(9_000) }))["id"].clone();
    let ids: Vec<Value> = (0..6).map(send).collect();

    let newest = scout.ok("history", json!({ "room": "agent.scout.in" }));
    assert_eq!((&newest["messages"][3]["id"], &newest["omitted"]["id"]), (&ids[5], &ids[0]));
    let oldest = scout.ok("history", json!({ "id": ids[0] }));
    assert_eq!((&oldest["messages"][0]["id"], &oldest["omitted"]["id"]), (&ids[0], &ids[4]));

    // An offset applies to the named message alone. Sequence 0 holds none.
    for (id, length) in [(&ids[0], 10), (&json!("agent.scout.in/0"), 9_000)] {
        let read = scout.ok("history", json!({ "id": id, "offset": 8_990, "limit": 1 }));
        assert_eq!(read["messages"][0]["text"], "x".repeat(length));
    }

    // Files alone are an answer too.
    let task = scout.next();
    let replied = scout.ok("done", json!({ "id": task["id"], "files": ["ops.files/42"] }))["replied"].clone();
    assert_eq!(scout.ok("history", json!({ "id": replied }))["messages"][0]["files"], json!(["ops.files/42"]));
    scout.end();
}

#[test]
fn a_host_that_errs_is_told_and_served_on() {
    let node = Node::start();
    node.ok("agent new scout");
    let mut host = Host::start(&node, "scout");
    let code = |answer: Value| answer["error"]["code"].as_i64();
    assert_eq!(code(host.say("{")), Some(-32_700));
    let half_emoji = host.say(r#"{"jsonrpc":"2.0","method":"ping","params":{"x":"\ud83d"},"id":7}"#);
    assert_eq!((half_emoji["id"].as_i64(), code(half_emoji)), (Some(7), Some(-32_700)));
    let id_last = format!(r#"{{"method":"ping","params":{{"x":"{}"}},"jsonrpc":"2.0","id":8}}"#, "x".repeat(5 << 20));
    assert_eq!(host.say(&id_last)["id"], 8);
    assert_eq!(code(host.say("[]")), Some(-32_600));
    assert_eq!(code(host.say(r#"{"jsonrpc":"2.0","id":1,"method":"resources/list"}"#)), Some(-32_601));
    let meta = json!({ "io.modelcontextprotocol/protocolVersion": "2099-01-01" });
    let future = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/list", "params": { "_meta": meta } });
    assert_eq!(code(host.say(&future.to_string())), Some(-32_022));
    let unknown = r#"{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"rm"}}"#;
    assert_eq!(code(host.say(unknown)), Some(-32_602));
    let long = format!(r#"{{"jsonrpc":"2.0","id":1,"method":"ping","params":{{"x":"{}"}}}}"#, "x".repeat(5 << 20));
    assert_eq!(code(host.say(&long)), Some(-32_600));
    let many = json!({ "jsonrpc": "2.0", "id": "many", "method": "ping", "params": { "x": vec![0; 10_000] } });
    let refused = host.say(&many.to_string());
    assert!(refused["id"] == "many" && refused["error"].to_string().contains("the limit is 10000"), "{refused}");
    for (tool, arguments, words) in [
        ("send", json!({ "to": "miner" }), "text: it is missing"),
        ("send", json!({ "to": "miner", "text": "x" }), "ROOM_NOT_FOUND"),
        ("send", json!({ "to": "miner", "txt": "x" }), "takes no \"txt\""),
        ("inbox", json!({ "wait_seconds": -1 }), "expected 0 to 600"),
        ("done", json!({ "id": "ops.log/1" }), "not a message in your inbox"),
        ("history", json!({ "id": "x" }), "team.secrets/42"),
        ("files", json!({ "fetch": "agent.scout.in/1", "name": "../x" }), "agent.scout.in"),
    ] {
        let result = host.call(tool, arguments);
        assert_eq!(result["isError"], true, "{result}");
        assert!(result["content"][0]["text"].as_str().unwrap().contains(words), "{tool}: {result}");
    }
    assert_eq!(host.say(r#"{"jsonrpc":"2.0","id":"a","method":"ping"}"#)["id"], "a");
    host.end();
}
