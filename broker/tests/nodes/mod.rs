//! Real nodes over loopback QUIC and real files, in one process.

mod formation;
mod members;
mod real;
mod reflection;
mod streams;
