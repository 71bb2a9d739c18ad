//! The pages of users, invitations and rights, and the audit log.

use super::http::{Console, between};
use crate::node::Node;
use crate::trust::add_uncertified;

/// The output of the action whose result a page shows.
fn output(html: &str) -> &str {
    between(html, "<pre>", "</pre>").unwrap()
}

#[test]
fn a_user_is_invited_promoted_revoked_and_reinstated() {
    let node = Node::start();
    node.ok("room create team.chat");
    let console = Console::start(&node, &[]);

    console.act("people", "user-invite", &[("handle", "carol")]);
    console.act("invitations", "invitation-withdraw", &[]);
    assert_eq!(node.ok("user invitation list"), "");
    let invited = console.act("invitations", "user-invite", &[("handle", "bob"), ("room", "team.chat:reader")]);
    let token = output(&invited);
    let html = console.page("invitations");
    assert!(html.contains(">open<") && html.contains("team.chat") && !html.contains(token), "{html}");
    std::fs::write(node.path().join("token"), token).unwrap();
    let at_bob = "export XDG_CONFIG_HOME=$PWD/bob/config XDG_DATA_HOME=$PWD/bob/data;";
    let joined = node.shell(&format!("{at_bob} u join token >&2 && u whoami --json"));
    assert_eq!(joined.code, Some(0), "{}", joined.err);
    let [device, fingerprint] =
        ["device", "key_fingerprint"].map(|name| between(&joined.out, &format!("\"{name}\":\""), "\"").unwrap());
    assert!(console.page("invitations").contains(">used<"));
    let html = console.page("people/bob");
    assert!([device, fingerprint, "rooms/team.chat/members", ">reader<"].iter().all(|it| html.contains(it)), "{html}");
    assert!(!html.contains("do/device-revoke"), "{html}");
    assert!(html.contains(">certified<") && !html.contains("do/device-verify"), "{html}");

    let created = console.act("people", "service-new", &[("name", "billing"), ("room", "team.chat")]);
    std::fs::write(node.path().join("bundle"), output(&created)).unwrap();
    let listed = node.shell("chmod 600 bundle && UNIBUS_CREDENTIALS_FILE=bundle u room list");
    assert!(listed.out.starts_with("team.chat\tmember"), "{listed:?}");
    assert!(between(&console.page("people"), "people/billing", "</tr>").unwrap().contains(">service<"));

    let mut command = node.command("unibusctl");
    command.env("XDG_CONFIG_HOME", node.path().join("bob/config")).env("XDG_DATA_HOME", node.path().join("bob/data"));
    let of_bob = Console::of(command.arg("console"));
    for page in ["people", "people/alice", "invitations", "rights"] {
        let html = of_bob.page(page);
        assert!(html.contains("Only admins of the cluster") && !html.contains("do/user-"), "{html}");
    }
    assert!(of_bob.get("audit").expect(403).contains("FORBIDDEN"));

    console.act("people/bob", "user-role", &[("role", "admin")]);
    assert!(node.ok("user list").contains("bob\tadmin\tactive"));
    let revoked = console.act_and_confirm("people/bob", "user-revoke", &[], "bob");
    assert!(revoked.contains("in effect on every node"), "{revoked}");
    assert!(node.ok("user list").contains("bob\tadmin\trevoked"));
    assert!(of_bob.get("people").expect(403).contains("revoked"));
    console.act("people/bob", "user-reinstate", &[]);
    assert!(node.ok("user list").contains("bob\tadmin\tactive"));

    let laptop = node.ok("device add --out laptop.identity");
    console.act_and_confirm("people/alice", "device-revoke", &[], &laptop[..4]);
    assert!(node.ok("device list").contains(&format!("{}\trevoked", laptop.trim())));
    assert!(console.get("people/nobody").expect(404).contains("USER_NOT_FOUND"));
}

#[test]
fn a_name_that_is_invited_or_taken_gets_no_service_and_no_agent() {
    let node = Node::start();
    node.ok("identity new bob --out elsewhere && u user add bob --key elsewhere/bob.pub && u user invite dave");
    let console = Console::start(&node, &[]);

    for (page, action) in [("people", "service-new"), ("agents", "agent-new")] {
        let refusal = |name| console.submit(&console.form(page, action), &[("name", name)]).expect(422);
        assert!(refusal("dave").contains("unibusctl user invitation withdraw dave"), "{action}");
        assert!(refusal("bob").contains("ALREADY_EXISTS"), "{action}");
    }

    assert!(["bob.identity", "dave.identity"].iter().all(|file| !node.path().join(file).exists()));
    node.ok("user invitation withdraw dave");
    console.act("people", "service-new", &[("name", "dave")]);
}

