//! Rebuilds the command line of this process with changed options, so that an error can suggest a command to run.

use std::ffi::OsString;

use unibus_host::input::text::shell_word;

/// Maximum length in bytes of a command line that is shown in full. A longer one is shown without its long arguments.
const COMMAND_BYTES_MAX: usize = 400;

/// The arguments of a `unibusctl` command, without the program's name. They can be edited and printed as a suggestion.
#[derive(Clone, Debug)]
pub struct CommandLine(Vec<String>);

impl CommandLine {
    /// Returns the command line with which this process was started.
    pub fn of_process() -> Self {
        Self::of(std::env::args_os())
    }

    /// Builds a command line from `arguments`, whose first element is the program's name.
    pub fn of(arguments: impl IntoIterator<Item = OsString>) -> Self {
        let arguments = arguments.into_iter().skip(1).map(|word| word.to_string_lossy().into_owned());
        Self(arguments.collect())
    }

    /// Sets `option` to `value`, replacing any earlier value of that option.
    pub fn with(self, option: &str, value: &str) -> Self {
        self.without(option).with_flag(option).with_flag(value)
    }

    /// Removes `option` and its value from the command line.
    pub fn without(mut self, option: &str) -> Self {
        let end = self.end_of_options();
        if let Some(at) = self.0[..end].iter().position(|word| word == option) {
            self.0.drain(at..end.min(at + 2));
        }
        let (end, joined) = (self.end_of_options(), format!("{option}="));
        if let Some(at) = self.0[..end].iter().position(|word| word.starts_with(&joined)) {
            self.0.remove(at);
        }
        self
    }

    /// Removes `flag`, an option without a value, from the command line.
    pub fn without_flag(mut self, flag: &str) -> Self {
        if let Some(at) = self.0[..self.end_of_options()].iter().position(|word| word == flag) {
            self.0.remove(at);
        }
        self
    }

    /// Adds `flag`, an option without a value, to the command line.
    pub fn with_flag(mut self, flag: &str) -> Self {
        let end = self.end_of_options();
        self.0.insert(end, flag.into());
        self
    }

    /// Returns the index of `--`, after which no argument is an option, or else the number of arguments.
    fn end_of_options(&self) -> usize {
        self.0.iter().position(|word| word == "--").unwrap_or(self.0.len())
    }

    /// Formats the command in shell syntax. A very long command is shortened, with a note that says so.
    pub fn line(&self) -> String {
        let words = self.0.iter().map(|word| shell_word(word));
        let line = std::iter::once("unibusctl".to_owned()).chain(words).collect::<Vec<_>>().join(" ");
        if line.len() <= COMMAND_BYTES_MAX {
            return line;
        }
        let is_short = |word: &&String| word.len() < 80;
        let words = self.0.iter().filter(is_short).map(|word| shell_word(word)).collect::<Vec<_>>().join(" ");
        format!("the same command as before, adding back the long arguments that are omitted here: unibusctl {words}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn again(words: &[&str]) -> CommandLine {
        CommandLine::of(std::iter::once("/usr/bin/unibusctl").chain(words.iter().copied()).map(OsString::from))
    }

    #[test]
    fn options_stand_before_the_data_and_only_once() {
        let line = again(&["pub", "a.b", "--lines"]).with("--from-line", "7").line();
        assert_eq!(line, "unibusctl pub a.b --lines --from-line 7");
        let line = again(&["pub", "--from-line", "7", "a.b", "--lines"]).with("--from-line", "9").line();
        assert_eq!(line, "unibusctl pub a.b --lines --from-line 9");
        let line = again(&["pub", "--from-line=7", "a.b", "--lines"]).with("--from-line", "9").line();
        assert_eq!(line, "unibusctl pub a.b --lines --from-line 9");
        let line = again(&["pub", "a.b", "--", "--from-line"]).with("--resume", "x").line();
        assert_eq!(line, "unibusctl pub a.b --resume x -- --from-line");
    }

    #[test]
    fn words_are_quoted_for_a_shell() {
        assert_eq!(again(&["pub", "a.b", "it's 1 $", ""]).line(), r"unibusctl pub a.b 'it'\''s 1 $' ''");
        let long = again(&["pub", "a.b", &"x ".repeat(900), "--json"]).line();
        assert!(long.len() < 200 && long.starts_with("the same command") && long.ends_with("pub a.b --json"), "{long}");
    }
}
