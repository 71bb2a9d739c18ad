//! The values of a form, and the command that they make.

use std::collections::BTreeMap;

use bytes::Bytes;
use unibus_proto::input::text;

use super::Action;
use super::field::{Control, Field, Place};
use crate::console::command::Command;

/// The beginning of the name under which a fixed value travels in links and forms.
pub const FIXED: &str = "fixed.";

/// The values of a form's fields. A fixed value is set by the page, and the user cannot edit it.
#[derive(Clone, Default)]
pub struct Values {
    /// By the name in links and forms.
    pub(super) texts: BTreeMap<String, String>,
    /// Name and content of the uploaded file.
    pub(super) file: Option<(String, Bytes)>,
}

impl Values {
    /// The value of a field, or an empty text.
    pub fn get(&self, name: &str) -> &str {
        self.fixed(name).or_else(|| self.texts.get(name).map(|text| text.trim())).unwrap_or_default()
    }

    /// Replaces the value that the user has entered.
    pub fn set(&mut self, name: &str, value: String) {
        self.texts.insert(name.into(), value);
    }

    pub(super) fn fixed(&self, name: &str) -> Option<&str> {
        self.texts.get(&format!("{FIXED}{name}")).map(String::as_str)
    }

    /// The text of a field with the spaces around it.
    pub(super) fn typed(&self, name: &str) -> &str {
        self.texts.get(name).map_or("", String::as_str)
    }

    /// The command. With `placeholders`, a required value that is missing is shown by its name in capitals.
    pub(super) fn command(&self, action: &Action, placeholders: bool) -> Command {
        let mut arguments = Vec::new();
        let mut options = Vec::new();
        let mut input = None;
        let mut looks_like_option = false;
        for field in action.fields {
            if field.place == Place::Input {
                input = Some(self.input(field));
                arguments.push("-".to_owned());
                continue;
            }
            let mut values = self.of(field);
            // An argument that is left out would give its position to the next one.
            if values.is_empty() && field.is_required && (placeholders || field.place == Place::Argument) {
                values.push(if placeholders { field.name.to_uppercase().replace('-', "_") } else { String::new() });
            }
            for value in values {
                let option = format!("--{}", field.name);
                match field.place {
                    Place::Argument => {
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
        if looks_like_option {
            // After `--`, a dash would be the data itself. Commands read standard input without it as well.
            if input.is_some() {
                arguments.pop_if(|last| last == "-");
            }
            words.extend(options.into_iter().chain(["--".to_owned()]).chain(arguments));
        } else {
            words.extend(arguments.into_iter().chain(options));
        }
        Command { words, input, typed: None }
    }

    /// Turns an uploaded text file into a value that a form can carry, since browsers do not send a file twice.
    pub(super) fn keep_file_as_text(&mut self, action: &Action) {
        let field = action.fields.iter().find(|field| field.control == Control::File);
        let content = self.file.as_ref().and_then(|(_, content)| text::decode(content).ok());
        if let (Some(field), Some(content)) = (field, content) {
            self.texts.insert(field.name.into(), content.to_string());
        }
    }

    fn of(&self, field: &Field) -> Vec<String> {
        let value = self.get(field.name);
        let values = match (field.control, &self.file) {
            (Control::Lines, _) => value.lines().map(str::trim).collect(),
            (_, Some((name, _))) if field.place == Place::FileName && value.is_empty() => vec![name.as_str()],
            _ => vec![value],
        };
        values.into_iter().filter(|value| !value.is_empty()).map(str::to_owned).collect()
    }

    fn input(&self, field: &Field) -> Bytes {
        match (field.control, &self.file) {
            (Control::File, Some((_, content))) => content.clone(),
            // Browsers send each line break as CR LF.
            _ => self.fixed(field.name).unwrap_or(self.typed(field.name)).replace("\r\n", "\n").into(),
        }
    }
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
        ..Action::DEFAULT
    };

    fn command(texts: &[(&str, &str)], placeholders: bool) -> Command {
        let texts = texts.iter().map(|&(name, text)| (name.into(), text.into())).collect();
        Values { texts, file: None }.command(&PUT, placeholders)
    }

    #[test]
    fn values_never_become_options_or_move_to_another_position() {
        assert_eq!(command(&[], true).words, ["kv", "put", "SUBJECT", "KEY", "-"]);
        assert_eq!(command(&[("key", " k ")], false).words, ["kv", "put", "", "k", "-"]);

        let texts = [("fixed.subject", "a"), ("key", "--yes"), ("header", "a=1\r\n\r\n-b"), ("create", "on")];
        let words = ["kv", "put", "--header", "a=1", "--header=-b", "--create", "--", "a", "--yes"];
        assert_eq!(command(&texts, false).words, words);
        assert_eq!(command(&[("value", " a\r\nb\r\n")], false).input.unwrap(), " a\nb\n");
    }
}