#[test]
fn a_secret_is_shown_once_for_each_submission() {
    let node = Node::start();
    let console = Console::start(&node, &[]);

    for (action, field, name) in [("service-new", "name", "billing"), ("user-invite", "handle", "bob")] {
        let form = console.form("people", action);
        let link = console.submit_without_following(&form, &[(field, name)]);
        let shown = console.page(&link);
        let reloaded = console.page(&link);
        assert!(reloaded.contains("shown only once") && !reloaded.contains(output(&shown)), "{reloaded}");

        // After a double click, the browser keeps only the second page.
        assert_eq!(output(&console.submit(&form, &[(field, name)]).done()), output(&shown));
    }
}

#[test]
fn an_admin_is_not_advised_to_ask_an_admin() {
    let node = Node::start();
    node.ok("room create notes --private");
    let console = Console::start(&node, &[]);

    let of_room = console.submit(&console.form("rooms/notes/members", "member-role"), &[("role", "reader")]);
    let of_root = console.submit(&console.form("people/recovery", "user-role"), &[("role", "member")]);

    for (answer, remedy) in [(of_room, "make another member admin first"), (of_root, "replace the root first")] {
        let html = answer.expect(403);
        assert!(html.contains(remedy) && !html.contains("ask an admin"), "{html}");
    }
}

#[test]
fn an_uncertified_key_is_verified_by_a_device_id() {
    let node = Node::start();
    add_uncertified(&node, "eve");
    let whoami = node.ok("--profile eve whoami --json");
    let device = between(&whoami, "\"device\":\"", "\"").unwrap();
    let console = Console::start(&node, &[]);

    assert!(console.act("people/eve", "device-verify", &[("id", device)]).contains(">verified<"));
}

#[test]
fn rights_are_changed_and_explained_and_the_audit_log_has_the_changes() {
    let node = Node::start();
    node.ok("identity new bob");
    node.ok("user add bob --key bob.pub");
    node.ok("room create ops.log --plaintext");
    let console = Console::start(&node, &[]);

    let can_bob = "rights?as=bob&right=publish&subject=ops.log";
    let html = console.page(can_bob);
    assert!(html.contains("<strong>No</strong>") && html.contains("unibusctl grant add bob publish ops.log"), "{html}");
    assert!(html.contains("unibusctl auth can-i publish ops.log --as bob"), "{html}");
    node.ok("room create ops.secret");
    let html = console.page("rights?as=bob&right=subscribe&subject=ops.secret");
    assert!(html.contains("unibusctl room member add ops.secret bob"), "a grant opens no encrypted room: {html}");
    console.act("people/bob", "grant-add", &[("rights", "publish,subscribe"), ("filter", "ops.>")]);
    assert!(console.page(can_bob).contains("<strong>Yes</strong>"));
    console.act("people/bob", "grant-remove", &[("rights", "publish")]);
    assert_eq!(node.ok("grant list bob"), "bob\tsubscribe\tops.>\n");
    let html = console.page("rights?right=publish&subject=%22%3E%3Cb%3E");
    assert!(html.contains("notice bad") && !html.contains("<b>"), "{html}");

    console.act("rights", "plaintext-forbid", &[("except", "metrics.>\r\nops.log")]);
    assert_eq!(node.ok("policy show"), "plaintext rooms are forbidden, except metrics.>, ops.log\n");
    console.act("rights", "plaintext-allow", &[]);
    assert_eq!(node.ok("policy show"), "plaintext rooms are allowed\n");

    let add = console.form("rights", "grant-add");
    for number in 0..55 {
        console.submit(&add, &[("principal", "bob"), ("rights", "publish"), ("filter", &format!("t{number}"))]).done();
    }
    let grants = |page| console.page(page).matches("do/grant-remove").count();
    assert_eq!(
        (grants("rights"), grants("rights") + grants("rights?skip=50")),
        (50, node.ok("grant list").lines().count())
    );

    let head: u64 = node.ok("audit tail --count 1").split('\t').next().unwrap().parse().unwrap();
    let sequences = |html: &str| -> Vec<u64> {
        let cells = html.split("<td class=\"number muted\">").skip(1);
        cells.map(|cell| cell.split('<').next().unwrap().parse().unwrap()).collect()
    };
    let newest = console.page("audit");
    let older = format!("audit?until={}", head - 50);
    assert!(newest.contains(&older) && newest.contains("t54"), "{newest}");
    let oldest = console.page(&older);
    assert_eq!([sequences(&newest), sequences(&oldest)].concat(), (1..=head).rev().collect::<Vec<_>>());
    assert!(oldest.contains("ops.&gt;") && !oldest.contains(">Older<"), "{oldest}");

    let reader = Console::start(&node, &["--read-only"]);
    assert!(reader.act("audit", "audit-verify", &[]).contains(&format!("intact up to entry {head},")));
}
