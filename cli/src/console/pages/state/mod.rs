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
        .route("/state", page_handler(rooms::state_overview_page))
        .route("/rooms/{subject}/keys", page_handler(keys::keys_page))
        .route("/rooms/{subject}/key", page_handler(key::key_page))
        .route("/rooms/{subject}/key/value", get(key::download_value))
        .route("/rooms/{subject}/locks", page_handler(locks::locks_page))
        .route("/rooms/{subject}/schedules", page_handler(schedules::schedules_page))
}
