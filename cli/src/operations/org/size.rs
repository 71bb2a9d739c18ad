//! Limits the work of parsing an organisation file.
//!
//! The TOML parser builds a tree of the whole file before anything is validated. That takes about 100 bytes for a token
//! and 1.2 KiB for a table, however short they are, so the size of a file does not bound its cost. The parser's own
//! lexer counts them first, and keeps nothing.

use toml_parser::Source;
use toml_parser::lexer::TokenKind;

use crate::base::output::thousands;

/// Maximum number of tokens in a file. An exported room has about 90.
const TOKENS_MAX: usize = 10_000_000;
/// Number of tokens that `[`, `{` and `.` count as, since each can begin a table.
const TOKENS_PER_TABLE: usize = 10;

/// Fails if parsing `text` could take too much memory. It reads no further than the first token beyond the limit.
pub fn check_complexity(text: &str) -> Result<(), String> {
    let mut tokens = 0;
    for token in Source::new(text).lex() {
        tokens += match token.kind() {
            TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket | TokenKind::Dot => TOKENS_PER_TABLE,
            TokenKind::Eof => 0,
            _ => 1,
        };
        if tokens > TOKENS_MAX {
            return Err(format!(
                "the file exceeds the limit of {} TOML tokens, in which each table counts as {TOKENS_PER_TABLE}",
                thousands(TOKENS_MAX as u64)
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_and_other_tokens_share_one_limit() {
        let full = ".".repeat(TOKENS_MAX / TOKENS_PER_TABLE - 1) + &",".repeat(TOKENS_PER_TABLE);
        assert_eq!(check_complexity(&full), Ok(()));
        assert!(check_complexity(&(full + ",")).unwrap_err().contains("10,000,000 TOML tokens"));
    }

    #[test]
    fn a_string_or_a_comment_is_one_token() {
        let marks = "{".repeat(TOKENS_MAX / TOKENS_PER_TABLE + 1);
        assert_eq!(check_complexity(&format!("body = '{marks}' # {marks}")), Ok(()));
    }

    #[test]
    fn the_export_of_100_000_rooms_fits() {
        let room = "[rooms.\"tenant.t1.orders\"]\nencrypted = true\nstored = true\n\n\
                    [rooms.\"tenant.t1.orders\".members]\n\
                    admin = \"admin\"\nrecovery = \"admin\"\nshop = \"member\"\n\n";
        assert_eq!(check_complexity(&room.repeat(100_000)), Ok(()));
    }
}
