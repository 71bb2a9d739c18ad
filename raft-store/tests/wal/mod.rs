//! The write-ahead log over an in-memory disk, compared with a model.

mod behaviour;
mod crash;
mod damage;
mod faults;
mod model;
