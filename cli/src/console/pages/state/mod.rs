//! The pages for the keys, locks and schedules of rooms.

mod key;
mod keys;
mod listing;
mod locks;
mod rooms;
mod schedules;

use axum::routing::get;
use unibus_proto::subject::Subject;

use crate::base::exit::Result;
use crate::console::action::{Action, Field, Values};
use crate::console::route::{Routes, page_handler};

const SUBJECT: Field = Field::argument("subject", "Room");

/// The actions on keys, locks and schedules.
pub const ACTIONS: &[&Action] = &[
    &keys::CREATE,
    &key::EDIT,
    &key::UPLOAD,
    &key::DELETE,
    &locks::BREAK,
    &schedules::PUT,
    &schedules::RESUME,
    &schedules::REMOVE,
];

fn subject_of(values: &Values) -> Result<Subject> {
    values.required("subject", str::parse::<Subject>)
}

/// Returns the routes of the pages for keys, locks and schedules.
pub fn routes() -> Routes {
    Routes::new()
        .route("/state", page_handler(rooms::rooms))
        .route("/rooms/{subject}/keys", page_handler(keys::keys))
        .route("/rooms/{subject}/key", page_handler(key::key))
        .route("/rooms/{subject}/key/value", get(key::download))
        .route("/rooms/{subject}/locks", page_handler(locks::locks))
        .route("/rooms/{subject}/schedules", page_handler(schedules::schedules))
}
