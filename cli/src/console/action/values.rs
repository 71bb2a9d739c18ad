//! Holds the values of a form, parses them, and builds the equivalent command.

use std::collections::BTreeMap;
use std::fmt::Display;

use bytes::Bytes;
use unibus_host::input::text;

use super::Action;
use super::field::{Control, Field, PassedAs};
use crate::base::exit::{Failure, Result};
use crate::console::command::Command;

/// Prefix of a field's name in links and forms that marks its value as fixed, that is, not editable by the user.
pub const FIXED_PREFIX: &str = "fixed.";

/// The values of a form's fields. A fixed value is set by the page, and the user cannot edit it.
#[derive(Clone, Default)]
pub struct Values {
    /// The text of each field, by field name. The names of fixed values have the prefix [`FIXED_PREFIX`].
    pub(super) texts: BTreeMap<String, String>,
    /// Name and content of the uploaded file.
    pub(super) file: Option<(String, Bytes)>,
    /// Whether the operation should only report what it would do.
    pub is_dry_run: bool,
}

impl Values {
    /// Returns the value of the field `name`: the value that the page has fixed, or else the user's text with spaces
    /// trimmed, or else an empty string.
    pub fn get(&self, name: &str) -> &str {
        self.fixed_value(name).or_else(|| self.texts.get(name).map(|text| text.trim())).unwrap_or_default()
    }

    /// Parses a field that must have a value.
    pub fn required<T, E: Display>(&self, name: &str, parser: impl Fn(&str) -> std::result::Result<T, E>) -> Result<T> {
        self.optional(name, parser)?.ok_or_else(|| invalid_value_error(name, "a value is required"))
    }

    /// Parses a field that may be empty.
    pub fn optional<T, E: Display>(
        &self,
        name: &str,
        parser: impl Fn(&str) -> std::result::Result<T, E>,
    ) -> Result<Option<T>> {
        let text = Some(self.get(name)).filter(|text| !text.is_empty());
        text.map(parser).transpose().map_err(|why| invalid_value_error(name, why))
    }

    /// Parses a field with one value on each line.
    pub fn repeated<T, E: Display>(
        &self,
        name: &str,
        parser: impl Fn(&str) -> std::result::Result<T, E>,
    ) -> Result<Vec<T>> {
        let lines = self.get(name).lines().map(str::trim).filter(|line| !line.is_empty());
        lines.map(|line| parser(line).map_err(|why| invalid_value_error(name, why))).collect()
    }

    /// Returns whether a checkbox is checked.
    pub fn flag(&self, name: &str) -> bool {
        !self.get(name).is_empty()
    }

    /// Returns the content of the uploaded file or, without an upload, the untrimmed text of the field `name`.
    pub fn input(&self, name: &str) -> Bytes {
        match &self.file {
            Some((_, content)) => content.clone(),
            // Browsers send each line break as CR LF.
            None => self.fixed_value(name).unwrap_or(self.untrimmed_text(name)).replace("\r\n", "\n").into(),
        }
    }

    /// The name of the uploaded file.
    pub fn file_name(&self) -> Option<&str> {
        self.file.as_ref().map(|(name, _)| name.as_str())
    }

    /// Replaces the value that the user has entered.
    pub fn set(&mut self, name: &str, value: String) {
        self.texts.insert(name.into(), value);
    }

    pub(super) fn fixed_value(&self, name: &str) -> Option<&str> {
        self.texts.get(&format!("{FIXED_PREFIX}{name}")).map(String::as_str)
    }

    /// Returns the text that the user has entered in a field, without trimming spaces.
    pub(super) fn untrimmed_text(&self, name: &str) -> &str {
        self.texts.get(name).map_or("", String::as_str)
    }

