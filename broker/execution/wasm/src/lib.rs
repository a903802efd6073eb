//! Checks, compiles, instantiates, calls and limits the users' WebAssembly components.
//!
//! A [`Module`] is a component that a [`Runtime`] has checked and compiled. An [`Instance`] of it
//! handles one record or timer at a time. **Modules are untrusted**: the time, memory, output and
//! log of each attempt are limited, and a trap only discards the instance. **This crate is
//! independent of the log**, of retries and of dead letters: it returns a [`Failure`] for the
//! engine to handle. It is synchronous; the caller provides the threads.
//!
//! # Terms
//!
//! - The *guest* is the module's code, and the *host* is the broker's side of an instance.
//! - A *world* is the role in which a module is used: consumer, router or filter.
//! - A *call* is an invocation of the guest. A request that the guest makes is an *HTTP call*.
//! - An *attempt* is one try at handling a record or timer, and a *verdict* is a consumer's result
//!   for it.
//! - An instance is *lost* once a trap or a limit has stopped its guest. It cannot be called again.
#![deny(unsafe_code)]

// Shared by all parts.
mod engine;
mod error;
mod limits;
mod shared;

// Checking a component.
mod check;
mod imports;
mod inspect;
mod proposals;

// Compiling and loading it.
mod cache;
mod compile;
mod compiler_process;
mod deserialize;
mod module;
mod random;
mod runtime;

// Calling an instance.
mod failure;
mod fatal_signals;
mod guest;
mod instance;
mod state_backend;

// The host's side of a call, and its limits.
mod budget;
mod cancel;
mod host;
mod lines;
mod meter;
mod ticker;

// Converting values across the component boundary.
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
pub use proposals::Origin;
pub use random::Seed;
pub use runtime::{Runtime, Settings};
pub use state_backend::{
    CallProgress, Claim, Declared, SharedStateBackend, StateBackend, StateError, StateLimitExceeded,
};
