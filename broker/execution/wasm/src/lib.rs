//! Compiles, checks, instantiates, calls and limits the users' WebAssembly components.
//!
//! A [`Module`] is a component that a [`Runtime`] has checked and compiled; an [`Instance`] of it
//! handles one record or timer at a time. **Modules are untrusted**: the time, memory, output and log
//! of each attempt are limited, and a trap only discards the instance. **This crate is independent of
//! the log**, retries and dead letters: it returns a [`Failure`] for the engine to handle. It is
//! synchronous; the caller provides the threads.
#![deny(unsafe_code)]

mod engine;
mod error;
mod limits;
mod shared;

mod check;
mod imports;
mod inspect;

mod cache;
mod compile;
mod compiler_process;
mod deserialize;
mod module;
mod random;
mod runtime;

mod failure;
mod fatal_signals;
mod guest;
mod instance;
mod state_backend;

mod budget;
mod cancel;
mod host;
mod lines;
mod meter;
mod ticker;

mod bindings;
mod from_guest;
mod to_guest;

pub use cancel::CancelFlag;
pub use check::list_imports;
pub use compiler_process::run_if_compiler_process;
pub use error::Error;
pub use fatal_signals::record_fatal_signals;
pub use host::batch::{Attempt, BatchDriver};
pub use instance::{CallContext, Called, Instance, InstanceOptions};
pub use limits::Limits;
pub use logmill_model::Failure;
pub use module::Module;
pub use random::Seed;
pub use runtime::{Runtime, Settings};
pub use state_backend::{
    CallProgress, Claim, SharedStateBackend, StateBackend, StateError, StateLimitExceeded,
};
