//! The type `Client`, and the calls on it that several features share. Nothing here encrypts or decrypts a message.

pub(crate) mod access;
pub(crate) mod client;
pub(crate) mod closed;
pub(crate) mod creation;
pub(crate) mod devices;
pub(crate) mod directory;
pub(crate) mod journal;
pub(crate) mod keyrings;
pub(crate) mod keys;
pub(crate) mod paging;
pub(crate) mod positions;
pub(crate) mod restore;
pub(crate) mod rooms;
pub(crate) mod root;
pub(crate) mod signing;
pub(crate) mod spare_admin;
pub(crate) mod status;
pub(crate) mod succession;
pub(crate) mod verdict;
