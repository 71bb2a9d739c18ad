//! The pages of messages: the list, the search, the live tail and the conversation.

use std::io::BufReader;
use std::net::TcpStream;

use serde_json::Value;

use super::http::{Console, between, unescape};
use crate::node::{Node, read_until, until};

const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// The sequences of the rows in HTML, in their order.
fn sequences(html: &str) -> Vec<u64> {
    html.split("data-sequence=\"").skip(1).map(|rest| rest.split('"').next().unwrap().parse().unwrap()).collect()
}

/// The target of the link with this text.
fn link_to(html: &str, text: &str) -> Option<String> {
    let (before, _) = html.split_once(&format!("\">{text}</a>"))?;
    Some(unescape(before.rsplit_once("href=\"")?.1))
}

fn publish_numbers(node: &Node, room: &str, first: u64, last: u64) {
    let said = node.shell(&format!("seq -f 'Number %.0f.' {first} {last} | u pub {room} --lines"));
    assert_eq!(said.code, Some(0), "{}", said.err);
}

/// The live tail of a page, as its script follows it.
struct Tail {
    url: String,
    after: String,
    events: BufReader<TcpStream>,
}

impl Tail {
    fn of(console: &Console, page: &str) -> Self {
        let html = console.page(page);
        let attribute = |name: &str| unescape(between(&html, &format!("{name}=\""), "\"").unwrap());
        Self::connect(console, attribute("data-url"), attribute("data-after"))
    }

    fn connect(console: &Console, url: String, after: String) -> Self {
        let separator = if url.contains('?') { '&' } else { '?' };
        let mut events = console.stream(&format!("{url}{separator}after={after}"), &[]);
        read_until(&mut events, "data: \"live\"\n\n");
        Self { url, after, events }
    }

    /// The data of the next event, which must have this name. Events with the state are passed over.
    #[track_caller]
    fn next(&mut self, name: &str) -> Value {
        let event = until(name, || {
            Some(read_until(&mut self.events, "\n\n")).filter(|event| !event.starts_with("event: state"))
        });
        serde_json::from_str(event.strip_prefix(&format!("event: {name}\ndata: ")).expect(&event)).unwrap()
    }

    fn html(&mut self, name: &str) -> String {
        self.next(name)["html"].as_str().unwrap().into()
    }

    /// Reads the messages from `first` to `last`. Each must be either shown once and in order, or counted as skipped.
    fn expect(&mut self, mut first: u64, last: u64) {
        while first <= last {
            let event = self.next("rows");
            let rows = sequences(event["html"].as_str().unwrap());
            first += event["skipped"].as_u64().unwrap();
            assert_eq!(rows, (first..first + event["shown"].as_u64().unwrap()).collect::<Vec<_>>());
            assert!(rows.len() == 1_000 || (rows.len() < 1_000 && event["skipped"] == 0));
            first += rows.len() as u64;
            self.after = event["after"].as_str().unwrap().into();
        }
        assert_eq!(first, last + 1);
    }
}

