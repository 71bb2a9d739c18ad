//! The generated protobuf code, with one module per package. `UPDATE=1 cargo test --workspace --test generated`
//! regenerates it.

#![allow(missing_docs, unused_qualifications, clippy::all)]

/// `unibus.v1`: the client API.
pub mod v1 {
    pub use crate::delivery::DeliveryBatch;
    include!("generated/unibus.v1.rs");
}
/// `unibus.log.v1`: durable log entries and their replies.
pub mod log {
    pub mod v1 {
        include!("generated/unibus.log.v1.rs");
    }
}
/// `unibus.row.v1`: stored rows.
pub mod row {
    pub mod v1 {
        include!("generated/unibus.row.v1.rs");
    }
}
/// `unibus.peer.v1`: the messages between nodes.
pub mod peer {
    pub mod v1 {
        include!("generated/unibus.peer.v1.rs");
    }
}

/// The encoded `FileDescriptorSet` of `unibus.v1`, for gRPC reflection.
pub const API_DESCRIPTORS: &[u8] = include_bytes!("generated/api.binpb");

/// The encoded `FileDescriptorSet` of all packages: for tests over all RPCs.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/all.binpb");
