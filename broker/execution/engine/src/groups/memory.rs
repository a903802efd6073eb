//! The memory budget for the metadata and assignments of group members.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{Right, TokenName};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::member::Join;
use crate::limits::{MEMBER_BYTES_MAX, MEMBERS_KIB_MAX, TOKEN_QUOTA_DIVISOR};
use crate::{MemberError, Principal};

/// The quota of a token that is restricted to some topics.
const QUOTA_KIB: usize = MEMBERS_KIB_MAX / TOKEN_QUOTA_DIVISOR;

/// Memory overhead of each protocol, topic or grant of a member, in bytes.
const ENTRY_BYTES: usize = 64;

/// An assignment with its memory reservation.
struct Assignment {
    bytes: Bytes,
    _memory: Reservation,
}

impl AsRef<[u8]> for Assignment {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Permits are KiB.
pub(super) struct MemberMemory {
    total: Arc<Semaphore>,
    quotas: Mutex<HashMap<TokenName, Arc<Semaphore>>>,
}

/// Reserved memory, released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    _quota: Option<OwnedSemaphorePermit>,
    _total: OwnedSemaphorePermit,
}

impl Default for MemberMemory {
    fn default() -> Self {
        Self { total: Arc::new(Semaphore::new(MEMBERS_KIB_MAX)), quotas: Mutex::default() }
    }
}

impl MemberMemory {
    /// Reserves the memory for a member's metadata.
    pub(super) fn reserve_member(&self, join: &Join) -> Result<Reservation, MemberError> {
        // The topics are also kept in parsed form.
        let entries = join.protocols.len() + join.topics().len() + join.principal.grants.len();
        let names = join.protocol_type.len() + join.instance.as_ref().map_or(0, String::len);
        let bytes: usize =
            join.protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum();
        self.reserve(&join.principal, bytes + names + entries * ENTRY_BYTES)
    }

    /// Returns the same assignment, which holds a reservation until it is dropped.
    pub(super) fn reserve_assignment(
        &self,
        principal: &Principal,
        bytes: Bytes,
    ) -> Result<Bytes, MemberError> {
        let _memory = self.reserve(principal, bytes.len())?;
        Ok(Bytes::from_owner(Assignment { bytes, _memory }))
    }

    fn reserve(&self, principal: &Principal, bytes: usize) -> Result<Reservation, MemberError> {
        if bytes > MEMBER_BYTES_MAX {
            return Err(MemberError::Full);
        }
        let kib = u32::try_from(bytes / 1024 + 1).map_err(|_| MemberError::Full)?;
        let acquire = |budget: Arc<Semaphore>| {
            budget.try_acquire_many_owned(kib).map_err(|_| MemberError::Full)
        };
        Ok(Reservation {
            _quota: self.quota(principal).map(acquire).transpose()?,
            _total: acquire(Arc::clone(&self.total))?,
        })
    }

    fn quota(&self, principal: &Principal) -> Option<Arc<Semaphore>> {
        let token = principal.restricted_token(Right::Consume)?;
        let mut quotas = self.quotas.lock();
        // Each reservation holds a reference.
        quotas.retain(|_, quota| Arc::strong_count(quota) > 1);
        let quota = quotas.entry(token.clone());
        Some(Arc::clone(quota.or_insert_with(|| Arc::new(Semaphore::new(QUOTA_KIB)))))
    }
}
