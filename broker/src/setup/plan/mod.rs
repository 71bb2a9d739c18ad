//! Makes a cluster from a list of hosts: `unibus-node plan`, and the first half of `unibus-node dev`.
//!
//! A plan is created once. It has the cluster id, the node ids, two certificate authorities, and one folder per node
//! with everything that its host needs (`folder.rs`). The operator keeps the folder of the authorities, which is needed
//! to add nodes later (`extend.rs`). Once the cluster runs, it is the source of the nodes and their addresses, and the
//! plan follows it (`follow.rs`).

mod draft;
mod editions;
mod error;
mod extend;
mod folder;
mod follow;
mod hosts;
mod ledger;
mod list;
mod pack;
mod renew;
mod settings;
mod spares;
mod staging;

pub(crate) use draft::draft_with_restores;
pub use draft::{Draft, Origin, draft, write};
pub(crate) use editions::{EDITION_FILE, describe_lag};
pub use error::PlanError;
pub(crate) use extend::{client_ca_file, record_move, set_aliases};
pub use extend::{extend, is_plan};
pub use folder::Tuning;
pub(crate) use folder::{RESTORED_DIR, SYSTEMD_STATE_DIR, create_dir, is_loopback, replace_file, restored_dir};
pub(crate) use follow::{Member, follow_cluster};
pub use hosts::{ClusterFile, Host};
pub(crate) use ledger::Ledger;
pub use ledger::{Folder, folders};
pub(crate) use list::HostList;
pub use list::{CLUSTER_KEYS, read_cluster_file};
pub(crate) use pack::{PackOptions, pack};
pub use renew::{Renewal, renew};
pub(crate) use renew::{certify_names, shares_client_authority};
pub(crate) use settings::{list_unshared_settings, listen_at, share_settings};
pub use unibus_broker_core::cluster::plan::{Plan, PlanNode};
