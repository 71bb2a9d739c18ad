//! Limits the work of parsing an organisation file.
//!
//! The TOML parser builds a tree of the whole file before anything is validated. That takes about 1.3 KiB for a table
//! and up to 200 bytes for any other token, however short they are, so the size of a file does not bound its cost.
//! Characters are counted instead. Those in strings and comments count too, which can only overestimate the cost.

use crate::base::output::thousands;

/// Maximum number of the characters `[`, `{` and `.`, each of which can begin a table. An exported room has about nine.
const TABLE_MARKS_MAX: usize = 1_000_000;
/// Maximum number of ASCII spaces, line ends and punctuation marks, each of which can end a token. An exported room has
/// about 45.
const SEPARATORS_MAX: usize = 5_000_000;

/// Fails if parsing `text` could take too much memory. It reads no further than the first character beyond a limit.
pub fn check_complexity(text: &str) -> Result<(), String> {
    let exceeded =
        |limit: usize, what: &str| Err(format!("the file exceeds the limit of {} {what}", thousands(limit as u64)));
    let mut table_marks = 0;
    let mut separators = 0;
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'-' | 0x80.. => continue,
            b'[' | b'{' | b'.' => table_marks += 1,
            _ => {}
        }
        separators += 1;
        if table_marks > TABLE_MARKS_MAX {
            return exceeded(TABLE_MARKS_MAX, "opening brackets and dots");
        }
        if separators > SEPARATORS_MAX {
            return exceeded(SEPARATORS_MAX, "spaces, line ends and punctuation marks");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_may_reach_each_limit_but_not_exceed_it() {
        for (item, limit, words) in
            [("a.", TABLE_MARKS_MAX, "1,000,000 opening"), (",", SEPARATORS_MAX, "5,000,000 spaces")]
        {
            assert_eq!(check_complexity(&item.repeat(limit)), Ok(()));
            assert!(check_complexity(&item.repeat(limit + 1)).unwrap_err().contains(words));
        }
    }

    #[test]
    fn the_export_of_100_000_rooms_fits() {
        let room = "[rooms.\"tenant.t1.orders\"]\nencrypted = true\nstored = true\n\n\
                    [rooms.\"tenant.t1.orders\".members]\n\
                    admin = \"admin\"\nrecovery = \"admin\"\nshop = \"member\"\n\n";
        assert_eq!(check_complexity(&room.repeat(100_000)), Ok(()));
    }
}
