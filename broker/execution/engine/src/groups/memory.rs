//! Charges the members of groups to their tokens, in the budget for clients.

use bytes::Bytes;
use logmill_catalog::Catalog;
use logmill_model::BudgetKind;
use logmill_state::budget::{Account, Budgets, Holder};

use super::member::Join;
use crate::limits::MEMBER_BYTES_MAX;
use crate::{MemberError, Principal};

/// Memory overhead of a member and its group, in bytes.
const MEMBER_BYTES: usize = 2048;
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
        self.charge(principal, MEMBER_BYTES + bytes)
    }

    /// Returns the same assignment, which is charged until it is dropped.
    pub(super) fn assignment(&self, principal: &Principal, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Assignment { _memory: self.charge(principal, bytes.len()), bytes })
    }

    /// Checks that there is room for a new member or assignment.
    pub(super) fn admit(&self, principal: &Principal, bytes: usize) -> Result<(), MemberError> {
        if bytes > MEMBER_BYTES_MAX {
            return Err(MemberError::Full);
        }
        let has_room = self.charge(principal, 0).room() > bytes as u64;
        if has_room { Ok(()) } else { Err(MemberError::Memory) }
    }

    fn charge(&self, principal: &Principal, bytes: usize) -> Account {
        let holder = Holder::Token(principal.name().to_owned());
        let mut account = self.0.account(BudgetKind::Clients, holder, &Catalog::default());
        account.set(bytes as u64);
        account
    }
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
