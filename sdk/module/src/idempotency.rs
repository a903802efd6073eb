//! Lets a consumer do something only once.
//!
//! ```
//! use logmill_module::prelude::*;
//!
//! /// Charges each order once.
//! fn handle(message: Message) -> Result<Verdict> {
//!     let order = message.key_text().context("the record has no key")?;
//!     match idempotency::claim_key(order) {
//!         Claim::First => Ok(Verdict::done([Output::to("charges").key(order)])),
//!         Claim::Seen(by) => Ok(Verdict::drop(format!("charged by offset {}", by.offset))),
//!     }
//! }
//!
//! let position = Position { topic: "orders".to_owned(), partition: 0, offset: 7 };
//! let _host = logmill_module::testing::TestHost::new().with_claimed("17", position);
//! assert_eq!(handle(Message::new("").with_key("17"))?, Verdict::drop("charged by offset 7"));
//! # Ok::<(), Error>(())
//! ```

/// The owner of an idempotency key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Claim {
    /// The key is new, and this record claims it.
    First,
    /// The record at this position claimed the key, within the deployment's window.
    Seen(Position),
}

/// The position of a record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Its topic.
    pub topic: String,
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: u64,
}

/// Claims a key of at most 1 KiB for this record; an empty key fails the attempt. The claim is
/// committed together with the verdict if that is [`done`](crate::Verdict::done) or
/// [`drop`](crate::Verdict::drop); any other verdict releases the key, unless the record has since
/// made an [unsafe call](crate::http::Request::fetch) that may have had an effect. Keys are shared by all
/// topics and partitions of the deployment, or with `idempotency_scope = "key"` by the records with
/// the same key. Claiming a key again for the same record returns [`Claim::First`] again.
///
/// If another record in flight claims the same key, this does not return: the broker aborts the
/// call, without counting an attempt, and repeats it from the start once that record has its
/// outcome.
#[must_use]
pub fn claim_key(key: &str) -> Claim {
    crate::host::claim_key(key)
}
