//! `user invite` and `join` against real nodes. Each invited person has a home of their own.

use unibus_host::files::PublicCard;

use crate::dev::{Dev, until};

/// A script that runs on the machine of an invited person.
fn at(machine: &str, script: &str) -> String {
    format!("export XDG_CONFIG_HOME=$PWD/{machine}/config XDG_DATA_HOME=$PWD/{machine}/data; {script}")
}

#[test]
fn one_token_makes_a_member_who_reads_and_writes_an_encrypted_room() {
    let dev = Dev::start();
    dev.ok("unibusctl room create team.chat && unibusctl room create ops.news --plaintext --sign");
    dev.ok("unibusctl user invite bob --room team.chat --room ops.news:reader > token");
    assert_eq!(dev.ok("wc -lw < token | tr -d ' '"), "11\n", "one line with one word");
    assert!(dev.ok("unibusctl user invitation list").starts_with("bob\topen\tadmin\t"));
    let said = dev.fails(&at("bob", "unibusctl join $(cat token)"), &[2]);
    assert!(said.contains("must not be an argument") && !said.contains("unibus-invitation"), "{said}");

    let joined = "joined as bob, invited by admin\nmember of team.chat\nreader of ops.news\n";
    assert_eq!(dev.ok(&at("bob", "fold -w 72 token | unibusctl join")), joined);
    dev.ok("echo welcome | unibusctl pub team.chat --lines");
    dev.ok(&at("bob", "echo thanks | unibusctl pub team.chat --lines"));
    assert_eq!(dev.read("team.chat"), "welcome\nthanks\n");
    assert_eq!(dev.ok(&at("bob", "unibusctl sub team.chat --from earliest --until-end --raw")), "welcome\nthanks\n");
    let trust = dev.ok("cat bob/config/unibus/clusters/*/bob.trust");
    assert!(trust.contains("team.chat") && trust.contains("ops.news") && trust.contains("\"admin\""), "{trust}");

    assert!(dev.fails(&at("thief", "unibusctl join token"), &[4]).contains("already used with another identity"));
    assert_eq!(dev.ok("find thief -type f"), "");
    assert!(dev.ok("unibusctl user invitation list").starts_with("bob\tused\t"));
    assert!(dev.ok("unibusctl audit tail").contains("user.join"));

    // A run that was killed before it heard any answer has left only the identity.
    dev.ok("find bob -type f ! -name bob.identity -delete");
    assert_eq!(dev.ok(&at("bob", "unibusctl join token")), joined);
    assert_eq!(dev.ok(&at("bob", "unibusctl join token")), joined);

    dev.ok("unibusctl room member remove team.chat bob --yes");
    assert!(dev.fails(&at("bob", "unibusctl join token"), &[1]).contains("not added to team.chat"));
}

#[test]
fn a_token_that_has_ended_makes_no_user() {
    let dev = Dev::single();
    dev.ok("unibusctl user invite bob > replaced && unibusctl user invite bob > withdrawn");
    assert!(dev.fails(&at("bob", "unibusctl join replaced"), &[4]).contains("replaced by a newer one"));
    dev.ok("unibusctl user invitation withdraw bob");
    assert!(dev.fails(&at("bob", "unibusctl join withdrawn"), &[4]).contains("withdrawn"));
    dev.ok("unibusctl user invite bob --expires 1s > expired");
    until("it has expired", || dev.ok("unibusctl user invitation list").starts_with("bob\texpired\t"));
    assert!(dev.fails(&at("bob", "unibusctl join expired"), &[4]).contains("has expired"));
    dev.fails("unibusctl user info bob", &[1]);

    assert!(dev.fails("unibusctl user invite admin", &[1]).contains("exists already"));
    assert!(dev.fails("unibusctl user invite bob --expires 31d", &[1]).contains("at most 30 days"));
    dev.ok("unibusctl room create team.board --forward-secret");

    dev.ok("unibusctl user invite bob --room team.board --new-clients-only > valid");
    assert!(dev.fails("unibusctl join valid --name dev", &[1]).contains("--name"));
    dev.ok(&at("bob", "unibusctl join valid"));
    dev.ok("echo hello | unibusctl pub team.board --lines");
    assert_eq!(dev.ok(&at("bob", "unibusctl sub team.board --from earliest --until-end --raw")), "hello\n");
}

#[test]
fn user_add_and_apply_refuse_an_invited_name() {
    let dev = Dev::single();
    dev.ok("unibusctl identity new bob");
    dev.ok("unibusctl user invite bob > token");
    let key = hex::encode(PublicCard::load(&dev.path().join("bob.pub")).unwrap().user_key);
    dev.file("org.toml", &format!("[users.bob]\nkey = \"{key}\"\n"));

    for command in ["user add bob --key bob.pub", "apply org.toml --dry-run", "apply org.toml"] {
        let said = dev.fails(&format!("unibusctl {command}"), &[1]);
        assert!(said.contains("unibusctl user invitation withdraw bob"), "{command}: {said}");
    }
    assert!(dev.ok("unibusctl user invitation list").starts_with("bob\topen\t"));

    dev.ok("unibusctl user invitation withdraw bob");
    assert_eq!(dev.ok("unibusctl apply org.toml"), "+ user bob: member\n");
}

#[test]
fn an_invited_member_reads_values_and_shared_history_with_nobody_online() {
    let dev = Dev::single();
    let write = |word: &str| {
        for room in ["shared", "closed"] {
            dev.ok(&format!("unibusctl kv put {room} {word} {word} && echo {word} | unibusctl pub {room} --lines"));
        }
    };
    dev.ok("unibusctl room create shared --share-history && unibusctl room create closed");
    write("before");
    dev.ok("unibusctl user invite bob --room shared > replaced");
    dev.ok("unibusctl user invite bob --room shared --room closed:reader > token");
    write("between");
    dev.ok("unibusctl service new gone --room shared --room closed && unibusctl user revoke gone");
    write("later");

    let said = dev.ok(&at("bob", "unibusctl join token 2>&1"));
    assert!(!said.contains("kv share"), "{said}");
    for room in ["shared", "closed"] {
        for word in ["before", "between", "later"] {
            assert_eq!(dev.ok(&at("bob", &format!("unibusctl kv get {room} {word}"))), word);
        }
    }
    let read = |room| dev.sh(&at("bob", &format!("unibusctl sub {room} --from earliest --until-end --raw"))).stdout;
    assert_eq!(read("shared"), b"before\nbetween\nlater\n");
    assert_eq!(read("closed"), b"");
}

#[test]
fn writers_give_up_the_keys_of_an_invitation_that_has_ended() {
    let dev = Dev::single();
    let resealed = || {
        let said: serde_json::Value = serde_json::from_str(&dev.ok("unibusctl kv reseal vault --json")).unwrap();
        said["keys"].clone()
    };
    dev.ok("unibusctl room create vault && unibusctl user invite bob --room vault && unibusctl kv put vault pin 1");
    assert_eq!(resealed(), 0);
    dev.ok("unibusctl user invitation withdraw bob");
    assert_eq!(resealed(), 1, "the value was encrypted for other readers");
    assert_eq!(resealed(), 0);
}
