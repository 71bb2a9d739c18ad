//! Layouts of the files of a snapshot, which nodes store and backups contain: message bodies in [`segment`] files with
//! a [`footer`], the other state in files of [`rows`], and a [`manifest`] that lists them all.

pub mod footer;
pub mod manifest;
pub mod rows;
pub mod segment;

pub use segment::FileOwner;
