//! Tests of agents: created in one step, and `unibusctl mcp` as a host uses it.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use serde_json::{Value, json};

use crate::node::Node;

/// A host with a model.
struct Host {
    process: Child,
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
    last: u64,
}

impl Host {
    fn start(node: &Node, agent: &str) -> Self {
        let mut command = node.command("unibusctl");
        command.args(["--profile", agent, "mcp", "--files", "shared"]).stdin(Stdio::piped()).stderr(Stdio::inherit());
        let mut process = command.spawn().unwrap();
        let (input, output) = (process.stdin.take(), BufReader::new(process.stdout.take().unwrap()));
        Self { process, input, output, last: 0 }
    }

    /// Writes a line and reads the answer.
    fn say(&mut self, line: &str) -> Value {
        self.input.as_mut().unwrap().write_all(format!("{line}\n").as_bytes()).unwrap();
        let mut answer = String::new();
        self.output.read_line(&mut answer).unwrap();
        serde_json::from_str(&answer).unwrap_or_else(|error| panic!("{line}: {error}: {answer}"))
    }

    fn call(&mut self, tool: &str, arguments: Value) -> Value {
        self.last += 1;
        let params = json!({ "name": tool, "arguments": arguments });
        let request = json!({ "jsonrpc": "2.0", "id": self.last, "method": "tools/call", "params": params });
        let answer = self.say(&request.to_string());
        assert_eq!(answer["id"], self.last, "{answer}");
        answer["result"].clone()
    }

    #[track_caller]
    fn ok(&mut self, tool: &str, arguments: Value) -> Value {
        let result = self.call(tool, arguments);
        assert_eq!(result["isError"], false, "{tool}: {result}");
        result["structuredContent"].clone()
    }

    /// The host closes standard input, and the program ends.
    fn end(mut self) {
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
    assert_eq!(
        scout
            .ok("send", json!({ "to": "miner", "text": "dig", "files": [file], "key": "k", "thread": sent["thread"] }))
            ["id"],
        sent["id"]
    );
    let result = miner.call("inbox", json!({ "wait_seconds": 30 }));
    assert!(result["content"][0]["text"].as_str().unwrap().contains("written by others"), "{result}");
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
    let late = scout.ok("ask", json!({ "to": "miner", "text": "and now?", "wait_seconds": 1 }));
    assert!(late["answer"].is_null() && late["thread"].is_string(), "{late}");
    miner.end();
    scout.end();
}

#[test]
fn a_host_that_errs_is_told_and_served_on() {
    let node = Node::start();
    node.ok("agent new scout");
    let mut host = Host::start(&node, "scout");
    let code = |answer: Value| answer["error"]["code"].as_i64();
    assert_eq!(code(host.say("{")), Some(-32_700));
    assert_eq!(code(host.say("[]")), Some(-32_600));
    assert_eq!(code(host.say(r#"{"jsonrpc":"2.0","id":1,"method":"resources/list"}"#)), Some(-32_601));
    let unknown = r#"{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"rm"}}"#;
    assert_eq!(code(host.say(unknown)), Some(-32_602));
    assert_eq!(code(host.say(&"x".repeat(5 << 20))), Some(-32_600));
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
