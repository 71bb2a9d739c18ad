//! Lets only the user's own browser access the console. Listening on loopback is not enough, because other local users
//! and any open web page can connect to it.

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
use crate::base::random::{fill, random_hex_id};

/// Path prefix of the single-use link that signs a browser in.
const SIGN_IN_PREFIX: &str = "/open/";
const SESSION_COOKIE_NAME: &str = "unibus_console";
/// Security headers that are added to every response. The referrer policy is not `no-referrer`, because browsers would
/// then send `Origin: null` with the console's own forms.
const SECURITY_HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", "default-src 'self'; frame-ancestors 'none'; form-action 'self'; base-uri 'self'"),
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

/// Authenticates browsers, with secrets that are generated each time the console starts.
pub struct Guard {
    port: u16,
    /// A random secret that is the first segment of every page's path. The session cookie is limited to this path.
    /// Otherwise browsers would also send it to other servers on this machine, because cookies ignore ports.
    path_secret: String,
    cookie: String,
    form_token: String,
    /// The secret of the current sign-in link. It is replaced as soon as the link is used.
    link: Mutex<String>,
    pub out: Output,
}

impl Guard {
    /// Creates the secrets for a console on this port. Links are printed to `out`.
    pub fn new(port: u16, out: Output) -> Self {
        Self {
            port,
            path_secret: random_hex_id(),
            cookie: random_secret(),
            form_token: random_secret(),
            link: Mutex::new(random_secret()),
            out,
        }
    }

    /// Returns the path prefix of all pages, without a trailing slash.
    pub fn root(&self) -> String {
        format!("/{}", self.path_secret)
    }

    /// Returns the CSRF token that every form must send back.
    pub fn form_token(&self) -> &str {
        &self.form_token
    }

    /// Returns whether `found` is the CSRF token, which proves that a form comes from one of the console's pages.
    pub fn is_form_token(&self, found: &str) -> bool {
        matches_secret(found, &self.form_token)
    }

    /// Prints the current single-use sign-in link.
    pub fn print_link(&self) -> Result<()> {
        let url = format!("http://127.0.0.1:{}{SIGN_IN_PREFIX}{}", self.port, self.link.lock());
        self.out.json_or_text("console", || json!({ "url": url }), || url.clone())
    }

    /// Checks the host, origin and session cookie of `request`. Returns `None` if the request may reach its page, and
    /// otherwise the response to send instead: a refusal, the result of a sign-in, or a redirect.
    fn intercept_request(&self, request: &Request) -> Option<Response> {
        let headers = request.headers();
        let Some(host) = header_text(headers, "host").filter(|host| self.is_own_host(host)) else {
            let port = self.port;
            return Some(forbidden_response(&format!(
                "The console answers only at 127.0.0.1:{port} and localhost:{port}. From another machine, forward the \
                 same port: ssh -L {port}:127.0.0.1:{port} HOST"
            )));
        };
        let path = request.uri().path();
        if let Some(link) = path.strip_prefix(SIGN_IN_PREFIX).filter(|_| request.method() == Method::GET) {
            return Some(self.sign_in(link));
        }
        if is_cross_origin(request, host) {
            return Some(forbidden_response(
                "The console refuses requests from other web pages. Open it in a tab of its own.",
            ));
        }
        if !self.has_session_cookie(headers) {
            return Some(forbidden_response(
                "This browser is not signed in. Open the last link that `unibusctl console` has printed.",
            ));
        }
        let is_root = path.trim_end_matches('/') == self.root();
        is_root.then(|| Redirect::to(&self.first_page_path()).into_response())
    }

    /// Returns whether `host` is `127.0.0.1` or `localhost` with the console's port. The owner of any other name could
    /// make it resolve to loopback (DNS rebinding).
    fn is_own_host(&self, host: &str) -> bool {
        let (name, port) = host.rsplit_once(':').unwrap_or((host, "80"));
        ["127.0.0.1", "localhost"].contains(&name) && port == self.port.to_string()
    }

    fn has_session_cookie(&self, headers: &HeaderMap) -> bool {
        let lines = headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
        let mut cookies = lines.flat_map(|line| line.split(';')).filter_map(|cookie| cookie.trim().split_once('='));
        cookies.any(|(name, value)| name == SESSION_COOKIE_NAME && matches_secret(value, &self.cookie))
    }

    fn first_page_path(&self) -> String {
        format!("{}/overview", self.root())
    }

    /// Signs a browser in if `found` is the secret of the current link: sets the session cookie, and replaces the link.
    fn sign_in(&self, found: &str) -> Response {
        {
            let mut link = self.link.lock();
            if !matches_secret(found, &link) {
                return forbidden_response(
                    "This link was used already, or belongs to another console. Open the last link that `unibusctl \
                     console` has printed.",
                );
            }
            *link = random_secret();
        }
        self.out.hint("a browser has signed in; the next link is for another one");
        // The console keeps working even if its standard output is closed.
        drop(self.print_link());

        // After a redirect, a browser that has come from another site would not send a strict cookie.
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta http-equiv="refresh" content={ "0; url=" (self.first_page_path()) };
                    link rel="icon" href={ (self.root()) "/assets/icon.svg" };
                    title { "unibus" }
                }
                body { a href=(self.first_page_path()) { "Continue to the console" } }
            }
        };
        let cookie = format!("{SESSION_COOKIE_NAME}={}; Path={}; HttpOnly; SameSite=Strict", self.cookie, self.root());
        ([(header::SET_COOKIE, cookie)], axum::response::Html(page.into_string())).into_response()
    }
}

/// Middleware that refuses unauthenticated and cross-origin requests, and adds the security headers to every response.
pub async fn authenticate_request(State(guard): State<Arc<Guard>>, request: Request, next: Next) -> Response {
    let mut response = match guard.intercept_request(&request) {
        Some(response) => response,
        None => next.run(request).await,
    };
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}

/// Returns whether a web page of another origin may have sent `request`. A valid session cookie does not rule that out,
/// because browsers treat a page on another port of this machine as the same site.
fn is_cross_origin(request: &Request, host: &str) -> bool {
    let headers = request.headers();
    let is_own_origin = match headers.get(header::ORIGIN) {
        Some(origin) => *origin == format!("http://{host}"),
        None => request.method().is_safe(),
    };
    !is_own_origin
        || header_text(headers, "sec-fetch-site").is_some_and(|site| !["same-origin", "none"].contains(&site))
}

/// Builds a 403 response with the text `why`. The response is not a styled page, because the stylesheet's URL would
/// reveal the console's secret path prefix.
pub fn forbidden_response(why: &str) -> Response {
    (StatusCode::FORBIDDEN, format!("{why}\n")).into_response()
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn random_secret() -> String {
    let mut bytes = [0; 24];
    fill(&mut bytes);
    hex::encode(bytes)
}

/// Returns whether `found` equals `secret`. It compares their hashes, so that timing reveals nothing about the secret.
fn matches_secret(found: &str, secret: &str) -> bool {
    sha256(found.as_bytes()) == sha256(secret.as_bytes())
}
