//! Keeps secrets and long values out of usage errors, which end up in the logs of scripts.

use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::command;
use crate::base::redact::is_credential;

/// Maximum length, in characters, of a value that an error quotes in full.
const QUOTED_CHARS_MAX: usize = 60;
/// The commands that take a message body or a value as an argument, as they appear in a usage line.
const COMMANDS_WITH_VALUE: [&str; 4] = [" pub ", " request ", " kv put ", " schedule put "];

/// Rewrites a clap error so that it quotes no credentials, no message body or value, and at most the beginning of any
/// other long argument.
pub(super) fn redact_error(mut error: clap::Error) -> clap::Error {
    let text = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let argument = text(ContextKind::InvalidArg);
    let value = text(ContextKind::InvalidValue);
    let usage = text(ContextKind::Usage);

    let takes_value = COMMANDS_WITH_VALUE.iter().any(|name| usage.contains(name)) && !usage.contains(" bench ");
    if error.kind() == ErrorKind::UnknownArgument && (takes_value || !is_quotable(&argument)) {
        let tip = match text(ContextKind::SuggestedArg) {
            similar if similar.is_empty() => similar,
            similar => format!("  tip: a similar option exists: '{similar}'\n\n"),
        };
        return unexpected_argument_error(&format!("{tip}{usage}\n\n"));
    }

    if is_credential(&value) || is_credential(&text(ContextKind::InvalidSubcommand)) {
        let expected = if argument.is_empty() { "a command" } else { &argument };
        let message = format!(
            "found credentials, which are not shown, expected {expected}; a bundle belongs in UNIBUS_CREDENTIALS"
        );
        return command().error(error.kind(), message);
    }

    if value.chars().count() > QUOTED_CHARS_MAX {
        let short: String = value.chars().take(QUOTED_CHARS_MAX).chain("...".chars()).collect();
        error.insert(ContextKind::InvalidValue, ContextValue::String(short));
    }
    error
}

/// Builds an "unexpected argument" error that does not quote the argument, which may be a secret. `advice` is inserted
/// before the last line, and must be empty or end with a blank line.
pub(super) fn unexpected_argument_error(advice: &str) -> clap::Error {
    let message = format!(
        "unexpected argument, which is not shown because it may be a secret; check the options, quote a value with \
         spaces, and put -- before a value that begins with a dash\n\n{advice}For more information, try '--help'.\n"
    );
    clap::Error::raw(ErrorKind::UnknownArgument, message)
}

/// Returns whether an argument is a single short line, like a name or a mistyped option, and so may be quoted.
fn is_quotable(argument: &str) -> bool {
    argument.len() <= QUOTED_CHARS_MAX && !argument.contains('\n')
}
