//! The web console. Pages are rendered on the server from broker responses.
//!
//! Pages use the same requests as any client, with the rights of the signed-in user. **The console
//! can therefore do nothing that the CLI cannot**, and each page shows the equivalent commands.
//! This crate does not handle sockets, tokens or the engine: the server provides a [`Broker`].
//!
//! | page | where |
//! |---|---|
//! | problems and broker health | `overview.rs` |
//! | the graph of topics and deployments | `topology.rs` |
//! | topics, and their records | `topics.rs` |
//! | the search of a topic | `search.rs` |
//! | a record and its lineage | `record.rs` |
//! | the events of one key | `timeline.rs` |
//! | modules, queues, webhooks and bindings | `deployments.rs` |
//! | the state of a module | `state.rs` |
//! | dead letters, and redrive previews | `dead_letters.rs` |
//! | replays | `replays.rs` |
//! | consumer groups | `groups.rs` |
//! | cluster members | `cluster.rs` |
//!
//! # Add a page
//!
//! Write a file with `pub(crate) fn routes() -> Router` and its template, and merge it in
//! [`pages`]. The shared layout is `layout.html`. The browser replaces `<main>` whenever it
//! changes, so no page needs a script.

#![forbid(unsafe_code)]

mod assets;
mod broker;
mod chart;
mod cluster;
mod confirm;
mod dead_letters;
mod deployments;
mod events;
mod failure;
mod form;
mod groups;
mod history;
mod layout;
mod module_log;
mod overview;
mod record;
mod replays;
mod search;
mod state;
mod text;
mod timeline;
mod topics;
mod topology;
mod value;
mod watermarks;

use axum::Router;
use axum::middleware::from_fn;

pub use assets::assets;
pub use broker::{Broker, ErrorResponse, Visitor};
pub use events::{Event, Events};
pub use history::{History, SAMPLE_INTERVAL};
pub use layout::{Notice, cookie, sign_in_page};

/// All pages. Each request needs an extension `Arc<dyn Broker>`.
pub fn pages() -> Router {
    Router::new()
        .merge(overview::routes())
        .merge(topology::routes())
        .merge(topics::routes())
        .merge(search::routes())
        .merge(record::routes())
        .merge(timeline::routes())
        .merge(deployments::routes())
        .merge(state::routes())
        .merge(dead_letters::routes())
        .merge(replays::routes())
        .merge(groups::routes())
        .merge(cluster::routes())
        .route_layer(from_fn(layout::show_errors))
}

#[cfg(test)]
mod tests;
