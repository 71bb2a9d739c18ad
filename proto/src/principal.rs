//! The principals of grants: users and roles.

use std::fmt;
use std::str::FromStr;

use crate::id::{Handle, InvalidId};
use crate::v1::UserRole;

/// The holder of a grant: one user, or all users with a cluster role. Roles are written `@member` and `@admin`; no
/// handle starts with `@`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    /// One user.
    User(Handle),
    /// All users with this role.
    Role(UserRole),
}

const MEMBER_ROLE_NAME: &str = "@member";
const ADMIN_ROLE_NAME: &str = "@admin";

impl FromStr for Principal {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, InvalidId> {
        match text {
            MEMBER_ROLE_NAME => Ok(Self::Role(UserRole::Member)),
            ADMIN_ROLE_NAME => Ok(Self::Role(UserRole::Admin)),
            _ => text.parse().map(Self::User).map_err(|error: InvalidId| InvalidId {
                what: "principal",
                expected: "@member, @admin or a handle: 1 to 64 of a-z 0-9 . _ -, starting with a letter or digit",
                ..error
            }),
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(handle) => handle.fmt(f),
            Self::Role(UserRole::Admin) => f.write_str(ADMIN_ROLE_NAME),
            Self::Role(_) => f.write_str(MEMBER_ROLE_NAME),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_is_never_taken_for_a_user() {
        for text in ["@member", "@admin", "alice"] {
            let principal: Principal = text.parse().unwrap();
            assert_eq!(principal.to_string(), text);
            assert_eq!(matches!(principal, Principal::Role(_)), text.starts_with('@'));
        }
        for text in ["", "@", "@root", "@alice", "Alice"] {
            assert!(text.parse::<Principal>().is_err(), "{text}");
        }
    }
}
