//! Charges the memory of group members to their tokens, in the memory budget for clients.
//!
//! When a member first joins, it is charged a base amount that covers metadata and an assignment of
//! ordinary size. So a group can rebalance while its token is at its limit.

use bytes::Bytes;
use logmill_catalog::Catalog;
use logmill_model::BudgetKind;
use logmill_state::budget::{Account, Budgets, Holder};

use super::member::Join;
use crate::limits::MEMBER_BYTES_MAX;
use crate::{MemberError, Principal};

/// The base charge of a member, in bytes.
const MEMBER_BYTES: usize = 8 << 10;
/// The size of a member's metadata, and separately of its assignment, that the base charge covers,
/// in bytes.
const INCLUDED_BYTES: usize = 3 << 10;
/// Memory overhead of each protocol, topic, partition or grant of a member, in bytes.
pub(super) const ENTRY_BYTES: usize = 64;

/// A Kafka member's assignment, together with the account that is charged for it until it is
/// dropped.
struct Assignment {
    bytes: Bytes,
    _memory: Account,
}

impl AsRef<[u8]> for Assignment {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Checks and charges the memory of group members against the broker's budgets.
#[derive(Default)]
pub(super) struct MemberMemory(pub(super) Budgets);

impl MemberMemory {
    /// Charges `principal` for a member with `bytes` of metadata, even beyond the budget. The
    /// charge ends when the returned account is dropped.
    pub(super) fn member(&self, principal: &Principal, bytes: usize) -> Account {
        self.charge(principal, MEMBER_BYTES + bytes.saturating_sub(INCLUDED_BYTES))
    }

    /// Charges `principal` for an assignment, and returns the same bytes. The charge ends when
    /// their last clone is dropped.
    pub(super) fn assignment(&self, principal: &Principal, bytes: Bytes) -> Bytes {
        let _memory = self.charge(principal, bytes.len().saturating_sub(INCLUDED_BYTES));
        Bytes::from_owner(Assignment { bytes, _memory })
    }

    /// Checks that the budget has room for a member with `bytes` of metadata. `earlier` is the
    /// member's current charge in bytes, which the new one replaces.
    pub(super) fn admit_member(
        &self,
        principal: &Principal,
        bytes: usize,
        earlier: u64,
    ) -> Result<(), MemberError> {
        let needed = MEMBER_BYTES + bytes.saturating_sub(INCLUDED_BYTES);
        self.admit(principal, (needed as u64).saturating_sub(earlier))
    }

    /// Checks that an assignment of `bytes` is within the size limit, and that the budget has room
    /// for it.
    pub(super) fn admit_assignment(
        &self,
        principal: &Principal,
        bytes: usize,
    ) -> Result<(), MemberError> {
        check_size(bytes)?;
        self.admit(principal, bytes.saturating_sub(INCLUDED_BYTES) as u64)
    }

    /// Checks that the budget of `principal` has room for `bytes` more.
    fn admit(&self, principal: &Principal, bytes: u64) -> Result<(), MemberError> {
        let has_room = bytes == 0 || self.charge(principal, 0).room() >= bytes;
        if has_room { Ok(()) } else { Err(MemberError::Memory) }
    }

    /// Opens an account that charges `bytes` to the token of `principal`, even beyond the budget.
    fn charge(&self, principal: &Principal, bytes: usize) -> Account {
        let holder = Holder::Token(principal.name().to_owned());
        let mut account = self.0.account(BudgetKind::Clients, holder, &Catalog::default());
        account.set(bytes as u64);
        account
    }
}

/// Rejects a Kafka member's metadata or assignment if its size in bytes exceeds
/// [`MEMBER_BYTES_MAX`].
pub(super) fn check_size(bytes: usize) -> Result<(), MemberError> {
    if bytes > MEMBER_BYTES_MAX { Err(MemberError::Full) } else { Ok(()) }
}

impl Join {
    /// Estimates the memory that the joining member's metadata takes, in bytes.
    pub(super) fn bytes(&self) -> usize {
        // The topics are also kept in parsed form.
        let entries = self.protocols.len() + self.topics().len() + self.principal.grants.len();
        let names = self.protocol_type.len() + self.instance.as_ref().map_or(0, String::len);
        let bytes: usize =
            self.protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum();
        bytes + names + entries * ENTRY_BYTES
    }
}
