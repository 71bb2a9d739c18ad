//! The cluster's policies, `check posture`, and signed rooms, against real nodes.

use crate::dev::Dev;

#[test]
fn a_cluster_that_forbids_plaintext_is_still_checked_and_measured() {
    let dev = Dev::start();
    dev.ok("unibusctl room create earlier --plaintext");
    let said = dev.fails("unibusctl policy plaintext forbid --except 'public.>'", &[0]);
    assert!(said.contains("1 room from before the policy: earlier"), "{said}");
    assert_eq!(dev.ok("unibusctl policy show"), "plaintext rooms are forbidden, except public.>\n");
    assert!(dev.fails("unibusctl status --wait", &[0]).contains("policy: plaintext rooms are forbidden"));
    assert!(dev.ok("unibusctl audit tail").contains("policy.plaintext"));

    assert!(dev.fails("unibusctl room create ops.log --plaintext", &[4]).contains("forbids plaintext rooms"));
    dev.file("org.toml", "[rooms.\"ops.log\"]\nencrypted = false\n");
    for apply in ["unibusctl apply org.toml --dry-run 2>&1", "unibusctl apply org.toml 2>&1"] {
        assert!(dev.ok(&format!("{apply}; [ $? = 3 ]")).contains("forbids plaintext rooms"));
    }
    assert!(dev.fails("unibusctl agent new clerk --plaintext", &[4]).contains("omit --plaintext"));
    assert!(!dev.ok("unibusctl user list; ls").contains("clerk"));
    dev.ok("unibusctl room create public.news --plaintext && unibusctl pub earlier still-works");

    dev.ok("unibusctl check --warn 60s --critical 60s");
    dev.ok("unibusctl check --loop --for 1s --warn 60s --critical 60s");
    dev.ok(
        "unibusctl bench publish --publishers 1 --in-flight 1 --warmup 0s --for 1s && unibusctl bench rooms --rooms 2",
    );

    let posture = dev.ok("unibusctl check posture; [ $? = 1 ]");
    let lines: Vec<&str> = posture.lines().collect();
    assert!(lines[0].starts_with("WARNING: 3 of 3 nodes refuse strangers; "), "{posture}");
    assert_eq!(lines[1..], ["earlier: plaintext, against the policy", "public.news: plaintext"]);
    dev.ok("unibusctl room remove earlier --yes && unibusctl check posture");

    dev.ok("unibusctl policy plaintext allow && unibusctl room create ops.log --plaintext");
}

#[test]
fn a_signed_room_works_like_any_other_and_survives_export_and_apply() {
    let dev = Dev::single();
    dev.ok("unibusctl room create releases --plaintext --sign");
    dev.ok("for run in 1 2; do seq 2 | unibusctl pub releases --lines --producer import || exit; done");
    dev.ok(
        "for run in 1 2; do echo 3 | unibusctl pub releases --lines --id third -H unibus-signature:mine || exit; done",
    );
    assert_eq!(dev.read("releases"), "1\n2\n3\n");
    assert!(!dev.ok("unibusctl sub releases --from earliest --until-end --json").contains("unibus-signature"));
    assert!(dev.ok("unibusctl explain releases 1").contains("was signed for this room"));
    dev.ok("unibusctl consumer put releases work --from earliest");
    assert_eq!(dev.ok("unibusctl consume releases work --until-empty --lines"), "1\n2\n3\n");
    dev.ok("seq 99999 > file && unibusctl blob get $(unibusctl blob put releases file) --out copy && cmp file copy");

    let exported = dev.ok("unibusctl export | tee org.toml");
    assert!(exported.contains("signed = true"), "{exported}");
    dev.ok("sed 's/signed = true/signed = false/' org.toml > unsigned.toml");
    assert!(dev.ok("unibusctl apply unsigned.toml 2>&1; [ $? = 3 ]").contains("`signed` cannot be changed"));
    dev.ok("unibusctl room remove releases --yes && unibusctl apply org.toml");
    assert_eq!(dev.ok("unibusctl export"), exported);
    dev.ok("echo again | unibusctl pub releases --lines");
    assert_eq!(dev.read("releases"), "again\n");
}
