//! Commands that publish, read and process messages and files.

pub mod agent;
pub mod blob;
pub mod chat;
pub mod consume;
pub mod consumer;
pub mod explain;
pub mod publish;
mod range;
pub mod reply;
pub mod request;
pub mod sink;
pub mod subscribe;