#[test]
fn encrypted_messages_are_paged_searched_shown_and_erased() {
    let node = Node::start();
    node.ok("room create team");
    let console = Console::start(&node, &[]);
    let list = "rooms/team/messages";
    assert!(console.page(list).contains("No messages yet"));
    publish_numbers(&node, "team", 1, 120);

    let newest = console.page(list);
    assert_eq!(sequences(&newest), (71..=120).rev().collect::<Vec<_>>());
    let older = console.page(&link_to(&newest, "Older").unwrap());
    assert_eq!(sequences(&older), (21..=70).rev().collect::<Vec<_>>());
    assert_eq!(sequences(&console.page(&link_to(&older, "Newer").unwrap())), sequences(&newest));
    for from in ["earliest", "1", "2h"] {
        assert_eq!(sequences(&console.page(&format!("{list}?from={from}"))), (1..=50).rev().collect::<Vec<_>>());
    }
    assert!(console.page(&format!("{list}?from=%2312")).contains("data-sequence=\"12\" aria-current=\"true\""));
    assert_eq!(sequences(&console.page(&format!("{list}?from=4,711"))), sequences(&newest));
    assert!(console.get(&format!("{list}?from=soon")).expect(422).contains("expected a duration"));

    // The slices of a search neither overlap nor leave a gap.
    let mut found = Vec::new();
    let mut next = Some(format!("{list}?q=nUMBER"));
    while let Some(link) = next {
        let slice = console.page(&link);
        found.extend(sequences(&slice));
        next = link_to(&slice, "Continue");
        assert_eq!(next.is_none(), slice.contains("Searched the whole room. <strong>Found 120 messages."));
    }
    assert_eq!(found, (1..=120).rev().collect::<Vec<_>>());

    let json = format!("{{\"b\":\"{MARKUP}\",\"a\":[18446744073709551617]}}");
    console.act(list, "publish", &[("body", &json), ("header", &format!("trace:7f3a\r\nnote:{MARKUP}"))]);
    assert_eq!(node.ok("sub team --from 121 --until-end --raw"), json);
    let message = console.page(&format!("{list}/121"));
    assert!(unescape(&message).contains(&format!("{{\n  \"b\": \"{MARKUP}\",\n  \"a\": [\n    18446744073709551617")));
    assert!(message.contains("7f3a") && message.contains("encrypted, signature verified"));
    assert!(console.page(&format!("{list}/121?as=Hex")).contains("00000000  7b 22 62"));
    let by_header = console.page(&format!("{list}?q=trace:7F&in=headers"));
    assert_eq!(sequences(&by_header), [121]);
    assert!(sequences(&console.page(&format!("{list}?q=7f3a&in=content"))).is_empty());
    for html in [message, by_header, console.page(list), console.page(&format!("{list}?q=onerror"))] {
        assert!(html.contains("&lt;img") && !html.contains(MARKUP));
    }

    let binary: Vec<u8> = (0..1 << 20).map(|index| (index % 251) as u8).collect();
    std::fs::write(node.path().join("binary"), &binary).unwrap();
    node.ok("pub team < binary");
    assert!(console.page(&format!("{list}/122")).contains("Only the beginning is shown"));
    assert!(console.get(&format!("{list}/122/download")).bytes == binary);
    console.upload(&console.form(list, "blob-put"), &[], ("file", "<b>.html", &binary)).done();
    let download = link_to(&console.page(&format!("{list}?in=files")), "&lt;b&gt;.html").unwrap();
    let file = console.get(&download);
    assert_eq!(file.header("content-disposition"), "attachment; filename*=UTF-8''%3Cb%3E%2Ehtml");
    assert!(file.bytes == binary);

    let blind = Console::start(&node, &["--no-bodies"]);
    let mut tail = Tail::of(&blind, list);
    node.ok("pub team 'Number 0.' -H trace:7f3a");
    let pages = [list, &format!("{list}/121"), download.trim_end_matches("/download"), "rooms/team/conversation"];
    for html in pages.map(|page| blind.page(page)).into_iter().chain([tail.html("rows")]) {
        assert!(["Number ", "onerror", ">7f3a", ".html"].iter().all(|secret| !html.contains(secret)), "{html}");
    }
    let conversation = format!("rooms/team/tail?as=conversation&after={}", tail.after);
    for refused in [download, format!("{list}/121/download"), format!("{list}?q=7f3a"), conversation] {
        assert!(blind.get(&refused).expect(403).contains("--no-bodies"));
    }

    console.act_and_confirm(&format!("{list}/121"), "message-erase", &[], "team");
    assert!(console.get(&format!("{list}/121")).expect(422).contains("was erased"));
}

