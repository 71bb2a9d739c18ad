//! The commands of `unibusctl` that pages show beside their actions.

use unibus_host::input::text::shell_word;

use crate::base::again::CommandLine;
use crate::session::Global;

/// A `unibusctl` command that the console shows as the terminal equivalent of a page or an action.
#[derive(Clone, Default)]
pub struct Command {
    /// The command's arguments, without the program name and the global options.
    pub words: Vec<String>,
    /// Whether the command reads standard input.
    pub has_input: bool,
}

impl Command {
    /// Creates a command from its arguments. The command does not read standard input.
    pub fn new(words: &[&str]) -> Self {
        Self { words: words.iter().map(|&word| word.to_owned()).collect(), ..Self::default() }
    }

    /// Formats the command in shell syntax, with `--profile` if the console was started with a profile.
    pub fn line(&self, global: &Global) -> String {
        let words: Vec<_> = self.words_with_profile(global).map(shell_word).collect();
        format!("unibusctl {}{}", words.join(" "), if self.has_input { " < FILE" } else { "" })
    }

    fn words_with_profile<'a>(&'a self, global: &'a Global) -> impl Iterator<Item = &'a str> {
        let profile = global.profile.iter().flat_map(|name| ["--profile", name]);
        profile.chain(self.words.iter().map(String::as_str))
    }

    /// Converts the command to the [`CommandLine`] that error messages quote when they advise running it again.
    pub fn to_repeatable_command_line(&self, global: &Global) -> CommandLine {
        CommandLine::of(std::iter::once("unibusctl").chain(self.words_with_profile(global)).map(Into::into))
    }
}
