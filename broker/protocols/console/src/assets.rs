//! Static assets. They are embedded in the binary, so pages never contact another host.

use axum::Router;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::routing::get;

const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Returns the router of the stylesheets and scripts. They require no authentication.
pub fn assets() -> Router {
    Router::new()
        .merge(file("/assets/console.css", CSS, include_str!("../assets/console.css")))
        .merge(file("/assets/console.js", SCRIPT, include_str!("../assets/console.js")))
        .merge(file("/assets/idiomorph.js", SCRIPT, include_str!("../assets/idiomorph.js")))
        .merge(file("/assets/uplot.css", CSS, include_str!("../assets/uplot.css")))
        .merge(file("/assets/uplot.js", SCRIPT, include_str!("../assets/uplot.js")))
}

fn file(path: &str, content_type: &'static str, text: &'static str) -> Router {
    let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "max-age=300")];
    Router::new().route(path, get(move || async move { (headers, text) }))
}
