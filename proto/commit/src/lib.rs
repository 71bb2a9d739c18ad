//! A macro that expands to the git commit from which a program is built.
//!
//! This is a macro because a build script would recompile the whole node after every commit, and not only its `main`.
#![allow(clippy::disallowed_methods, reason = "runs inside the compiler")]

use std::path::Path;
use std::process::Command;

use proc_macro::TokenStream;

/// Placeholder that `git archive` replaces with the commit hash (`export-subst` in `.gitattributes`).
const ARCHIVED_COMMIT: &str = "$Format:%H$";
/// Number of hexadecimal digits in the abbreviated commit hash. The names of release packages use the same number.
const COMMIT_DIGITS: usize = 12;

/// Expands to the abbreviated commit as a `&'static str`, or to `"unknown commit"` if git cannot tell.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    let expansion = if ARCHIVED_COMMIT.starts_with('$') {
        commit_of_checkout()
    } else {
        Some(format!("{:?}", &ARCHIVED_COMMIT[..COMMIT_DIGITS]))
    };
    expansion.as_deref().unwrap_or("\"unknown commit\"").parse().expect("a Rust expression")
}

fn commit_of_checkout() -> Option<String> {
    // A copy of the sources inside another repository must not take that one's commit.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let commit = git(&["rev-parse", "HEAD"])?;

    // Cargo recompiles the caller when an included file changes, and every new commit changes one of these.
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    let names = ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref());
    let paths = names.filter_map(|name| git(&["rev-parse", "--path-format=absolute", "--git-path", name]));
    let existing = paths.filter(|path| Path::new(path).is_file());
    let includes: String = existing.map(|path| format!("const _: &[u8] = include_bytes!({path:?});")).collect();
    Some(format!("{{ {includes} {:?} }}", commit.get(..COMMIT_DIGITS)?))
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").current_dir(env!("CARGO_MANIFEST_DIR")).args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}
