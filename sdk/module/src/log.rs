//! The module's log, shown by `logmill module logs`.
//!
//! ```
//! use logmill_module::{info, log, warn};
//!
//! info!("{} records", 3);
//! warn!("no team is set");
//! log::write(log::Level::Debug, "a line without formatting");
//! ```
//!
//! Each call of a handler may write 64 KiB. The rest is truncated, and the log notes that.

/// The severity of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Fine-grained tracing of individual steps.
    Trace,
    /// Details for debugging.
    Debug,
    /// Normal events.
    Info,
    /// Unexpected events that the module has handled.
    Warn,
    /// A failure.
    Error,
}

/// Writes a line to the module's log, without formatting.
pub fn write(level: Level, text: &str) {
    crate::host::write_log(level, text);
}

/// Writes a line with level [`Trace`](crate::log::Level::Trace), formatted like [`format!`].
#[macro_export]
macro_rules! trace {
    ($($text:tt)+) => { $crate::log::write($crate::log::Level::Trace, &format!($($text)+)) };
}

/// Writes a line with level [`Debug`](crate::log::Level::Debug), formatted like [`format!`].
#[macro_export]
macro_rules! debug {
    ($($text:tt)+) => { $crate::log::write($crate::log::Level::Debug, &format!($($text)+)) };
}

/// Writes a line with level [`Info`](crate::log::Level::Info), formatted like [`format!`].
#[macro_export]
macro_rules! info {
    ($($text:tt)+) => { $crate::log::write($crate::log::Level::Info, &format!($($text)+)) };
}

/// Writes a line with level [`Warn`](crate::log::Level::Warn), formatted like [`format!`].
#[macro_export]
macro_rules! warn {
    ($($text:tt)+) => { $crate::log::write($crate::log::Level::Warn, &format!($($text)+)) };
}

/// Writes a line with level [`Error`](crate::log::Level::Error), formatted like [`format!`].
#[macro_export]
macro_rules! error {
    ($($text:tt)+) => { $crate::log::write($crate::log::Level::Error, &format!($($text)+)) };
}
