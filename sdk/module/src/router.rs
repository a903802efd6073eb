//! Routers: modules that copy records to further topics while they are produced.

use crate::{Config, Message, Output, Result};

/// Routes produced records to additional topics. The record itself always stays in its own topic;
/// the outputs are committed together with it. Export it with [`router!`](crate::router!).
///
/// ```
/// use logmill_module::prelude::*;
///
/// /// Copies a record to the topic named in its header.
/// struct ByHeader;
///
/// impl Router for ByHeader {
///     fn init(_config: &Config) -> Result<Self> {
///         Ok(Self)
///     }
///
///     fn route(&mut self, message: Message) -> Result<Vec<Output>> {
///         let Some(topic) = message.header_text("to") else { return Ok(vec![]) };
///         Ok(vec![Output { value: message.value.clone(), ..Output::to(topic) }])
///     }
/// }
///
/// logmill_module::router!(ByHeader);
///
/// let mut router = ByHeader::init(&Config::default())?;
/// let routed = router.route(Message::new("hello").with_header("to", "greetings"))?;
/// assert_eq!(routed, [Output::to("greetings").value("hello")]);
/// assert_eq!(router.route(Message::new("hello"))?, []);
/// # Ok::<(), Error>(())
/// ```
pub trait Router: Sized {
    /// Creates an instance of the router, before it gets any record.
    ///
    /// # Errors
    /// An error fails the deployment, with the error's text.
    fn init(config: &Config) -> Result<Self>;

    /// Returns the additional outputs for a record that is being produced, and so has no offset or
    /// append time yet.
    ///
    /// If there are no outputs, the record just stays in its topic. With `--unrouted refuse`, its
    /// batch is rejected instead, and with `--alternate`, it is also copied to that topic.
    ///
    /// # Errors
    /// An error rejects the producer's whole batch, with the error's text and the record's index.
    /// With `--alternate`, the record is copied to that topic instead.
    fn route(&mut self, message: Message) -> Result<Vec<Output>>;
}

/// Exports a [`Router`] as `logmill:module/router`. Use it once per crate.
#[macro_export]
macro_rules! router {
    ($module:ty) => {
        $crate::__export! {
            $module: $crate::Router, router, export_router,
            route() -> Vec<$crate::guest::types::Output>, $crate::guest::routed
        }
    };
}
