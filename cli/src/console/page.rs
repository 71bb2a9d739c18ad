//! Defines [`Page`], a parsed request for a page, and [`View`], the content with which a handler answers it.

use std::convert::Infallible;
use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;

use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::request::Parts;
use maud::Markup;
use unibus_client::{Client, Unibus};
use unibus_proto::id::RoomId;
use unibus_proto::subject::Subject;

use super::command::Command;
use super::state::Console;
use crate::base::exit::{Failure, Result};

/// Name of the query parameter that identifies a submitted form, whose result the page then shows.
pub const RESULT_KEY_PARAMETER: &str = "done";

/// A right or role that a user needs for an action.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// The right to publish in the page's room, which includes writing its keys and schedules.
    Publish,
    /// The right to change the members and settings of the page's room, and to erase its messages.
    Manage,
    /// The right to manage the page's room, or else the cluster's admin role.
    Delete,
    /// The cluster's admin role.
    ClusterAdmin,
}

/// A parsed HTTP request for a page of the console.
#[derive(Clone)]
pub struct Page {
    /// The state that all requests share.
    pub console: Arc<Console>,
    /// The path below the console's root, such as `rooms/ops.log/keys`.
    pub path: String,
    /// Identifies the room that the page shows: its id, and a number that changes when the cluster is restored from a
    /// backup. The page's forms include both, so that they are refused if the room has been replaced since.
    pub room: Option<(RoomId, u64)>,
    /// The permissions that the user is known to lack.
    pub(super) denied: Vec<Permission>,
    parameters: Vec<(String, String)>,
    query: Vec<(String, String)>,
}

impl FromRequestParts<Arc<Console>> for Page {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, console: &Arc<Console>) -> std::result::Result<Self, Infallible> {
        // The router has removed the root, unless the path is no page.
        let uri = &parts.uri;
        let path = uri.path().strip_prefix(&console.guard.root()).unwrap_or(uri.path());
        let path = path.trim_start_matches('/').to_owned();
        let query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
        let parameters = RawPathParams::from_request_parts(parts, console).await.ok();
        let parameters = parameters.iter().flatten().map(|(name, value)| (name.into(), value.into())).collect();
        Ok(Self { console: console.clone(), path, room: None, denied: Vec::new(), parameters, query })
    }
}

impl Page {
    /// Returns the SDK handle that has the keys of the user's device.
    pub fn bus(&self) -> &Unibus {
        &self.console.bus
    }

    /// Returns the RPC client, which is signed in as the user.
    pub fn client(&self) -> &Client {
        self.console.bus.client()
    }

    /// Parses the URL path parameter that the route declares as `{name}`.
    pub fn parameter<T: FromStr<Err: Display>>(&self, name: &str) -> Result<T> {
        parse_parameter(name, find_parameter(&self.parameters, name).unwrap_or_default())
    }

    /// Parses the path parameter `{subject}`, which names a room.
    pub fn subject(&self) -> Result<Subject> {
        self.parameter("subject")
    }

    /// Returns the value of a query parameter, or `None` if it is missing or empty.
    pub fn query(&self, name: &str) -> Option<&str> {
        find_parameter(&self.query, name).filter(|value| !value.is_empty())
    }

    /// Parses a parameter of the query, without the spaces around it.
    pub fn parse_query<T: FromStr<Err: Display>>(&self, name: &str) -> Result<Option<T>> {
        self.query(name).map(|value| parse_parameter(name, value.trim())).transpose()
    }

    /// Returns the names and values of all query parameters except [`RESULT_KEY_PARAMETER`].
    pub fn query_pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.query
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .filter(|(name, _)| *name != RESULT_KEY_PARAMETER)
    }

    /// Removes the query parameter `name`, so that links built from this request do not inherit it.
    pub fn without_parameter(mut self, name: &str) -> Self {
        self.query.retain(|(found, _)| found != name);
        self
    }

    /// Returns the link to this page with its query, relative to the console's root.
    pub fn url(&self) -> String {
        self.url_with(&[])
    }

    /// Returns the link to this page with some query parameters changed. An empty value removes its parameter.
    pub fn url_with(&self, changes: &[(&str, &str)]) -> String {
        let kept = self.query_pairs().filter(|(name, _)| changes.iter().all(|(changed, _)| changed != name));
        link(&self.path, &kept.chain(changes.iter().copied()).collect::<Vec<_>>())
    }

    /// Formats a `unibusctl` command with the arguments `words` in shell syntax, for the console's profile.
    pub fn command_line(&self, words: &[&str]) -> String {
        Command::new(words).line(&self.console.global)
    }
}

