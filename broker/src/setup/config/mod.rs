//! A node's configuration. Flags override `UNIBUS_NODE_*` environment variables, which override `node.toml`. An unknown
//! key is an error that suggests the most similar known key.

mod effective;
mod error;
mod fields;
mod file;
mod keys;
mod overrides;
mod shared;
mod store;

pub use effective::effective;
pub use error::ConfigError;
pub(crate) use fields::keys_of;
pub use file::{
    AdminAccess, AdminSection, ClusterSection, LimitsSection, Listen, MetricsSection, NODE_KEYS, NodeFile, NodeSection,
    QuicSection, TimingSection, load, plan_node, read_sign_key, read_text,
};
pub use keys::{Override, parse};
pub use overrides::{ENV_PREFIX, env_overrides, own_overrides};
pub(crate) use shared::{SHARED_KEYS, SharedSettings, with_values};
pub use store::StoreSection;
pub use unibus_broker_core::certificates::files::TlsFiles;
pub use unibus_broker_core::service::Quota;
