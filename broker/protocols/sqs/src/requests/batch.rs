//! What all batch operations have in common. A batch has up to ten entries, each with an ID that
//! the client chooses and with its own result.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{Error, Kind};

/// The maximum number of entries in a batch, as in SQS.
const ENTRIES_MAX: usize = 10;
/// The maximum length of an entry's ID, in bytes.
const ID_BYTES_MAX: usize = 80;

/// A request with several entries for a queue.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", bound = "T: Deserialize<'de>")]
pub(crate) struct Batch<T> {
    #[serde(default)]
    pub(crate) queue_url: String,
    #[serde(default = "Vec::new")]
    pub(crate) entries: Vec<T>,
}

/// The per-entry results of a batch.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Results<T> {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) successful: Vec<T>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) failed: Vec<Failed>,
}

/// The result of a batch entry that failed.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Failed {
    id: String,
    /// Whether the client caused the error, as opposed to the broker.
    sender_fault: bool,
    code: &'static str,
    message: String,
}

impl<T> Results<T> {
    pub(crate) fn new() -> Self {
        Self { successful: Vec::new(), failed: Vec::new() }
    }

    /// Adds the result of the entry `id` to the successful or the failed entries.
    pub(crate) fn add(&mut self, id: String, result: Result<T, Error>) {
        match result {
            Ok(success) => self.successful.push(success),
            Err(error) => self.failed.push(Failed {
                id,
                sender_fault: error.is_sender_fault(),
                code: error.code(),
                message: error.text,
            }),
        }
    }
}

/// Validates the entry IDs of a batch.
///
/// # Errors
/// Unless there are 1 to 10 distinct IDs, each of up to 80 characters from `A-Z a-z 0-9 _ -`.
pub fn check<'a>(ids: impl IntoIterator<Item = &'a str>) -> Result<(), Error> {
    let ids: Vec<&str> = ids.into_iter().collect();
    let is_id = |id: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
        (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(is_allowed)
    };

    if ids.is_empty() {
        return Err(Error::new(Kind::EmptyBatch, "the batch is empty; send 1 to 10 entries"));
    }
    if ids.len() > ENTRIES_MAX {
        let text = format!("the batch has {} entries; send at most {ENTRIES_MAX}", ids.len());
        return Err(Error::new(Kind::ManyEntries, text));
    }
    if let Some(bad) = ids.iter().find(|id| !is_id(id)) {
        let text = format!(
            "invalid batch entry ID {bad:?}; use 1 to {ID_BYTES_MAX} characters from A-Z a-z 0-9 _ -"
        );
        return Err(Error::new(Kind::BadId, text));
    }
    if ids.iter().collect::<BTreeSet<_>>().len() < ids.len() {
        return Err(Error::new(Kind::SameIds, "batch entry IDs must be distinct"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_needs_one_to_ten_distinct_ids() {
        let eleven: Vec<String> = (0..11).map(|number| number.to_string()).collect();
        let eleven: Vec<&str> = eleven.iter().map(String::as_str).collect();
        assert_eq!(check(eleven[..10].iter().copied()), Ok(()));
        for (ids, kind) in [
            (&eleven[..], Kind::ManyEntries),
            (&[], Kind::EmptyBatch),
            (&["a", "b", "a"], Kind::SameIds),
            (&["a b"], Kind::BadId),
            (&[""], Kind::BadId),
        ] {
            assert_eq!(check(ids.iter().copied()).unwrap_err().kind, kind);
        }
    }
}
