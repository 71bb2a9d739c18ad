//! The pages of the console, and the actions that they offer.

mod agents;
mod audit;
mod consumers;
mod map;
mod messages;
mod nodes;
mod organization;
mod overview;
mod paging;
mod people;
mod rooms;
mod state;

use std::sync::Arc;

use super::action::Action;
use super::route::Routes;

/// Returns one router with the routes of all pages.
pub fn routes() -> Routes {
    let groups = [
        overview::routes(),
        nodes::routes(),
        rooms::routes(),
        consumers::routes(),
        agents::routes(),
        organization::routes(),
        messages::routes(),
        state::routes(),
        people::routes(),
        audit::routes(),
    ];
    groups.into_iter().fold(Routes::new(), Routes::merge)
}

/// Returns the actions of all pages. A form can run only an action from this list.
pub fn actions() -> Arc<[&'static Action]> {
    let groups = [
        nodes::ACTIONS,
        rooms::ACTIONS,
        consumers::ACTIONS,
        agents::ACTIONS,
        organization::ACTIONS,
        messages::ACTIONS,
        state::ACTIONS,
        people::ACTIONS,
        audit::ACTIONS,
    ];
    groups.concat().into()
}
