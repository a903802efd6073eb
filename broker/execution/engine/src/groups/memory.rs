//! The memory budget for the metadata and assignments of group members.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_model::{Right, TokenName};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::{MEMBERS_KIB_MAX, TOKEN_QUOTA_DIVISOR};
use crate::{MemberError, Principal};

/// The quota of a token that is restricted to some topics.
const QUOTA_KIB: usize = MEMBERS_KIB_MAX / TOKEN_QUOTA_DIVISOR;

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
    pub(super) fn reserve(
        &self,
        principal: &Principal,
        bytes: usize,
    ) -> Result<Reservation, MemberError> {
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
