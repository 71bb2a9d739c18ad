//! Parses the body or value argument of `pub`, `request`, `kv put` and `schedule put`, which may begin with a dash and
//! so look like an option.

use std::ffi::OsString;

use clap::error::ErrorKind;

use super::{Cli, Command, END_OF_OPTIONS, KvCommand, ScheduleCommand, quoting};

/// Replaces a value that looks like an option while the other arguments are parsed. No real argument contains a NUL
/// byte.
const PLACEHOLDER: &str = "\0";

/// Options that control how a message body or value is read: whether it is trimmed, and what `-` means.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct InputArgs {
    /// Remove line endings at the end of the input, such as the newline that `echo` adds, and a UTF-8 byte-order mark
    #[arg(long)]
    pub trim: bool,
    /// Keep a newline at the end of the input, which is the default, but without printing a warning
    #[arg(long, conflicts_with = "trim")]
    pub no_trim: bool,
    /// True if the value was given after `--`. The value `-` is then taken literally, and does not mean standard input.
    #[arg(skip)]
    pub is_literal: bool,
}

/// Returns the command's body or value argument and its input options; `None` if the command was given no such
/// argument.
fn value_argument(command: &mut Command) -> Option<(&mut String, &mut InputArgs)> {
    let (value, reading) = match command {
        Command::Publish(args) => (&mut args.body, &mut args.reading),
        Command::Request(args) => (&mut args.body, &mut args.reading),
        Command::Kv(KvCommand::Put(args)) => (&mut args.value, &mut args.reading),
        Command::Schedule(ScheduleCommand::Put(args)) => (&mut args.body, &mut args.reading),
        _ => return None,
    };
    Some((value.as_mut()?, reading))
}

/// Records whether the body or value, and the key of `kv put`, were given after `--`. They are the last positional
/// arguments, so the number of arguments after `--` tells.
pub(super) fn mark_literal_value(command: &mut Command, args: &[OsString]) {
    let literal_count = args.iter().skip_while(|arg| *arg != END_OF_OPTIONS).skip(1).count();
    if let Some((_, reading)) = value_argument(command) {
        reading.is_literal = literal_count > 0;
    }
    if let Command::Kv(KvCommand::Put(put)) = command {
        put.is_key_literal = literal_count > usize::from(put.value.is_some());
    }
}

/// Parses `args` again after clap has refused them, in case clap mistook a body or value for an option. A value that
/// cannot be an option is accepted. A value that could be a mistyped option is a usage error, and the error does not
/// quote the value.
pub(super) fn reparse_with_dashed_value(args: &[OsString], refused: clap::Error) -> Result<Cli, clap::Error> {
    let options = args.iter().take_while(|arg| *arg != END_OF_OPTIONS).enumerate();
    for (at, text) in options.filter_map(|(at, arg)| Some((at, arg.to_str()?))) {
        let is_misread = is_read_as_short_option(text, &refused);
        if !is_misread && !is_dashed_text(text) {
            continue;
        }
        let mut replaced = args.to_vec();
        replaced[at] = PLACEHOLDER.into();
        let Ok(mut cli) = Cli::parse(&replaced) else { continue };
        match value_argument(&mut cli.command) {
            Some(_) if is_misread => return Err(quoting::unexpected_argument_error("")),
            Some((value, _)) if value.as_str() == PLACEHOLDER => {
                text.clone_into(value);
                return Ok(cli);
            }
            _ => {}
        }
    }
    Err(refused)
}

/// Returns whether an argument begins with a dash but cannot be an option, not even a mistyped one, such as `-1
/// degrees` or `-----BEGIN KEY`.
fn is_dashed_text(text: &str) -> bool {
    let lacks_name = text.trim_start_matches('-').starts_with(|first: char| !first.is_ascii_alphabetic());
    text.starts_with('-') && lacks_name || text.starts_with("---") && text.contains(char::is_whitespace)
}

/// Returns whether clap may have failed because it read the start of `text` as the option `-h` or `-H`, as in `-hello`.
fn is_read_as_short_option(text: &str, refused: &clap::Error) -> bool {
    let Some(letters) = text.strip_prefix('-').map(|letters| letters.trim_start_matches('v')) else { return false };
    match refused.kind() {
        ErrorKind::DisplayHelp => letters.len() > 1 && letters.starts_with('h'),
        ErrorKind::ValueValidation => letters.len() > 1 && letters.starts_with('H'),
        _ => false,
    }
}
