//! Idempotency keys, which let a consumer act only once on records that are duplicates of each other.
//!
//! A record *claims* a key, such as an order's ID. For the deployment's idempotency window, a later
//! record that claims the same key learns that it is a duplicate.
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

/// The result of [`claim_key`]: whether the current record is the first to claim an idempotency
/// key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Claim {
    /// No other record has claimed the key, so the current record now has it.
    First,
    /// The record at this position has already claimed the key, within the deployment's idempotency
    /// window.
    Seen(Position),
}

/// The position of a record in the log.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The name of the record's topic.
    pub topic: String,
    /// The record's partition.
    pub partition: u32,
    /// The record's offset in its partition.
    pub offset: u64,
}

/// Claims an idempotency key of at most 1 KiB for the current record. An empty key fails the
/// attempt.
///
/// The claim is committed together with the verdict if that is [`done`](crate::Verdict::done) or
/// [`drop`](crate::Verdict::drop). Any other verdict releases the key, unless the record has since
/// made an [unsafe call](crate::http::Request::fetch) that may have had an effect. Claiming a key
/// again for the same record returns [`Claim::First`] again.
///
/// All partitions of a topic share the keys, and a deployment with several sources must choose
/// with `idempotency_keys` whether its topics do. With `idempotency_scope = "key"`, only the records
/// with the same record key share them.
///
/// If another record that has no outcome yet has claimed the same key, this function does not
/// return. The broker aborts the handler without counting an attempt, and calls it again once the
/// other record has its outcome.
#[must_use]
pub fn claim_key(key: &str) -> Claim {
    crate::host::claim_key(key)
}
