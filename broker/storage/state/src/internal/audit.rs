//! `_audit`: administrative changes and denied requests.

use logmill_model::{Error, Record};
use logmill_wire::AuditEntry;
use serde::{Deserialize, Serialize};

use super::Kind;

const AUDIT: Kind = Kind(44, "audit entry");

/// A record of `_audit`. A change has two: one before it runs, and one with its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// A random number that the two records of a change share.
    pub id: u64,
    /// None withdraws the first record, because another shard handles the request.
    pub entry: Option<AuditEntry>,
}

impl AuditRecord {
    /// Encodes the record to append.
    pub fn encode(&self) -> Record {
        Record { value: Some(AUDIT.encode(self)), ..Record::default() }
    }

    /// Decodes the value of a record.
    ///
    /// # Errors
    /// [`Error::Layout`].
    pub fn decode(value: Option<&[u8]>) -> Result<Self, Error> {
        AUDIT.decode(value)?.ok_or_else(|| AUDIT.bad("missing value"))
    }
}
