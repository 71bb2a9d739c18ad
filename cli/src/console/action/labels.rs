//! Makes the errors of an operation speak of a form's fields instead of the command's options.

use super::Action;
use crate::base::exit::Failure;

/// The beginning of a command line in a message. Its options must stay as they are.
const COMMAND_START: &str = "unibusctl ";

impl Action {
    /// Replaces each word `--NAME` in the failure's message with the label of the field `NAME`.
    pub(super) fn name_fields_in(&self, failure: Failure) -> Failure {
        let prose_end = failure.message.find(COMMAND_START).unwrap_or(failure.message.len());
        let (prose, command) = failure.message.split_at(prose_end);
        let words: Vec<String> = prose.split(' ').map(|word| self.label_of(word).unwrap_or(word.into())).collect();
        Failure { message: words.join(" ") + command, ..failure }
    }

    /// Returns the quoted label of the field whose option is `word`, followed by the word's punctuation.
    fn label_of(&self, word: &str) -> Option<String> {
        let option = word.trim_end_matches([',', ':', ';', '.']);
        let name = option.strip_prefix("--")?;
        let field = self.fields.iter().find(|field| field.name == name)?;
        Some(format!("“{}”{}", field.label, &word[option.len()..]))
    }
}

#[cfg(test)]
mod tests {
    use super::super::Field;
    use super::*;

    const PUT: Action = Action {
        fields: &[Field::option("every", "Every"), Field::option("at", "Once, at")],
        ..Action::with_run(|_, _| unreachable!())
    };

    #[test]
    fn options_become_labels_except_in_commands_and_quoted_text() {
        let message = r#"--at: found "--at" with --every, and --yes; run unibusctl put --at 9:00"#;
        let expected = r#"“Once, at”: found "--at" with “Every”, and --yes; run unibusctl put --at 9:00"#;
        assert_eq!(PUT.name_fields_in(Failure::usage(message)).message, expected);
    }
}
