//! Commands that manage rooms and their members.

mod delete;
pub mod member;
pub mod own_rooms;
pub mod room;
pub mod usage;
