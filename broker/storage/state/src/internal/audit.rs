//! The internal topic `_audit`: the audit log of administrative changes and denied requests.

use logmill_model::{Error, Record};
use logmill_wire::AuditEntry;
use serde::{Deserialize, Serialize};

use super::Kind;

const AUDIT: Kind = Kind(44, "audit entry");

/// A record of `_audit`. An administrative change has two: one that is written before it runs, and
/// one with its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// A random number that links the two records of a change.
    pub id: u64,
    /// The entry of the audit log. `None` withdraws the first record with this ID, because another
    /// shard handles the request.
    pub entry: Option<AuditEntry>,
}

impl AuditRecord {
    /// Encodes this value as a record to append to `_audit`.
    pub fn encode(&self) -> Record {
        Record { value: Some(AUDIT.encode(self)), ..Record::default() }
    }

    /// Decodes the value of a record of `_audit`.
    ///
    /// # Errors
    /// [`Error::Layout`] if the value is missing or malformed.
    pub fn decode(value: Option<&[u8]>) -> Result<Self, Error> {
        AUDIT.decode(value)?.ok_or_else(|| AUDIT.bad("missing value"))
    }
}
