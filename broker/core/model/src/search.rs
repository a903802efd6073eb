//! A search for records in a topic, and the pages of its results.
//!
//! A search scans the partitions backward from their ends, and each request returns one page.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Offset, Timestamp};

/// The conditions of a search in a topic. A record must meet all that are given.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Search {
    /// Selects only the records for which this CEL expression is true.
    pub expression: Option<String>,
    /// Selects only the records with this key, in any partition.
    pub key: Option<Bytes>,
    /// Searches only this partition.
    pub partition: Option<u32>,
    /// Selects only the records that were appended at this time or later.
    pub from: Option<Timestamp>,
    /// Selects only the records that were appended before this time.
    pub to: Option<Timestamp>,
    /// Where to continue: the [`next`](SearchPage::next) of the previous page, or `None` for the
    /// first page.
    pub cursor: Option<SearchCursor>,
}

/// The position of a search: for each partition, the offset before which it continues. The text
/// form joins the offsets with dots, as in `17.0.4`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchCursor(pub Vec<Offset>);

impl FromStr for SearchCursor {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let offsets = text.split('.').map(|offset| offset.parse::<u64>().map(Offset));
        offsets.collect::<Result<Vec<_>, _>>().map(Self)
    }
}

impl fmt::Display for SearchCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let offsets: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&offsets.join("."))
    }
}

/// The result of one search request. Its counts cover only that request.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SearchPage {
    /// The matching records, newest first.
    pub matches: Vec<SearchMatch>,
    /// The number of records that were scanned.
    pub records: u64,
    /// The size of the keys, values and headers of the scanned records, in bytes.
    pub bytes: u64,
    /// The number of records on which the expression failed or timed out. They do not count as
    /// matches.
    pub failures: u64,
    /// The first record on which the expression failed, if any.
    pub first_failure: Option<SearchFailure>,
    /// The number of offsets that were skipped because they are corrupt.
    pub corrupt: u64,
    /// Whether the scan stopped before the page was full, at the limit on the records, bytes or
    /// time of one request.
    pub is_limited: bool,
    /// Whether the scan reached the limit on the work of one request before it had read every
    /// partition, so that later pages may have newer records than this one.
    pub is_unordered: bool,
    /// The position from which the search continues, or `None` after the last page.
    pub next: Option<SearchCursor>,
}

/// A record that a search has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchMatch {
    /// The partition of the record.
    pub partition: u32,
    /// The offset of the record.
    pub offset: Offset,
    /// When the record was appended.
    pub append_ts: Timestamp,
    /// The first 1 KiB of the record's key, if it has one.
    pub key: Option<Bytes>,
    /// The first 1 KiB of the record's value, if it has one.
    pub value: Option<Bytes>,
}

/// A record on which the expression of a search failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchFailure {
    /// The partition of the record.
    pub partition: u32,
    /// The offset of the record.
    pub offset: Offset,
    /// The error message of the expression, at most 1 KiB.
    pub error: String,
}
