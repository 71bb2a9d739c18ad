//! Creates access tokens, and adds their hashes to the configuration file.

use std::fs;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;
use unibus_host::files::{PRIVATE_MODE, rewrite};
use unibus_host::input::text;
use unibus_proto::signed::sha256;
use unibus_proto::subject::SubjectFilter;
use zeroize::Zeroizing;

use super::config;
use crate::base::exit::{Failure, Result};
use crate::base::input::{CONFIG_BYTES_MAX, read_file};
use crate::base::output::Output;
use crate::operations::StateRights;
use crate::operations::state::rights::Right;

/// Creates an access token with the given rights, adds its hash to the configuration file at `path`, and prints the
/// token.
pub fn add_token(
    path: &Path,
    name: &str,
    publish: &[SubjectFilter],
    subscribe: &[SubjectFilter],
    state: &StateRights,
    out: Output,
) -> Result<()> {
    let state_rights: Vec<_> = Right::ALL.into_iter().filter(|right| !right.rooms(state).is_empty()).collect();
    if publish.is_empty() && subscribe.is_empty() && state_rights.is_empty() {
        return Err(Failure::usage(format!(
            "token {name}: the token would have no rights; add --publish, --subscribe, --read-keys, --write-keys, \
             --locks or --schedules with a filter"
        )));
    }
    let failed = |error| Failure::local(format!("write {}: {error}", path.display()));
    // The file itself is replaced, so commands that run at the same time take turns on its folder.
    let real = fs::canonicalize(path).or_else(|_| std::path::absolute(path)).map_err(failed)?;
    let folder = fs::File::open(real.parent().unwrap_or(&real)).map_err(failed)?;
    folder.lock().map_err(failed)?;
    let before = match read_file(path, CONFIG_BYTES_MAX).and_then(|bytes| Ok(text::decode(&bytes)?)) {
        Ok(written) => written.to_string(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            format!("listen = \"{}\"\n", config::LISTEN_DEFAULT)
        }
        Err(error) => return Err(Failure::local(format!("read {}: {error}", path.display()))),
    };
    let token = generate_token();
    let hash = hex::encode(sha256(token.as_bytes()));
    let list = |filters: &[SubjectFilter]| {
        let filters: Vec<_> = filters.iter().map(|filter| format!("\"{}\"", filter.as_str())).collect();
        format!("[{}]", filters.join(", "))
    };
    let end = if before.ends_with('\n') || before.is_empty() { "" } else { "\n" };
    let mut written = format!(
        "{before}{end}\n[[token]]\nname = \"{name}\"\nsha256 = \"{hash}\"\npublish = {}\nsubscribe = {}\n",
        list(publish),
        list(subscribe)
    );
    for right in state_rights {
        written += &format!("{} = {}\n", right.as_str(), list(right.rooms(state)));
    }
    // The file is written only if the gate would accept it.
    if written.len() > CONFIG_BYTES_MAX {
        let limit = CONFIG_BYTES_MAX >> 20;
        let message = format!("token {name}: {} would exceed the {limit} MiB limit", path.display());
        return Err(Failure::local(message).remedy("delete unused tokens from the file"));
    }
    config::Config::parse(path, &written)?;
    rewrite(path, written.as_bytes(), PRIVATE_MODE).map_err(failed)?;
    out.json_or_text("gate_token", || json!({ "name": name, "token": token.as_str() }), || token.to_string())?;
    out.hint(format!(
        "the token's hash was added to {}; the token itself is not stored\nnext: unibusctl gate --config {}",
        path.display(),
        path.display()
    ));
    Ok(())
}

/// Generates an access token from 256 random bits.
fn generate_token() -> Zeroizing<String> {
    let mut bytes = Zeroizing::new([0; 32]);
    crate::base::random::fill(&mut *bytes);
    Zeroizing::new(format!("ubg_{}", URL_SAFE_NO_PAD.encode(*bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gate::contents::FileCache;

    #[test]
    fn commands_that_run_at_once_keep_each_others_tokens() {
        let dir = tempfile::tempdir().unwrap();
        let path = &dir.path().join("gate.toml");
        let out = Output { json: true, strict: false, out_tty: false, err_tty: false };
        std::thread::scope(|scope| {
            for name in ["a", "b", "c", "d", "e", "f"] {
                scope.spawn(move || {
                    add_token(path, name, &["ops.>".parse().unwrap()], &[], &StateRights::default(), out).unwrap()
                });
            }
        });
        assert_eq!(config::Config::load(path, &mut FileCache::default()).unwrap().token.len(), 6);
    }

    #[test]
    fn a_token_does_not_make_the_file_too_large_for_the_gate() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gate.toml");
        let out = Output { json: true, strict: false, out_tty: false, err_tty: false };
        fs::write(&path, "#".repeat(CONFIG_BYTES_MAX)).unwrap();

        let refused = add_token(&path, "ci", &["ops".parse().unwrap()], &[], &StateRights::default(), out).unwrap_err();

        assert!(refused.message.contains("would exceed the 4 MiB limit"), "{refused:?}");
        assert!(config::Config::load(&path, &mut FileCache::default()).unwrap().token.is_empty());
    }

    #[test]
    fn tokens_are_added_and_only_their_hash_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gate.toml");
        let out = Output { json: true, strict: false, out_tty: false, err_tty: false };
        let all = ["ops.>".parse().unwrap()];
        add_token(&path, "ci", &all, &[], &StateRights::default(), out).unwrap();
        add_token(&path, "board", &[], &all, &StateRights::default(), out).unwrap();
        let config = config::Config::load(&path, &mut FileCache::default()).unwrap();
        let names: Vec<_> = config.token.iter().map(|token| &*token.name).collect();
        assert_eq!(names, ["ci", "board"]);
        let text = fs::read_to_string(&path).unwrap();
        assert!(!text.contains("ubg_"), "{text}");
        let again = add_token(&path, "ci", &all, &[], &StateRights::default(), out).unwrap_err();
        assert!(again.message.contains("two tokens"), "{again:?}");
        assert!(add_token(&path, "none", &[], &[], &StateRights::default(), out).is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), text, "a refused one changes nothing");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
