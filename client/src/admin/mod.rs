//! The calls that administer a cluster: users and their devices, grants, nodes and backups.

pub(crate) mod attention;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod erasure;
pub(crate) mod grants;
pub(crate) mod invitations;
pub(crate) mod membership;
pub(crate) mod policy;
pub(crate) mod root;
pub(crate) mod space;
pub(crate) mod unsigned;
pub(crate) mod users;
