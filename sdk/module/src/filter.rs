//! Modules that select the records that a subscriber, queue or webhook gets.

use crate::{Config, Message, Result};

/// Selects the records that a subscriber, queue or webhook gets, such as with
/// `logmill consume TOPIC --filter NAME`. Export it with [`filter!`](crate::filter!).
///
/// ```
/// use logmill_module::prelude::*;
///
/// /// Matches records with a key.
/// struct Keyed;
///
/// impl Filter for Keyed {
///     fn init(_config: &Config) -> Result<Self> {
///         Ok(Self)
///     }
///
///     fn matches(&mut self, message: Message) -> Result<bool> {
///         Ok(message.key.is_some())
///     }
/// }
///
/// logmill_module::filter!(Keyed);
/// ```
pub trait Filter: Sized {
    /// Creates an instance of the filter, before it gets any record.
    ///
    /// # Errors
    /// An error fails the deployment, with the error's text.
    fn init(config: &Config) -> Result<Self>;

    /// Returns whether the subscriber, queue or webhook gets this record.
    ///
    /// # Errors
    /// An error ends a subscription, with the error's text. For a queue or webhook, it counts as a
    /// failed attempt at the record.
    fn matches(&mut self, message: Message) -> Result<bool>;
}

/// Exports a [`Filter`] as `logmill:module/filter`. Use it once per crate.
#[macro_export]
macro_rules! filter {
    ($module:ty) => {
        $crate::__export! {
            $module: $crate::Filter, filter, export_filter,
            matches() -> bool, std::convert::identity
        }
    };
}
