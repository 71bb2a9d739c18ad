//! Commands that manage rooms and their members.

pub mod member;
pub mod own_rooms;
pub mod room;
