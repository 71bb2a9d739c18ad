//! The `Client` and its calls about rooms, messages and consumers. They pass bodies on as nodes store them, so nothing
//! here encrypts or decrypts a message.

pub(crate) mod certificates;
pub(crate) mod client;
pub(crate) mod devices;
pub(crate) mod keyrings;
pub(crate) mod keys;
pub(crate) mod restore;
pub(crate) mod rooms;
pub(crate) mod signing;
pub(crate) mod spare_admin;
pub(crate) mod succession;
