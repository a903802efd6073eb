//! A search of a topic, and one page of its results.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Offset, Timestamp};

/// Selects records in the partitions of a topic. A record must meet all conditions.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Search {
    /// Only records for which this CEL expression is true.
    pub expression: Option<String>,
    /// Only records with this key, in whichever partition they are.
    pub key: Option<Bytes>,
    /// Only this partition.
    pub partition: Option<u32>,
    /// Only records appended at this time or later.
    pub from: Option<Timestamp>,
    /// Only records appended before this time.
    pub to: Option<Timestamp>,
    /// The [`next`](SearchPage::next) of the previous page.
    pub cursor: Option<SearchCursor>,
}

/// For each partition, the offset before which a search continues. As text: `17.0.4`.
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

/// The result of one request. Its counts cover that request alone.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SearchPage {
    /// The matching records, newest first.
    pub matches: Vec<SearchMatch>,
    /// The number of scanned records.
    pub records: u64,
    /// The size of their keys, values and headers, in bytes.
    pub bytes: u64,
    /// The number of records on which the expression failed or timed out. They do not match.
    pub failures: u64,
    /// The first of these.
    pub first_failure: Option<SearchFailure>,
    /// The number of offsets that were skipped because they are corrupt.
    pub corrupt: u64,
    /// Whether the scan reached a limit before the page was full.
    pub is_limited: bool,
    /// Whether that happened before every partition was read, so that later pages may have newer records.
    pub is_unordered: bool,
    /// Where to continue; None after the last page.
    pub next: Option<SearchCursor>,
}

/// A matching record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchMatch {
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: Offset,
    /// When it was appended.
    pub append_ts: Timestamp,
    /// The first 1 KiB of its key.
    pub key: Option<Bytes>,
    /// The first 1 KiB of its value.
    pub value: Option<Bytes>,
}

/// A record on which the expression has no result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchFailure {
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: Offset,
    /// The error, at most 1 KiB.
    pub error: String,
}
