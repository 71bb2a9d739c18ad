//! The inputs of a form, and their places in a command.

/// An input of a form.
#[derive(Clone, Copy)]
pub struct Field {
    /// The name in forms and links.
    pub name: &'static str,
    /// The text beside the input.
    pub label: &'static str,
    /// A sentence below the input.
    pub help: &'static str,
    /// An example inside the empty input.
    pub example: &'static str,
    /// The field's place in the command.
    pub place: Place,
    /// The kind of input.
    pub control: Control,
    /// The form cannot be submitted without a value.
    pub is_required: bool,
    /// The input is folded away under "More options".
    pub is_advanced: bool,
}

/// The place of a field's value in a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// An argument without a name.
    Argument,
    /// The option `--NAME`.
    Option,
    /// Standard input. The argument `-` stands for it, at the field's position among the arguments.
    Input,
    /// The option `--NAME`, whose value is the name of the file that the form uploads unless one was typed.
    FileName,
}

/// The kind of an input.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Control {
    /// One line; spaces around it are removed.
    Line,
    /// A checkbox, for an option without a value.
    Checkbox,
    /// One of some values. An optional choice also offers none.
    Choice(&'static [&'static str]),
    /// Several lines, each of which is a value of its own.
    Lines,
    /// Text with line breaks.
    Text,
    /// An uploaded file.
    File,
}

impl Field {
    const fn new(name: &'static str, label: &'static str, place: Place, control: Control) -> Self {
        Self { name, label, help: "", example: "", place, control, is_required: false, is_advanced: false }
    }

    /// A required argument.
    pub const fn argument(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, Place::Argument, Control::Line).required(true)
    }

    /// The option `--NAME VALUE`, which is left out without a value.
    pub const fn option(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, Place::Option, Control::Line)
    }

    /// The option `--NAME`.
    pub const fn flag(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, Place::Option, Control::Checkbox)
    }

    /// Text for standard input, with line feeds as its line ends.
    pub const fn text(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, Place::Input, Control::Text)
    }

    /// A file for standard input.
    pub const fn file(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, Place::Input, Control::File).required(true)
    }

    /// The option `--NAME VALUE`, by default with the name of the uploaded file.
    pub const fn file_name(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, Place::FileName, Control::Line)
    }

    /// Offers these values only.
    pub const fn choice(self, values: &'static [&'static str]) -> Self {
        Self { control: Control::Choice(values), ..self }
    }

    /// Takes a value from each line, and repeats the argument or option.
    pub const fn repeated(self) -> Self {
        Self { control: Control::Lines, ..self }
    }

    /// Sets whether the field needs a value.
    pub const fn required(self, is_required: bool) -> Self {
        Self { is_required, ..self }
    }

    /// Folds the input away.
    pub const fn advanced(self) -> Self {
        Self { is_advanced: true, ..self }
    }

    /// Sets the sentence below the input.
    pub const fn help(self, help: &'static str) -> Self {
        Self { help, ..self }
    }

    /// Sets the example.
    pub const fn example(self, example: &'static str) -> Self {
        Self { example, ..self }
    }
}
