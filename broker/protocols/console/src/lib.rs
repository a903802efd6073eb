//! The web console. Its pages are rendered on the server from the broker's responses.
//!
//! Pages use the same requests as any client, with the rights of the signed-in user, the *visitor*.
//! **The console can therefore do nothing that the CLI cannot**, and each page shows the equivalent
//! commands. This crate does not handle sockets, tokens or the engine: the server provides a
//! [`Broker`].
//!
//! | Page | File |
//! |---|---|
//! | Problems and broker health | `overview.rs` |
//! | The graph of topics and deployments | `topology.rs` |
//! | Topics, and their records | `topics.rs` |
//! | The search of a topic | `search.rs` |
//! | A record and its lineage | `record.rs` |
//! | The events of one key | `timeline.rs` |
//! | Modules, queues, webhooks and bindings | `deployments.rs` |
//! | The state of a module | `state.rs` |
//! | Dead letters, and redrive previews | `dead_letters.rs` |
//! | Replays | `replays.rs` |
//! | Consumer groups | `groups.rs` |
//! | Cluster members | `cluster.rs` |
//!
//! # Add a page
//!
//! Write a file with `pub(crate) fn routes() -> Router` and its template, and merge it in
//! [`pages`]. The shared layout is `layout.html`. The browser replaces `<main>` whenever it
//! changes, so no page needs a script. A page never cuts a list or a value off without a way to the
//! rest: use `paging.rs` and `download.rs`.
//!
//! A form that makes a change starts with `form::once`, and submits whatever limits the change to
//! what its page has shown. Give each new visible field a label in `entered.rs`.

#![forbid(unsafe_code)]

mod assets;
mod broker;
mod chart;
mod cluster;
mod confirm;
mod dead_letters;
mod deployments;
mod download;
mod entered;
mod events;
mod failure;
mod form;
mod groups;
mod history;
mod layout;
mod module_log;
mod overview;
mod paging;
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
pub use form::{has_form_id, is_same_page};
pub use history::{History, SAMPLE_INTERVAL};
pub use layout::{Notice, cookie, sign_in_page};

/// Returns the router of all pages. The server must attach an `Arc<dyn Broker>` to each request as
/// an extension.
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
