//! Publishing.

pub(crate) mod actor;
pub(crate) mod compare;
pub(crate) mod earlier;
pub(crate) mod ephemeral;
pub(crate) mod feed;
pub(crate) mod ids;
pub(crate) mod import;
pub(crate) mod inbox;
pub(crate) mod lookup;
pub(crate) mod publisher;
pub(crate) mod queue;
pub(crate) mod resume;
pub(crate) mod room_publisher;
pub(crate) mod signer;
pub(crate) mod stream;
pub(crate) mod window;
