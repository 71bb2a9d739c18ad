//! What a device remembers, so that nodes cannot roll it back.

mod trail;

pub use self::trail::{PinTrail, is_in_lost_period};
