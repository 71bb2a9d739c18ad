//! Serves the stylesheet, the scripts and the icon. They are compiled into the program, and pages load nothing else.

use axum::http::header;
use axum::routing::get;

use super::route::Routes;

/// Path, content type and content of each asset.
const ASSETS: [(&str, &str, &str); 4] = [
    ("/assets/console.css", "text/css; charset=utf-8", include_str!("assets/console.css")),
    ("/assets/console.js", "text/javascript; charset=utf-8", include_str!("assets/console.js")),
    ("/assets/messages.js", "text/javascript; charset=utf-8", include_str!("assets/messages.js")),
    ("/assets/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
];

/// Returns the routes that serve the stylesheet, the scripts and the icon.
pub fn routes() -> Routes {
    ASSETS.into_iter().fold(Routes::new(), |routes, (path, kind, content)| {
        routes.route(path, get(move || async move { ([(header::CONTENT_TYPE, kind)], content) }))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn assets_stay_under_100_kib() {
        assert!(super::ASSETS.iter().map(|(_, _, content)| content.len()).sum::<usize>() < 100 << 10);
    }
}
