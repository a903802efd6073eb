//! SDK for writing Logmill modules: components that run inside the broker. Its manual is
//! `broker/docs/reference/module-sdk.md` in Logmill's repository.
//!
//! A module implements one or more of these traits, each exported by a macro:
//!
//! | trait | exported by | returns |
//! |---|---|---|
//! | [`Consumer`] | [`consumer!`] | a [`Verdict`] for each record of its topics |
//! | [`StreamModule`](stream::StreamModule) | [`stream!`] | the same, also for each timer; it has state per key, windows and joins |
//! | [`Router`] | [`router!`] | additional [`Output`]s for a record that is being produced |
//! | [`Filter`] | [`filter!`] | a `bool`: whether a subscriber gets the record |
//!
//! ```
//! use logmill_module::prelude::*;
//!
//! struct Triage {
//!     team: String,
//! }
//!
//! impl Consumer for Triage {
//!     fn init(config: &Config) -> Result<Self> {
//!         Ok(Self { team: config.require("team")?.to_owned() })
//!     }
//!
//!     fn handle(&mut self, message: Message) -> Result<Verdict> {
//!         let text = message.text()?; // `?`: a value that is not text becomes a dead letter
//!         if text.is_empty() {
//!             return Ok(Verdict::drop("empty"));
//!         }
//!         info!("{} bytes for {}", text.len(), self.team);
//!         Ok(Verdict::done([Output::to("issues").value(text).header("team", self.team.as_str())]))
//!     }
//! }
//!
//! logmill_module::consumer!(Triage);
//! ```
//!
//! All types are plain Rust values, so you can test a handler natively: create a [`Message`], call
//! the handler, and compare the verdict. In such a test, [`testing`] replaces the broker's log,
//! clock, random bytes, state, idempotency keys and HTTP requests.
//!
//! ```
//! # use logmill_module::prelude::*;
//! # struct Triage;
//! # impl Consumer for Triage {
//! #     fn init(_: &Config) -> Result<Self> { Ok(Self) }
//! #     fn handle(&mut self, message: Message) -> Result<Verdict> {
//! #         let text = message.text()?;
//! #         Ok(Verdict::done([Output::to("issues").value(text)]))
//! #     }
//! # }
//! let mut triage = Triage::init(&Config::from([("team", "core")]))?;
//! let verdict = triage.handle(Message::new("it is broken"))?;
//! assert_eq!(verdict, Verdict::done([Output::to("issues").value("it is broken")]));
//! # Ok::<(), Error>(())
//! ```
//!
//! A consumer stores data in [`state`], uses [`idempotency`] to do something only once, and calls APIs with
//! [`http`]. The [`stream`](mod@stream) module has state per key, timers, windows, joins and tables.
//!
//! The feature `json` adds `stream::Json`, and a method `json` to messages, outputs, requests and responses,
//! for types that implement serde's traits.
//! The feature `calendar` adds `stream::Calendar`, for windows in a time zone.
//! The default feature `allocator` sets a module's global allocator; disable it to set your own.
//!
//! Modules have no access to files, sockets, environment variables or threads. The broker aborts a
//! call that exceeds its limits of time or memory, and a panic discards only the instance. All effects
//! of a record are committed together, or not at all.

#[cfg(any(test, all(feature = "allocator", target_arch = "wasm32")))]
#[allow(unsafe_code, reason = "an allocator handles raw memory")]
mod allocator;
#[cfg(any(test, target_arch = "wasm32"))]
mod batch;
mod config;
mod consumer;
mod error;
mod filter;
#[cfg(feature = "json")]
mod json;
mod message;
mod output;
mod router;
mod verdict;

pub mod clock;
pub mod http;
pub mod idempotency;
pub mod log;
pub mod random;
pub mod state;
pub mod stream;

#[cfg(not(target_arch = "wasm32"))]
pub mod testing;

/// Runs the examples in the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}
#[cfg(target_arch = "wasm32")]
#[allow(missing_docs, unreachable_pub, unsafe_code, unused_qualifications, reason = "generated")]
#[rustfmt::skip]
mod bindings;
#[cfg(target_arch = "wasm32")]
#[doc(hidden)]
pub mod guest;

// The host implementation: the broker, or a test double in native builds.
#[cfg(target_arch = "wasm32")]
use guest as host;
#[cfg(not(target_arch = "wasm32"))]
use testing as host;

pub use config::Config;
pub use consumer::Consumer;
pub use error::{Context, Error, Result};
pub use filter::Filter;
pub use idempotency::{Claim, Position};
pub use message::{Header, Message};
pub use output::Output;
pub use router::Router;
pub use verdict::{Retry, Verdict};

/// The usual imports of a module: `use logmill_module::prelude::*;`.
pub mod prelude {
    pub use crate::{
        Claim, Config, Consumer, Context, Error, Filter, Header, Message, Output, Position, Result,
        Retry, Router, Verdict, clock, debug, error, http, idempotency, info, random, state, trace,
        warn,
    };
}
