//! The console, through plain HTTP. `chaos/drills/console` tests it in a browser.

mod attention;
mod faults;
mod guards;
pub mod http;
mod messages;
mod people;
mod rooms;
mod state;
