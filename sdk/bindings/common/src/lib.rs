//! Adapts [`logmill_client`] to languages that have their own event loop.
//!
//! A [`Handle`] is a client, a producer or another object. Its methods return an [`Operation`],
//! which results in a [`Value`] or a [`Failure`]. A *binding* is the native extension for one
//! language, Python or Node.js. It converts only these four types, and code in that language adds
//! the typed API.
//!
//! **The language's thread polls each operation.** So an operation that need not wait costs no
//! thread switch, canceling one drops its future as in Rust, and no Rust thread ever enters the
//! interpreter.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod client;
mod cursor;
mod failure;
mod handle;
mod operation;
mod producer;
mod unfinished;
mod value;
mod wakeups;
mod worker;

pub use failure::Failure;
pub use handle::Handle;
pub use logmill_client::Bytes;
pub use operation::Operation;
pub use producer::Outgoing;
pub use value::Value;
pub use wakeups::Wakeups;

/// The result of an operation, by default a [`Value`] for the calling language.
type Result<T = Value> = std::result::Result<T, Failure>;