#[test]
fn a_tail_has_no_gap_and_says_why_it_ends() {
    let mut node = Node::start();
    node.ok("room create log --plaintext");
    let console = Console::start(&node, &[]);
    let mut tail = Tail::of(&console, "rooms/log/messages");
    publish_numbers(&node, "log", 1, 10_000);
    tail.expect(1, 10_000);

    // A hidden or paused tab closes its stream, and continues at its position.
    let Tail { url, after, .. } = { tail };
    publish_numbers(&node, "log", 10_001, 10_300);
    let mut tail = Tail::connect(&console, url, after);
    tail.expect(10_001, 10_300);

    node.stop();
    node.resume();
    publish_numbers(&node, "log", 10_301, 10_305);
    tail.expect(10_301, 10_305);

    node.ok("room remove log --yes");
    assert!(tail.html("end").contains("the room was removed"));

    // A member who has joined later is told why a message is unreadable, and is cut off by a revocation.
    node.ok("room create team && u pub team early && u user invite bob --room team > token");
    let joined = node.shell("XDG_CONFIG_HOME=$PWD/bob/config XDG_DATA_HOME=$PWD/bob/data u join token");
    assert_eq!(joined.code, Some(0), "{}", joined.err);
    let mut command = node.command("unibusctl");
    command.env("XDG_CONFIG_HOME", node.path().join("bob/config")).env("XDG_DATA_HOME", node.path().join("bob/data"));
    let bob = Console::of(command.arg("console"));
    let explained = node.shell("XDG_CONFIG_HOME=$PWD/bob/config XDG_DATA_HOME=$PWD/bob/data u explain team 1").out;
    assert!(explained.starts_with("cannot be read"), "{explained}");
    assert!(unescape(&bob.page("rooms/team/messages/1")).contains(explained.trim()));
    assert!(bob.page("rooms/team/messages?q=early").contains("cannot read the content of 1 message."));

    let mut tail = Tail::of(&bob, "rooms/team/messages");
    node.ok("user revoke bob --yes");
    assert!(tail.html("end").contains("revoked"));
}

#[test]
fn a_conversation_agrees_with_chat_and_ephemeral_rooms_are_live() {
    let node = Node::start();
    node.ok("room create team");
    node.ok("pub team 'how are the disks?' -H unibus-thread:disks");
    node.ok(r#"pub team '{"text": "from an agent", "thread": "disks", "files": ["ops.files/42"]}'"#);
    node.ok(&format!("pub team '{MARKUP}' -H $'unibus-thread:a\\nforged:1'"));
    let console = Console::start(&node, &[]);
    let all = "rooms/team/conversation";
    let thread = format!("{all}?thread=disks");
    let mut tail = Tail::of(&console, &thread);

    console.act(all, "say", &[("body", "elsewhere")]);
    console.act(&format!("{all}?reply=1"), "say", &[("body", "fine")]);
    assert_eq!(sequences(&tail.html("rows")), [5]);
    console.act(&format!("{all}?reply=2"), "say", &[("body", "thanks")]);
    console.act(&thread, "say", &[("body", "done")]);
    let chat = node.ok("chat team --thread disks");
    let said: Vec<_> = chat.lines().filter_map(|line| Some(line.split_once(" #")?.1)).collect();
    let expected = ["5 alice replies to #1: fine", "6 alice replies to #2: thanks", "7 alice: done"];
    assert_eq!(said[2..], expected);

    let shown = console.page(&thread);
    assert_eq!(sequences(&shown), [1, 2, 5, 6, 7]);
    assert!(shown.contains(">from an agent<") && shown.contains("href=\"rooms/ops.files/messages/42\""));
    assert!(shown.contains("replies to <a href=\"rooms/team/messages/2\">"));
    let with_file = console.upload(&console.form(&thread, "blob-put"), &[], ("file", "a %22b%22.txt", b"c")).done();
    assert!(with_file.contains("value=\"disks\"") && with_file.contains(">a &quot;b&quot;.txt</a>"), "{with_file}");
    let hostile = console.page(&format!("{all}?reply=3"));
    assert!(hostile.contains("cannot write in this thread") && !hostile.contains("do/say"));
    assert!(hostile.contains("&lt;img") && !hostile.contains(MARKUP));

    node.ok("room create rpc --ephemeral");
    let list = "rooms/rpc/messages";
    let mut tail = Tail::of(&console, list);
    console.act(list, "publish", &[("body", "passing by")]);
    assert!(tail.html("rows").contains("passing by"));

    let mut replier = node.spawn(&["reply", "rpc", "--count", "1", "--", "tr", "a-z", "A-Z"]);
    let mut errors = crate::node::errors_of(&mut replier);
    read_until(&mut errors, "answering in");
    assert!(console.act(list, "request", &[("body", "<i>shout")]).contains("&lt;I&gt;SHOUT"));
    assert!(replier.wait().unwrap().success());
}