fn find_parameter<'a>(pairs: &'a [(String, String)], name: &str) -> Option<&'a str> {
    pairs.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
}

fn parse_parameter<T: FromStr<Err: Display>>(name: &str, found: &str) -> Result<T> {
    found.parse().map_err(|why| Failure::usage(format!("{name} {found:?}: {why}")).remedy("go back and correct it"))
}

/// Builds the URL of the page `path` with query parameters. Parameters with an empty value are left out.
pub fn link(path: &str, query: &[(&str, &str)]) -> String {
    let mut encoded = form_urlencoded::Serializer::new(String::new());
    let query = encoded.extend_pairs(query.iter().filter(|(_, value)| !value.is_empty())).finish();
    if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") }
}

/// The content that a handler renders for one page: its heading, tabs, buttons and body, without the shared frame.
pub struct View {
    /// The heading, which is also the title of the browser's tab.
    pub title: String,
    /// Text and link of each parent page, starting with the topmost one.
    pub breadcrumbs: Vec<(String, String)>,
    /// An optional line of text below the page's heading.
    pub summary: Option<Markup>,
    /// Buttons beside the heading.
    pub actions: Option<Markup>,
    /// Text and link of each tab.
    pub tabs: Vec<(&'static str, String)>,
    /// The arguments of the `unibusctl` command that shows the same information in a terminal.
    pub command: Vec<String>,
    /// Whether the page refreshes itself. While the page is visible, its script fetches it again and replaces each
    /// element that has `data-live` and an id.
    pub is_live: bool,
    /// The URL that a live refresh fetches instead of the page's own.
    pub live_url: Option<String>,
    /// The page's main content, which appears below the tabs.
    pub body: Markup,
}

impl View {
    /// Creates a view with only a heading and a body.
    pub fn new(title: impl Into<String>, body: Markup) -> Self {
        Self {
            title: title.into(),
            breadcrumbs: Vec::new(),
            summary: None,
            actions: None,
            tabs: Vec::new(),
            command: Vec::new(),
            is_live: false,
            live_url: None,
            body,
        }
    }

    /// Creates a view of one room, with the room's subject as its heading and tabs such as Messages and Members.
    pub fn of_room(subject: &Subject, body: Markup) -> Self {
        let tabs = ["Messages", "Conversation", "Consumers", "Keys", "Locks", "Schedules", "Members", "Settings"];
        let tabs = tabs.map(|tab| (tab, format!("rooms/{subject}/{}", tab.to_lowercase())));
        Self::new(subject.as_str(), body).breadcrumb("Rooms", "rooms").tabs(tabs)
    }

    /// Appends a parent page to the breadcrumbs above the heading.
    pub fn breadcrumb(mut self, text: impl Into<String>, link: impl Into<String>) -> Self {
        self.breadcrumbs.push((text.into(), link.into()));
        self
    }

    /// Sets the line below the heading.
    pub fn summary(self, summary: impl maud::Render) -> Self {
        Self { summary: Some(summary.render()), ..self }
    }

    /// Sets the buttons beside the heading.
    pub fn actions(self, actions: Markup) -> Self {
        Self { actions: Some(actions), ..self }
    }

    /// Sets the tabs. A tab is marked as current if the page's path starts with its link.
    pub fn tabs<L: Into<String>>(self, tabs: impl IntoIterator<Item = (&'static str, L)>) -> Self {
        Self { tabs: tabs.into_iter().map(|(text, link)| (text, link.into())).collect(), ..self }
    }

    /// Sets the `unibusctl` command that shows the same information in a terminal.
    pub fn command(self, words: &[&str]) -> Self {
        Self { command: Command::new(words).words, ..self }
    }

    /// Makes the page refresh itself while it is visible.
    pub fn live(self) -> Self {
        Self { is_live: true, ..self }
    }

    /// Makes the page refresh itself from `url`, which is cheaper to render than the whole page.
    pub fn live_from(self, url: String) -> Self {
        Self { live_url: Some(url), ..self.live() }
    }
}
