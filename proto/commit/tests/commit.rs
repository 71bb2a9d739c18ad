//! Checks the commit that `--version` names. `cargo programs` builds this test, so it needs no dependencies.

use std::process::Command;

#[test]
fn a_checkout_names_the_commit_that_git_has_checked_out() {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").current_dir(env!("CARGO_MANIFEST_DIR")).args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    };
    let named = unibus_commit::commit!();

    match git(&["ls-files", "--error-unmatch", "Cargo.toml"]).and(git(&["rev-parse", "HEAD"])) {
        Some(head) => assert_eq!(named, &head[..12]),
        // The sources are a copy, or come from `git archive`.
        None => assert!(named == "unknown commit" || u64::from_str_radix(named, 16).is_ok(), "{named}"),
    }
}
