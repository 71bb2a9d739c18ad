//! Describes the input fields of a form, and how each field's value appears in the equivalent command line.

/// An input field of an action's form.
#[derive(Clone, Copy)]
pub struct Field {
    /// The field's name in submitted forms and in links. For an option, it is also the name after `--`.
    pub name: &'static str,
    /// The text beside the input.
    pub label: &'static str,
    /// The help text that is shown below the input. May be empty.
    pub help: &'static str,
    /// An example value, shown as the placeholder of the empty input.
    pub example: &'static str,
    /// How the field's value is passed to the equivalent `unibusctl` command.
    pub passed_as: PassedAs,
    /// The kind of HTML input that edits the field.
    pub control: Control,
    /// Whether the form can only be submitted with a value in this field.
    pub is_required: bool,
    /// Whether the input is in the collapsed section "More options".
    pub is_advanced: bool,
}

/// How a field's value is passed to the equivalent `unibusctl` command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PassedAs {
    /// A positional argument.
    Argument,
    /// The option `--NAME`.
    Option,
    /// The value is passed on standard input. The command has the argument `-` in the field's position.
    Input,
    /// The option `--NAME`. If the user leaves it empty, its value is the name of the uploaded file.
    FileName,
}

/// The kind of HTML input that edits a field.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Control {
    /// A single line of text. Leading and trailing spaces are removed.
    Line,
    /// A checkbox, for an option without a value.
    Checkbox,
    /// A drop-down list of these values. If the field is optional, the list also has an empty choice.
    Choice(&'static [&'static str]),
    /// A text area in which each line is a separate value.
    Lines,
    /// A text area whose whole content, including line breaks, is one value.
    Text,
    /// An uploaded file.
    File,
}

impl Field {
    const fn new(name: &'static str, label: &'static str, passed_as: PassedAs, control: Control) -> Self {
        Self { name, label, help: "", example: "", passed_as, control, is_required: false, is_advanced: false }
    }

    /// Creates a field for a required positional argument.
    pub const fn argument(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, PassedAs::Argument, Control::Line).required(true)
    }

    /// Creates a field for the option `--NAME VALUE`. The command omits the option if the field is empty.
    pub const fn option(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, PassedAs::Option, Control::Line)
    }

    /// Creates a checkbox for the flag `--NAME`.
    pub const fn flag(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, PassedAs::Option, Control::Checkbox)
    }

    /// Creates a text area whose content is the command's standard input, with LF line endings.
    pub const fn text(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, PassedAs::Input, Control::Text)
    }

    /// Creates a required file upload whose content is the command's standard input.
    pub const fn file(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, PassedAs::Input, Control::File).required(true)
    }

    /// Creates a field for the option `--NAME VALUE`, whose default value is the name of the uploaded file.
    pub const fn file_name(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, PassedAs::FileName, Control::Line)
    }

    /// Makes the field a drop-down list of `values`.
    pub const fn choice(self, values: &'static [&'static str]) -> Self {
        Self { control: Control::Choice(values), ..self }
    }

    /// Makes the field a text area with one value per line. The command repeats the argument or option for each value.
    pub const fn repeated(self) -> Self {
        Self { control: Control::Lines, ..self }
    }

    /// Sets whether the field needs a value.
    pub const fn required(self, is_required: bool) -> Self {
        Self { is_required, ..self }
    }

    /// Moves the input into the form's collapsed section "More options".
    pub const fn advanced(self) -> Self {
        Self { is_advanced: true, ..self }
    }

    /// Sets the help text that is shown below the input.
    pub const fn help(self, help: &'static str) -> Self {
        Self { help, ..self }
    }

    /// Sets the example value that the empty input shows as its placeholder.
    pub const fn example(self, example: &'static str) -> Self {
        Self { example, ..self }
    }
}
