//! The records of internal topics that the log and the cluster read, and the encoding that all
//! internal records share.
//!
//! An *internal topic* stores the broker's own state in the same log as the users' records. The
//! value of each record starts with a type byte and a version byte, usually followed by CBOR. A
//! record without a value deletes its key. `broker/storage/state/src/internal.rs` describes the
//! format, and has the other kinds of records.

mod catalog;
mod contents;
mod erasure_scope;
mod key_periods;
mod layout;
mod segments;
mod tokens;
mod topics;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use catalog::{
    CatalogRecord, DeploymentRecord, FormerInputs, ResourceName, TopicRecord, VersionRecord,
    WebhookRecord,
};
pub use contents::ShardContents;
pub use erasure_scope::ErasureScope;
pub use layout::{TopicLayout, needs_controller, shard_of_partition};
pub use segments::{
    AcceptedRange, AcceptedRecord, CsnRange, FinishedPass, PassRecord, RemovedRecord,
    SegmentRecord, SegmentsRecord, SplitRecord, StartRecord, TimeRecord, UnfinishedPass,
};
pub use tokens::{AccessKeyRecord, ScramVerifier, ScramVerifiers, TokenRecord, TokensRecord};

use crate::{Error, Record};

/// The version byte in the value of every internal record.
const VERSION: u8 = 1;

/// A kind of internal record: the type byte with which its value starts, and its name in error
/// messages.
#[derive(Debug, Clone, Copy)]
pub struct Kind(pub u8, pub &'static str);

impl Kind {
    /// Creates an internal record of this kind with `value` encoded as CBOR. With `None`, the
    /// record deletes the key.
    pub fn record<T: Serialize>(self, key: impl Into<Bytes>, value: Option<&T>) -> Record {
        let value = value.map(|value| self.encode(value));
        Record { key: Some(key.into()), value, ..Record::default() }
    }

    /// Encodes the value of an internal record of this kind: the type, the version, and `value` as
    /// CBOR.
    pub fn encode(self, value: &impl Serialize) -> Bytes {
        self.value(&minicbor_serde::to_vec(value).expect("these values have a CBOR form"))
    }

    /// Returns the value of an internal record of this kind: the type, the version, and `body`.
    pub fn value(self, body: &[u8]) -> Bytes {
        [&[self.0, VERSION][..], body].concat().into()
    }

    /// Decodes the CBOR value of an internal record of this kind. Returns `None` for a record
    /// without a value.
    ///
    /// # Errors
    /// [`Error::Layout`] if the type, the version or the CBOR is wrong.
    pub fn decode<T: DeserializeOwned>(self, value: Option<&[u8]>) -> Result<Option<T>, Error> {
        let decode = |body| minicbor_serde::from_slice(body).map_err(|error| self.bad(error));
        value.map(|value| decode(self.body(value)?)).transpose()
    }

    /// Returns the bytes of an internal record's value after its type and version.
    ///
    /// # Errors
    /// [`Error::Layout`] if the value does not start with this kind's type and the current version.
    pub fn body(self, value: &[u8]) -> Result<&[u8], Error> {
        let Some(([kind, version], body)) = value.split_first_chunk::<2>() else {
            return Err(self.bad("shorter than its type and version"));
        };
        if *kind != self.0 {
            return Err(self.bad(format!("expected type {}, got {kind}", self.0)));
        }
        if *version != VERSION {
            return Err(self.bad(format!("expected version {VERSION}, got {version}")));
        }
        Ok(body)
    }

    /// Returns the error for an invalid record of this kind, with the problem that `what`
    /// describes.
    pub fn bad(self, what: impl ToString) -> Error {
        Error::Layout { noun: self.1, what: what.to_string() }
    }
}

/// Splits the key of an internal record, such as `topic/NAME`, at its slashes into at most
/// `parts_max` parts. A key that is missing or not UTF-8 counts as empty.
pub fn key_parts(key: Option<&[u8]>, parts_max: usize) -> Vec<&str> {
    let text = key.and_then(|key| std::str::from_utf8(key).ok()).unwrap_or_default();
    text.splitn(parts_max, '/').collect()
}
