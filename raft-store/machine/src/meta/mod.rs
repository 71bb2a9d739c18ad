//! The cluster as a whole: its nodes, users, devices, grants and room directory. The group *meta* decides them.

pub(crate) mod access_log;
pub(crate) mod addresses;
pub(crate) mod audit;
pub(crate) mod certificate;
pub(crate) mod cluster;
pub(crate) mod device;
pub(crate) mod directory;
pub(crate) mod grant;
pub(crate) mod invitation;
pub(crate) mod key_end;
pub(crate) mod node;
pub(crate) mod oldest_client;
pub(crate) mod opening;
pub(crate) mod policy;
pub(crate) mod quota;
pub(crate) mod recovery;
pub(crate) mod spare;
pub(crate) mod user;
