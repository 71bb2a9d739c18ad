//! Parses the configuration files, and suggests corrections for misspelt keys.

use std::path::Path;

use serde::de::DeserializeOwned;
use unibus_host::files::holds_secret;
use unibus_host::input::{text, units};

use super::error::ConfigError;

/// A configuration key and its value as text, from a flag or an environment variable. It overrides the file.
pub type Override = (String, String);

/// Parses the TOML `text` of the file `path`, and applies the `overrides`. A key that is not in `known` is an error.
pub fn parse<T: DeserializeOwned>(
    text: &str,
    path: &Path,
    known: &[&str],
    overrides: &[Override],
) -> Result<T, ConfigError> {
    let wrong = |cause: String| ConfigError::Parse { path: path.into(), cause };
    let mut table = parse_toml_table(text, path)?;
    reject_unknown_keys(&table, "", known, path)?;
    for (key, value) in overrides {
        apply_override(&mut table, key, value);
    }
    convert_units(&mut table).map_err(wrong)?;
    table.try_into().map_err(|error: toml::de::Error| wrong(error.to_string()))
}

/// Replaces sizes and durations such as `"1.5 GiB"` and `"2s"` with numbers in the unit that their key names.
fn convert_units(table: &mut toml::Table) -> Result<(), String> {
    for (section, keys) in table.iter_mut() {
        let Some(keys) = keys.as_table_mut() else { continue };
        for (key, value) in keys.iter_mut() {
            let Some(text) = value.as_str() else { continue };
            let number = if key.ends_with("_ms") {
                units::duration(text).map(|duration| duration.as_millis() as u64)
            } else if key.ends_with("_bytes_per_second") {
                units::size(text.strip_suffix("/s").unwrap_or(text))
            } else if key.ends_with("_bytes") {
                units::size(text)
            } else {
                continue;
            };
            let too_large = |_| format!("found {text:?}, expected at most {} bytes", i64::MAX);
            let number = number.and_then(|number| i64::try_from(number).map_err(too_large));
            *value = toml::Value::Integer(number.map_err(|problem| format!("{section}.{key}: {problem}"))?);
        }
    }
    Ok(())
}

/// Parses TOML text into an untyped table. The error never quotes credentials.
pub(super) fn parse_toml_table(text: &str, path: &Path) -> Result<toml::Table, ConfigError> {
    let table = text.parse::<toml::Table>();
    // The parser quotes the wrong line.
    let cause = |error: toml::de::Error| match holds_secret(text) {
        true => "found credentials, expected a TOML file; a node bundle is passed with --bundle".into(),
        false => text::explain_syntax_error(&error.to_string(), text, error.span()),
    };
    table.map_err(|error| ConfigError::Parse { path: path.into(), cause: cause(error) })
}

fn reject_unknown_keys(table: &toml::Table, prefix: &str, known: &[&str], path: &Path) -> Result<(), ConfigError> {
    for (key, value) in table {
        let full = format!("{prefix}{key}");
        let below = |separator: &str| known.iter().any(|known| known.starts_with(&format!("{full}{separator}")));
        match value {
            _ if known.contains(&full.as_str()) => {}
            toml::Value::Table(table) if below(".") => reject_unknown_keys(table, &format!("{full}."), known, path)?,
            toml::Value::Array(items) if below("[].") => {
                for table in items.iter().filter_map(toml::Value::as_table) {
                    reject_unknown_keys(table, &format!("{full}[]."), known, path)?;
                }
            }
            // The section has another type: serde reports the expected one.
            _ if below(".") || below("[].") => {}
            _ => {
                let suggestion = match known.contains(&key.as_str()) {
                    true => "; it belongs at the top of the file, above all lines in [brackets]".into(),
                    false => suggest_similar_key(&full, known.iter().copied()),
                };
                return Err(ConfigError::UnknownKey { place: path.display().to_string(), key: full, suggestion });
            }
        }
    }
    Ok(())
}

fn apply_override(table: &mut toml::Table, key: &str, text: &str) {
    let value = text.parse::<i64>().map_or_else(|_| toml::Value::String(text.into()), toml::Value::Integer);
    match key.split_once('.') {
        None => drop(table.insert(key.into(), value)),
        Some((section, key)) => {
            let section = table.entry(section).or_insert_with(|| toml::Value::Table(toml::Table::new()));
            if let Some(section) = section.as_table_mut() {
                section.insert(key.into(), value);
            }
        }
    }
}

pub(super) fn suggest_similar_key<'a>(key: &str, known: impl Iterator<Item = &'a str>) -> String {
    let nearest = known.map(|known| (strsim::levenshtein(key, known), known)).min();
    match nearest {
        Some((distance, known)) if distance <= key.len() / 3 + 1 => format!("; did you mean {known:?}?"),
        _ => String::new(),
    }
}
