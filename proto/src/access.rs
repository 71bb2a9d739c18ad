//! Wraps each kind of change for an entry of the access log.

use crate::v1::access_change::Change;
use crate::v1::{self, AccessChange};

macro_rules! changes {
    ($($variant:ident($message:ident),)*) => {$(
        impl From<v1::$message> for AccessChange {
            fn from(change: v1::$message) -> Self {
                Self { change: Some(Change::$variant(change)) }
            }
        }
    )*};
}

changes! {
    User(AccessUser),
    Grant(AccessGrant),
    Device(AccessDevice),
    Invite(AccessInvite),
    Withdraw(AccessWithdraw),
    Accept(AccessAccept),
    Room(AccessRoom),
    Root(AccessRoot),
    Ended(AccessEnded),
}
