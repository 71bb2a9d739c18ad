//! Admits the user's own browser and nobody else. Loopback is shared with other users and with every open web page.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{DOCTYPE, html};
use parking_lot::Mutex;
use serde_json::json;
use unibus_proto::signed::sha256;

use crate::base::exit::Result;
use crate::base::output::Output;
use crate::base::random::{fill, random_word};

/// The beginning of the path of a link that signs a browser in.
const OPEN: &str = "/open/";
const COOKIE: &str = "unibus_console";
/// Headers of every response. With `no-referrer`, browsers would send `Origin: null` with the console's own forms.
const HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", "default-src 'self'; frame-ancestors 'none'; form-action 'self'; base-uri 'self'"),
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

/// The secrets of one run of the console.
pub struct Guard {
    port: u16,
    /// The first segment of every path. Cookies ignore ports, so the path keeps the cookie from other local servers.
    scope: String,
    cookie: String,
    form_token: String,
    /// The secret of the one link that is unused.
    link: Mutex<String>,
    pub out: Output,
}

impl Guard {
    /// Creates the secrets for a console on this port. Links are printed to `out`.
    pub fn new(port: u16, out: Output) -> Self {
        Self { port, scope: random_word(), cookie: secret(), form_token: secret(), link: Mutex::new(secret()), out }
    }

    /// The path below which all pages lie, without a slash at its end.
    pub fn root(&self) -> String {
        format!("/{}", self.scope)
    }

    /// The token that every form must send back.
    pub fn form_token(&self) -> &str {
        &self.form_token
    }

    /// Returns whether a form has come from one of the console's pages.
    pub fn is_form_token(&self, found: &str) -> bool {
        is_same(found, &self.form_token)
    }

    /// Prints the unused link.
    pub fn print_link(&self) -> Result<()> {
        let url = format!("http://127.0.0.1:{}{OPEN}{}", self.port, self.link.lock());
        self.out.either("console", || json!({ "url": url }), || url.clone())
    }

    /// Answers a request unless it may go on to the pages.
    fn intercept(&self, request: &Request) -> Option<Response> {
        let headers = request.headers();
        let Some(host) = text(headers, "host").filter(|host| self.is_own_host(host)) else {
            let port = self.port;
            return Some(refuse(&format!(
                "The console answers only at 127.0.0.1:{port} and localhost:{port}. From another machine, forward the \
                 same port: ssh -L {port}:127.0.0.1:{port} HOST"
            )));
        };
        let path = request.uri().path();
        if let Some(link) = path.strip_prefix(OPEN).filter(|_| request.method() == Method::GET) {
            return Some(self.sign_in(link));
        }
        if is_foreign(request, host) {
            return Some(refuse("The console refuses requests from other web pages. Open it in a tab of its own."));
        }
        if !self.has_cookie(headers) {
            return Some(refuse(
                "This browser is not signed in. Open the last link that `unibusctl console` has printed.",
            ));
        }
        let is_root = path.trim_end_matches('/') == self.root();
        is_root.then(|| Redirect::to(&self.first_page()).into_response())
    }

    /// Other names could belong to anybody, who can make them resolve to loopback.
    fn is_own_host(&self, host: &str) -> bool {
        let (name, port) = host.rsplit_once(':').unwrap_or((host, "80"));
        ["127.0.0.1", "localhost"].contains(&name) && port == self.port.to_string()
    }

    fn has_cookie(&self, headers: &HeaderMap) -> bool {
        let lines = headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
        let mut cookies = lines.flat_map(|line| line.split(';')).filter_map(|cookie| cookie.trim().split_once('='));
        cookies.any(|(name, value)| name == COOKIE && is_same(value, &self.cookie))
    }

    fn first_page(&self) -> String {
        format!("{}/overview", self.root())
    }

    /// Uses up the link, and sets the cookie.
    fn sign_in(&self, found: &str) -> Response {
        {
            let mut link = self.link.lock();
            if !is_same(found, &link) {
                return refuse(
                    "This link was used already, or belongs to another console. Open the last link that `unibusctl \
                     console` has printed.",
                );
            }
            *link = secret();
        }
        self.out.hint("a browser has signed in; the next link is for another one");
        // The console works without a reader of its output.
        drop(self.print_link());

        // After a redirect, a browser that has come from another site would not send a strict cookie.
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta http-equiv="refresh" content={ "0; url=" (self.first_page()) };
                    link rel="icon" href={ (self.root()) "/assets/icon.svg" };
                    title { "unibus" }
                }
                body { a href=(self.first_page()) { "Continue to the console" } }
            }
        };
        let cookie = format!("{COOKIE}={}; Path={}; HttpOnly; SameSite=Strict", self.cookie, self.root());
        ([(header::SET_COOKIE, cookie)], axum::response::Html(page.into_string())).into_response()
    }
}

/// Refuses the requests of strangers, and adds the protective headers to every response.
pub async fn admit(State(guard): State<Arc<Guard>>, request: Request, next: Next) -> Response {
    let mut response = match guard.intercept(&request) {
        Some(response) => response,
        None => next.run(request).await,
    };
    for (name, value) in HEADERS {
        response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}

/// Returns whether another web page may have caused a request. A page on another port of this machine counts as the
/// same site, so its requests have the cookie.
fn is_foreign(request: &Request, host: &str) -> bool {
    let headers = request.headers();
    let is_own_origin = match headers.get(header::ORIGIN) {
        Some(origin) => *origin == format!("http://{host}"),
        None => request.method().is_safe(),
    };
    !is_own_origin || text(headers, "sec-fetch-site").is_some_and(|site| !["same-origin", "none"].contains(&site))
}

/// A refusal is plain text, because a link to the stylesheet would reveal the path of the cookie.
pub fn refuse(why: &str) -> Response {
    (StatusCode::FORBIDDEN, format!("{why}\n")).into_response()
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn secret() -> String {
    let mut bytes = [0; 24];
    fill(&mut bytes);
    hex::encode(bytes)
}

/// Compares hashes, so that the time of the comparison says nothing about the secret.
fn is_same(found: &str, secret: &str) -> bool {
    sha256(found.as_bytes()) == sha256(secret.as_bytes())
}
