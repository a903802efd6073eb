//! The layouts of the internal records that the log and the cluster read, and the encoding that all
//! internal records share. `broker/storage/state/src/internal.rs` has the format and the other layouts.

mod catalog;
mod contents;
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
pub use layout::{TopicLayout, needs_controller, shard_of_partition};
pub use segments::{
    AcceptedRange, AcceptedRecord, CsnRange, RemovedRecord, SegmentRecord, SegmentsRecord,
    SplitRecord, StartRecord, TimeRecord,
};
pub use tokens::{AccessKeyRecord, ScramVerifier, ScramVerifiers, TokenRecord, TokensRecord};

use crate::{Error, Record};

const VERSION: u8 = 1;

/// The type of a record's value, and its name in errors.
#[derive(Debug, Clone, Copy)]
pub struct Kind(pub u8, pub &'static str);

impl Kind {
    /// A record with this CBOR value; None deletes the key.
    pub fn record<T: Serialize>(self, key: impl Into<Bytes>, value: Option<&T>) -> Record {
        let value = value.map(|value| self.encode(value));
        Record { key: Some(key.into()), value, ..Record::default() }
    }

    /// Encodes a CBOR value.
    pub fn encode(self, value: &impl Serialize) -> Bytes {
        self.value(&minicbor_serde::to_vec(value).expect("these values have a CBOR form"))
    }

    /// A value: type, version, and these bytes.
    pub fn value(self, body: &[u8]) -> Bytes {
        [&[self.0, VERSION][..], body].concat().into()
    }

    /// Decodes a CBOR value.
    pub fn decode<T: DeserializeOwned>(self, value: Option<&[u8]>) -> Result<Option<T>, Error> {
        let decode = |body| minicbor_serde::from_slice(body).map_err(|error| self.bad(error));
        value.map(|value| decode(self.body(value)?)).transpose()
    }

    /// Checks the type and version, and returns the bytes after them.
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

    pub fn bad(self, what: impl ToString) -> Error {
        Error::Layout { noun: self.1, what: what.to_string() }
    }
}

/// The parts of a text key such as `topic/NAME`; the last one, of at most `parts_max`, has the rest.
pub fn key_parts(key: Option<&[u8]>, parts_max: usize) -> Vec<&str> {
    let text = key.and_then(|key| std::str::from_utf8(key).ok()).unwrap_or_default();
    text.splitn(parts_max, '/').collect()
}
