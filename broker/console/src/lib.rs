//! The console: what one looks at in a browser. Pages are functions of what a broker answers.
//!
//! Each page asks the broker what any client may ask, with the rights of who is signed in, and renders the answers. So
//! **nothing can be seen or done here that the command line can't**, and each page says how. This crate knows no socket,
//! no token and no engine: the server gives it a [`Broker`].
//!
//! | page | where |
//! |---|---|
//! | first what needs somebody, then whether all is well | `overview.rs` |
//! | topics, and their records | `topics.rs` |
//! | a record and its way | `record.rs` |
//! | modules, queues, webhooks and bindings | `deployments.rs` |
//! | dead letters, and what a redrive would do | `dead_letters.rs` |
//! | replays | `replays.rs` |
//! | groups of subscribers | `groups.rs` |
//! | brokers that share logs | `cluster.rs` |
//!
//! # Add a page
//!
//! Write a file with `pub(crate) fn routes() -> Router` and its template, and merge it in [`pages`]. The frame
//! around each page is `layout.html`. In a browser, `<main>` is replaced whenever it changes, so no page needs a script.

#![forbid(unsafe_code)]

mod assets;
mod broker;
mod chart;
mod cluster;
mod dead_letters;
mod deployments;
mod events;
mod form;
mod frame;
mod groups;
mod history;
mod overview;
mod record;
mod replays;
mod text;
mod topics;
mod value;

use axum::Router;
use axum::middleware::from_fn;

pub use assets::assets;
pub use broker::{Broker, ReadRecord, ReadRecords, Refusal, Visitor};
pub use events::{Event, Events};
pub use frame::{Notice, cookie, sign_in_page};
pub use history::{History, SAMPLE_INTERVAL};

/// All pages. Each request needs an extension `Arc<dyn Broker>`.
pub fn pages() -> Router {
    Router::new()
        .merge(overview::routes())
        .merge(topics::routes())
        .merge(record::routes())
        .merge(deployments::routes())
        .merge(dead_letters::routes())
        .merge(replays::routes())
        .merge(groups::routes())
        .merge(cluster::routes())
        .route_layer(from_fn(frame::show_refusals))
}

#[cfg(test)]
mod tests;
