//! Starts the broker's async tasks. The choice of the function declares what follows a failure.
//!
//! | Function | For | After a panic |
//! |---|---|---|
//! | [`blocking`], [`offload`], [`on_thread`] | A step of the calling task that needs another thread | The panic continues in the caller |
//! | [`spawn_awaited`], [`TaskSet::spawn`], [`blocking_caught`] | Work whose owner waits for its result | The owner gets [`TaskError::Panicked`] |
//! | [`spawn_expendable`] | Work that nothing else depends on | Only that work is lost |
//! | [`TaskSupervisor::spawn_restarted`] | A loop that runs until it is stopped | It starts again, as it does if it returns early |
//! | [`spawn_essential`], [`EssentialTasks::spawn`] | A loop without which a shard or the broker cannot run | The shard is closed, or the process exits |
//!
//! Each panic is logged and counted once, where it is caught. **It never looks like a shutdown**,
//! which callers take as a reason to end without a word. Clippy rejects Tokio's own functions in
//! the broker's crates (`broker/.clippy.toml`).
//!
//! Since all tasks start here, [`report_long_polls`] can find those that hold up an async thread.
#![deny(unsafe_code)]
#![warn(missing_docs)]
#![expect(clippy::disallowed_methods, reason = "the one place that calls Tokio's spawn functions")]

mod essential;
mod long_polls;
mod offload;
mod panics;
mod spawn;
mod supervisor;

pub use essential::{EssentialTasks, spawn_essential};
pub use long_polls::{LongPoll, report_long_polls};
pub use offload::{
    Canceled, blocking, blocking_caught, blocking_if, offload, offload_if, offload_while, on_thread,
};
pub use panics::{OnPanic, TaskError, catch};
pub use spawn::{Task, TaskSet, spawn_awaited, spawn_expendable};
pub use supervisor::{Failed, RecentFailure, TaskSupervisor};

/// A boxed future that can move between threads.
pub type TaskFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
