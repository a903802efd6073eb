//! A consumer's state: keys and values, kept from record to record.
//!
//! Changes are committed together with the outputs if the verdict is
//! [`done`](crate::Verdict::done); any other verdict discards them. So a count in the state is
//! exact, regardless of failures and restarts, unlike one in a field. Each partition of each source
//! topic has its own keys and values.
//!
//! ```
//! use logmill_module::prelude::*;
//!
//! /// Counts the records of each key.
//! fn handle(message: Message) -> Result<Verdict> {
//!     let key = message.key_text().context("the record has no key")?;
//!     let seen: u64 = match state::get_text(key)? {
//!         Some(count) => count.parse()?,
//!         None => 0,
//!     };
//!     state::set(key, (seen + 1).to_string());
//!     Ok(Verdict::done([Output::new().key(key).value((seen + 1).to_string())]))
//! }
//!
//! let host = logmill_module::testing::TestHost::new().with_state("a", "41");
//! let verdict = handle(Message::new("x").with_key("a"))?;
//! assert_eq!(verdict, Verdict::done([Output::new().key("a").value("42")]));
//! assert_eq!(host.state()["a"], b"42");
//! # Ok::<(), Error>(())
//! ```
//!
//! A key has at most 1 KiB and a value at most 1 MiB. An attempt that exceeds a limit fails as
//! `state-limit`. For state that expires, or that several topics share, write a
//! [stream module](mod@crate::stream).

use crate::{Context, Result};

/// Returns the value of a state key, including the changes of the current handler call, or `None`
/// if the key is not set.
#[must_use]
pub fn get(key: &str) -> Option<Vec<u8>> {
    crate::host::state_get(key)
}

/// Returns the value of a state key as text, or `None` if the key is not set.
///
/// # Errors
/// If the value is not UTF-8.
#[track_caller]
pub fn get_text(key: &str) -> Result<Option<String>> {
    get(key).map(String::from_utf8).transpose().context("the state value is not UTF-8")
}

/// Sets the value of a state key. The change is committed only if the verdict is done.
pub fn set(key: &str, value: impl AsRef<[u8]>) {
    crate::host::state_set(key, value.as_ref());
}

/// Deletes a state key. The change is committed only if the verdict is done.
pub fn delete(key: &str) {
    crate::host::state_delete(key);
}
