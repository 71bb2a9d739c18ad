//! The environment variables that describe a message to a program.

use std::collections::BTreeMap;
use std::process::Command;

use serde_json::{Value, json};
use unibus_client::Received;
use unibus_proto::v1::Header;

/// Prefix of the environment variables that hold message headers. It keeps publishers from setting variables such as
/// `PATH`.
const HEADER_PREFIX: &str = "UNIBUS_HEADER_";
/// Names of the environment variables that a message's handler gets only for some messages. The variables for headers
/// are not listed.
const OPTIONAL_VARIABLES: [&str; 6] =
    ["UNIBUS_ID", "UNIBUS_SEQUENCE", "UNIBUS_POSITION", "UNIBUS_DELIVERIES", "UNIBUS_FILE", "UNIBUS_RETRY_FILE"];

/// The environment variables that describe one message to the program that handles it.
pub struct Environment(BTreeMap<String, String>);

impl Environment {
    /// Creates the variables for the subject, the author, the id and the headers of `message`.
    pub fn of(message: &Received) -> Self {
        let headers = message.headers.iter().map(|header| json!({ "name": header.name, "value": header.value }));
        let mut environment = Self(header_variables(&message.headers));
        environment.set("UNIBUS_SUBJECT", &message.subject);
        environment.set("UNIBUS_USER", &message.user);
        environment.set("UNIBUS_HEADERS", &Value::from_iter(headers));
        if let Some(id) = message.id.as_ref().filter(|id| !id.contains('\0')) {
            environment.set("UNIBUS_ID", id);
        }
        environment
    }

    /// Sets the environment variable `name` to `value`, and replaces any earlier value.
    pub fn set(&mut self, name: &str, value: &impl ToString) {
        self.0.insert(name.into(), value.to_string());
    }

    /// Sets the variables on `command`, and removes inherited ones that describe another message. Those exist if this
    /// worker was itself started for a message.
    pub fn apply(&self, command: &mut Command) {
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| name.starts_with(HEADER_PREFIX) || OPTIONAL_VARIABLES.contains(&name)) {
                command.env_remove(name);
            }
        }
        command.envs(&self.0);
    }
}

/// Converts message headers to environment variables. For a repeated header, the last value wins. A header is left out
/// if its value contains a NUL byte, or if a header with a different name would set the same variable.
fn header_variables(headers: &[Header]) -> BTreeMap<String, String> {
    let last_values: BTreeMap<_, _> = headers.iter().map(|header| (&header.name, &header.value)).collect();
    let mut candidates = BTreeMap::<_, Vec<_>>::new();
    for (name, value) in last_values {
        if let Some(variable) = header_variable_name(name) {
            candidates.entry(variable).or_default().push(value);
        }
    }
    let unambiguous = |(variable, values): (String, Vec<&String>)| match values[..] {
        [value] if !value.contains('\0') => Some((variable, value.clone())),
        _ => None,
    };
    candidates.into_iter().filter_map(unambiguous).collect()
}

/// Returns the name of a header's environment variable: `trace-id` becomes `UNIBUS_HEADER_TRACE_ID`. Returns `None` if
/// the header's name is not ASCII.
fn header_variable_name(header: &str) -> Option<String> {
    let mapped = header.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' });
    header.is_ascii().then(|| HEADER_PREFIX.chars().chain(mapped).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(headers: &[(&str, &str)]) -> Vec<String> {
        let headers = headers.iter().map(|&(name, value)| Header { name: name.into(), value: value.into() });
        let variables = header_variables(&headers.collect::<Vec<_>>());
        variables.iter().map(|(name, value)| format!("{name}={value}")).collect()
    }

    #[test]
    fn names_become_shell_names_and_values_stay_as_they_are() {
        assert_eq!(variables(&[("trace-id", "$(id) 'ü'\n")]), ["UNIBUS_HEADER_TRACE_ID=$(id) 'ü'\n"]);
        assert_eq!(variables(&[("a=b c", "")]), ["UNIBUS_HEADER_A_B_C="]);
        assert_eq!(variables(&[("a", "first"), ("a", "last")]), ["UNIBUS_HEADER_A=last"]);
    }

    #[test]
    fn headers_that_a_variable_would_misrepresent_get_none() {
        let headers = [("a-b", "1"), ("A_B", "2"), ("größe", "3"), ("nul", "4"), ("nul", "4\0x"), ("ok", "5")];
        assert_eq!(variables(&headers), ["UNIBUS_HEADER_OK=5"]);
    }
}
