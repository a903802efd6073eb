//! The internal topic `_erasures`: the record keys that users have erased.
//!
//! Each shard has its own copy of an erasure, and its own *cutoff*: the commit before which the
//! keys' records are erased. **The cutoff is the commit that appends the erasure's
//! [`ErasuresRecord::Cutoff`]**, and is not stored as a number or a time. So it stays right when a
//! backup renumbers the commits, or an operator corrects the clock.

use bytes::Bytes;
use logmill_model::{DeploymentId, Error, Record, Timestamp};
use logmill_wire::ErasureId;
use serde::{Deserialize, Serialize};

use super::{ErasureScope, Kind, key_parts};
use crate::fingerprints::Fingerprint;

const ERASURE: Kind = Kind(62, "erasure");
const CUTOFF: Kind = Kind(63, "cutoff of an erasure");
const HISTORY: Kind = Kind(64, "start of a history");

/// One erasure of record keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureRecord {
    /// When the erasure was requested.
    pub created_ts: Timestamp,
    pub scope: ErasureScope,
    /// The number of keys, which outlasts the keys themselves.
    pub key_count: u32,
    pub keys: ErasedKeys,
}

/// The keys of an erasure, in the form that its current phase needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErasedKeys {
    /// The keys themselves, for as long as a replay may have to repeat their deletion.
    Plain(Vec<Bytes>),
    /// The [hashes](Self::hash) of the keys, while a full pass removes their records. That pass
    /// also removes the earlier version of this record, which has the keys.
    Hashed { salt: u64, hashes: Vec<Fingerprint> },
    /// No keys are needed any more, since a full pass that ended at this time has removed all their
    /// records.
    Removed(Timestamp),
}

impl ErasedKeys {
    /// Hashes a key with a salt: the first 96 bits of the SHA-256 of the big-endian salt, followed
    /// by the key.
    pub fn hash(salt: u64, key: &[u8]) -> Fingerprint {
        Fingerprint::from_key(&[&salt.to_be_bytes()[..], key].concat())
    }

    /// Returns the total size of the [plain](Self::plain) keys, in bytes.
    pub fn plain_bytes(&self) -> u64 {
        self.plain().iter().map(|key| key.len() as u64).sum()
    }

    /// Returns the keys; none once they are hashed.
    pub fn plain(&self) -> &[Bytes] {
        match self {
            Self::Plain(keys) => keys,
            Self::Hashed { .. } | Self::Removed(_) => &[],
        }
    }
}

/// A decoded record of `_erasures`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ErasuresRecord {
    /// The erasure with this ID, or `None` once it is too old to report.
    Erasure(ErasureId, Option<Box<ErasureRecord>>),
    /// Fixes the cutoff of an erasure at this record's commit. With `is_set: false`, deletes the
    /// cutoff of an erasure whose records are removed.
    Cutoff { id: ErasureId, is_set: bool },
    /// The time up to which the history of a deployment is incomplete, because erased records are
    /// removed from it. `None` if the deployment was deleted.
    ErasedUntil(DeploymentId, Option<Timestamp>),
}

impl ErasuresRecord {
    /// Encodes the record for appending to `_erasures`.
    pub fn encode(&self) -> Record {
        match self {
            Self::Erasure(id, erasure) => ERASURE.record(format!("erasure/{id}"), erasure.as_ref()),
            Self::Cutoff { id, is_set } => {
                CUTOFF.record(format!("cutoff/{id}"), is_set.then_some(&true))
            }
            Self::ErasedUntil(DeploymentId(id), time) => {
                HISTORY.record(format!("history/{id}"), time.as_ref())
            }
        }
    }

    /// Decodes the key and value of a record of `_erasures`.
    ///
    /// # Errors
    /// [`Error::Layout`] if the key is unknown or the value is invalid.
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        let bad_key = || ERASURE.bad("unknown key");
        let [kind, id] = key_parts(key, 2)[..] else { return Err(bad_key()) };
        let id: u64 = id.parse().map_err(|_| bad_key())?;
        match kind {
            "erasure" => Ok(Self::Erasure(ErasureId(id), ERASURE.decode(value)?)),
            "cutoff" => {
                let is_set = CUTOFF.decode::<bool>(value)?.is_some();
                Ok(Self::Cutoff { id: ErasureId(id), is_set })
            }
            "history" => Ok(Self::ErasedUntil(DeploymentId(id), HISTORY.decode(value)?)),
            _ => Err(bad_key()),
        }
    }
}
