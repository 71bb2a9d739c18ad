//! Tests of `export` and `apply` against three real nodes.

use crate::dev::Dev;

const WANTED: &str = r#"
[grants.bob]
"agent.bob.*" = ["publish"]

[rooms."ops.log"]
encrypted = false
retain_age = "7d"
retain_work = true
members = { admin = "admin", bob = "reader" }
consumers.workers = { from_earliest = true, ack_wait = "5m" }

[rooms."team.secrets"]
members = { bob = "member" }
"#;

#[test]
fn a_cluster_becomes_what_a_file_says() {
    let dev = Dev::start();
    dev.ok("unibusctl identity new bob && unibusctl user add bob --key bob.pub && unibusctl export > users.toml");
    dev.file("wanted.toml", WANTED);
    let plan = dev.ok("unibusctl apply wanted.toml --dry-run");
    assert_eq!(plan.lines().count(), 6, "{plan}");
    assert_eq!(dev.ok("unibusctl room list"), "", "a plan changes nothing");
    assert_eq!(dev.ok("unibusctl apply wanted.toml"), plan);
    assert_eq!(dev.ok("unibusctl apply wanted.toml"), "", "the second time there is nothing to do");
    assert_eq!(dev.ok("unibusctl room member list ops.log | cut -f1,2"), "admin\tadmin\nbob\treader\n");
    assert_eq!(dev.ok("unibusctl consumer list ops.log | cut -f1,2"), "workers\t0\n");

    dev.ok("unibusctl export > all.toml");
    assert_eq!(dev.ok("unibusctl apply all.toml --remove users,grants,rooms,members,consumers,messages"), "");

    dev.ok("sed -i 's/, bob = \"reader\"//' wanted.toml");
    assert_eq!(dev.ok("unibusctl apply wanted.toml"), "", "members stay unless their removal is asked for");
    let removed = dev.ok("unibusctl apply wanted.toml --remove members");
    assert_eq!(removed, "- member bob of room ops.log\n");

    let more = dev.ok("sed '/retain_work/d' wanted.toml > more.toml && unibusctl apply more.toml");
    assert_eq!(more, "~ room ops.log: 7d\n");
    assert_eq!(dev.ok("unibusctl apply wanted.toml"), "", "finished messages would go");
    let fewer = dev.ok("unibusctl room update ops.log --retain work");
    assert_eq!(fewer, "ops.log\tuntil acknowledged, 7d\n");

    for (change, code, words) in [
        ("s/bob = \"member\"/eve = \"member\"/", 1, "user eve"),
        ("s/7d/seven/", 2, "seven"),
        ("s/retain_age/retain_days/", 2, "retain_days"),
    ] {
        dev.ok(&format!("sed '{change}; s/agent.bob/agent.other/' wanted.toml > wrong.toml"));
        let said = dev.fails("unibusctl apply wrong.toml", &[code]);
        assert!(said.contains(words) && said.contains("nothing was changed"), "{said}");
    }
    assert_eq!(dev.ok("unibusctl grant list bob"), "bob\tpublish\tagent.bob.*\n");
    dev.ok("sed 's/encrypted = false/encrypted = true/' wanted.toml > other.toml");
    assert!(dev.fails("unibusctl apply other.toml", &[3]).contains("make another room"));
}

#[test]
fn a_revoked_user_is_reinstated_only_by_name() {
    let dev = Dev::start();
    dev.ok("unibusctl identity new bob && unibusctl user add bob --key bob.pub && unibusctl export > org.toml");
    dev.ok("unibusctl user revoke bob --yes");
    let status = || dev.ok("unibusctl user list | grep ^bob | cut -f3");

    for flags in ["", "--yes --remove users", "--reinstate admin"] {
        let said = dev.fails(&format!("unibusctl apply org.toml {flags}"), &[3]);
        assert!(said.contains("--reinstate bob"), "{said}");
    }
    dev.fails("unibusctl apply org.toml --reinstate bob,nobody", &[2]);
    assert!(dev.fails("unibusctl user add bob --key bob.pub", &[0]).contains("unibusctl user reinstate bob"));
    assert_eq!(status(), "revoked\n");

    assert_eq!(dev.ok("unibusctl apply org.toml --reinstate bob"), "+ access of user bob\n");
    assert_eq!(status(), "active\n");
}
