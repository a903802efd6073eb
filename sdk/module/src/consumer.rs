//! Consumers: modules that handle each record of their topics, and return a verdict for it.

use crate::{Config, Message, Result, Verdict};

/// Returns a [`Verdict`] for each record of its topics. Export it with
/// [`consumer!`](crate::consumer!).
///
/// ```
/// use logmill_module::prelude::*;
///
/// /// Copies all values to the deployment's only output.
/// struct Copy;
///
/// impl Consumer for Copy {
///     fn init(_config: &Config) -> Result<Self> {
///         Ok(Self)
///     }
///
///     fn handle(&mut self, message: Message) -> Result<Verdict> {
///         match message.value {
///             Some(value) => Ok(Verdict::done([Output::new().value(value)])),
///             None => Ok(Verdict::drop("a tombstone")),
///         }
///     }
/// }
///
/// logmill_module::consumer!(Copy);
/// ```
pub trait Consumer: Sized {
    /// Creates an instance of the module, before it handles any record.
    ///
    /// A deployment may have several instances, and any of them may get the next record of a key.
    /// So use fields only for values that never change, such as settings, and
    /// [`state`](crate::state) for data.
    ///
    /// # Errors
    /// An error fails the deployment, with the error's text.
    fn init(config: &Config) -> Result<Self>;

    /// Makes one attempt at handling a record.
    ///
    /// # Errors
    /// An error fails the attempt, with the error's text as its detail, and the instance is kept. A
    /// panic also fails the attempt, but replaces the instance.
    fn handle(&mut self, message: Message) -> Result<Verdict>;
}

/// Exports a [`Consumer`] as `logmill:module/consumer`. Use it once per crate.
#[macro_export]
macro_rules! consumer {
    ($module:ty) => {
        $crate::__export! {
            $module: $crate::Consumer, consumer, export_consumer,
            handle(attempt) -> $crate::guest::types::Verdict, $crate::guest::handled, batch
        }
    };
}