    /// Builds the `unibusctl` command that is equivalent to `action` with these values. If `placeholders` is set, a
    /// missing required value appears as the field's name in capitals.
    pub(super) fn command(&self, action: &Action, placeholders: bool) -> Command {
        let mut arguments = Vec::new();
        let mut options = Vec::new();
        let mut has_input = false;
        let mut looks_like_option = false;
        for field in action.fields {
            if field.passed_as == PassedAs::Input {
                has_input = true;
                arguments.push("-".to_owned());
                continue;
            }
            let mut values = self.command_values(field);
            // An argument that is left out would give its position to the next one.
            if values.is_empty() && field.is_required && (placeholders || field.passed_as == PassedAs::Argument) {
                values.push(if placeholders { field.name.to_uppercase().replace('-', "_") } else { String::new() });
            }
            for value in values {
                let option = format!("--{}", field.name);
                match field.passed_as {
                    PassedAs::Argument => {
                        looks_like_option |= value.starts_with('-');
                        arguments.push(value);
                    }
                    _ if field.control == Control::Checkbox => options.push(option),
                    _ if value.starts_with('-') => options.push(format!("{option}={value}")),
                    _ => options.extend([option, value]),
                }
            }
        }

        let mut words = Command::new(action.words).words;
        words.extend(self.is_dry_run.then(|| "--dry-run".to_owned()));
        if looks_like_option {
            // After `--`, a dash would be the data itself. Commands read standard input without it as well.
            if has_input {
                arguments.pop_if(|last| last == "-");
            }
            words.extend(options.into_iter().chain(["--".to_owned()]).chain(arguments));
        } else {
            words.extend(arguments.into_iter().chain(options));
        }
        Command { words, has_input }
    }

    /// Stores the content of an uploaded text file as an ordinary form value. The confirmation form can then submit the
    /// content again, which is needed because browsers do not upload a file a second time.
    pub(super) fn keep_file_as_text(&mut self, action: &Action) {
        let field = action.fields.iter().find(|field| field.control == Control::File);
        let content = self.file.as_ref().and_then(|(_, content)| text::decode(content).ok());
        if let (Some(field), Some(content)) = (field, content) {
            self.texts.insert(field.name.into(), content.to_string());
        }
    }

    fn command_values(&self, field: &Field) -> Vec<String> {
        let value = self.get(field.name);
        let values = match (field.control, &self.file) {
            (Control::Lines, _) => value.lines().map(str::trim).collect(),
            (_, Some((name, _))) if field.passed_as == PassedAs::FileName && value.is_empty() => vec![name.as_str()],
            _ => vec![value],
        };
        values.into_iter().filter(|value| !value.is_empty()).map(str::to_owned).collect()
    }
}

fn invalid_value_error(name: &str, why: impl Display) -> Failure {
    Failure { remedy: None, ..Failure::usage(format!("invalid value for --{name}: {why}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUT: Action = Action {
        words: &["kv", "put"],
        fields: &[
            Field::argument("subject", ""),
            Field::argument("key", ""),
            Field::text("value", ""),
            Field::option("header", "").repeated(),
            Field::flag("create", ""),
        ],
        ..Action::with_run(|_, _| unreachable!())
    };

    fn values(texts: &[(&str, &str)]) -> Values {
        Values { texts: texts.iter().map(|&(name, text)| (name.into(), text.into())).collect(), ..Values::default() }
    }

    fn command(texts: &[(&str, &str)], placeholders: bool) -> Command {
        values(texts).command(&PUT, placeholders)
    }

    #[test]
    fn values_never_become_options_or_move_to_another_position() {
        assert_eq!(command(&[], true).words, ["kv", "put", "SUBJECT", "KEY", "-"]);
        assert_eq!(command(&[("key", " k ")], false).words, ["kv", "put", "", "k", "-"]);

        let texts = [("fixed.subject", "a"), ("key", "--yes"), ("header", "a=1\r\n\r\n-b"), ("create", "on")];
        let words = ["kv", "put", "--header", "a=1", "--header=-b", "--create", "--", "a", "--yes"];
        assert_eq!(command(&texts, false).words, words);
        assert_eq!(values(&[("value", " a\r\nb\r\n")]).input("value"), " a\nb\n");
    }
}
