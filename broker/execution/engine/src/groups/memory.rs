//! Charges the members of groups to their tokens, in the budget for clients.
//!
//! A member pays for ordinary metadata and an ordinary assignment when it first joins. So a group can
//! rebalance while its token is at its limit.

use bytes::Bytes;
use logmill_catalog::Catalog;
use logmill_model::BudgetKind;
use logmill_state::budget::{Account, Budgets, Holder};

use super::member::Join;
use crate::limits::MEMBER_BYTES_MAX;
use crate::{MemberError, Principal};

/// The charge of a member, in bytes, and the size of its metadata, and of its assignment, that this includes.
const MEMBER_BYTES: usize = 8 << 10;
const INCLUDED_BYTES: usize = 3 << 10;
/// Memory overhead of each protocol, topic, partition or grant of a member, in bytes.
pub(super) const ENTRY_BYTES: usize = 64;

/// An assignment, and the account that pays for it.
struct Assignment {
    bytes: Bytes,
    _memory: Account,
}

impl AsRef<[u8]> for Assignment {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[derive(Default)]
pub(super) struct MemberMemory(pub(super) Budgets);

impl MemberMemory {
    /// Charges a member with this much metadata, whether or not there is room.
    pub(super) fn member(&self, principal: &Principal, bytes: usize) -> Account {
        self.charge(principal, MEMBER_BYTES + bytes.saturating_sub(INCLUDED_BYTES))
    }

    /// Returns the same assignment, which is charged until it is dropped.
    pub(super) fn assignment(&self, principal: &Principal, bytes: Bytes) -> Bytes {
        let _memory = self.charge(principal, bytes.len().saturating_sub(INCLUDED_BYTES));
        Bytes::from_owner(Assignment { bytes, _memory })
    }

    /// Checks that there is room for a member with this much metadata, in place of its `earlier` charge.
    pub(super) fn admit_member(
        &self,
        principal: &Principal,
        bytes: usize,
        earlier: u64,
    ) -> Result<(), MemberError> {
        let needed = MEMBER_BYTES + bytes.saturating_sub(INCLUDED_BYTES);
        self.admit(principal, (needed as u64).saturating_sub(earlier))
    }

    /// Checks that there is room for an assignment of this size.
    pub(super) fn admit_assignment(
        &self,
        principal: &Principal,
        bytes: usize,
    ) -> Result<(), MemberError> {
        check_size(bytes)?;
        self.admit(principal, bytes.saturating_sub(INCLUDED_BYTES) as u64)
    }

    fn admit(&self, principal: &Principal, bytes: u64) -> Result<(), MemberError> {
        let has_room = bytes == 0 || self.charge(principal, 0).room() >= bytes;
        if has_room { Ok(()) } else { Err(MemberError::Memory) }
    }

    fn charge(&self, principal: &Principal, bytes: usize) -> Account {
        let holder = Holder::Token(principal.name().to_owned());
        let mut account = self.0.account(BudgetKind::Clients, holder, &Catalog::default());
        account.set(bytes as u64);
        account
    }
}

/// Checks the size of a Kafka member's metadata or assignment.
pub(super) fn check_size(bytes: usize) -> Result<(), MemberError> {
    if bytes > MEMBER_BYTES_MAX { Err(MemberError::Full) } else { Ok(()) }
}

impl Join {
    /// The memory of its metadata, in bytes.
    pub(super) fn bytes(&self) -> usize {
        // The topics are also kept in parsed form.
        let entries = self.protocols.len() + self.topics().len() + self.principal.grants.len();
        let names = self.protocol_type.len() + self.instance.as_ref().map_or(0, String::len);
        let bytes: usize =
            self.protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum();
        bytes + names + entries * ENTRY_BYTES
    }
}
