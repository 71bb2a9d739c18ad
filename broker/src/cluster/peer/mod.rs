//! Streams between the nodes: framing and QUIC.

mod compression;
mod congestion;
mod driver;
pub mod frame;
mod incoming;
mod names;
mod paths;
pub mod quic;
mod refusals;
mod screen;
pub mod stream;
mod transport;

pub use unibus_broker_core::cluster::peer::{exchange, link};
