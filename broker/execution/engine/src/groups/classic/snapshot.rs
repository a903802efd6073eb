//! Converts a group of Kafka clients to its stored form, and back.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use logmill_model::{Rights, as_ms};
use logmill_state::internal::{ClassicMemberRecord, GenerationRecord, MemberRecord};

use super::{Classic, Join, Member, Phase};
use crate::groups::memory::MemberMemory;
use crate::groups::stored::Snapshot;
use crate::{Principal, Token};

impl Classic {
    /// Restores a group from its stored generation and the `records` of its members, of which there
    /// must be at least one. Their sessions start at `now`, and so does a rebalance that was
    /// interrupted.
    pub(in crate::groups) fn load(
        now: Instant,
        stored: &GenerationRecord,
        records: &BTreeMap<String, MemberRecord>,
        memory: &MemberMemory,
    ) -> Self {
        let GenerationRecord { generation, protocol_type, protocol, leader, is_stable } =
            stored.clone();
        let mut group = Self {
            generation,
            phase: Phase::Stable,
            protocol_type,
            protocol,
            leader,
            ..Self::default()
        };
        for (id, record) in records {
            let MemberRecord::Classic(record) = record.clone() else { continue };
            let token = record.token.map(|(name, rights)| Token::transient(name, rights));
            let join = Join {
                principal: token.map_or(Principal::Operator, Principal::Token),
                member: id.clone(),
                instance: record.instance,
                client: record.client,
                host: record.host,
                protocol_type: group.protocol_type.clone(),
                protocols: record.protocols,
                session: Duration::from_millis(record.session_ms),
                rebalance: Duration::from_millis(record.rebalance_ms),
                requires_member_id: false,
            };
            // A member that was admitted stays, even if it no longer fits the budget.
            let reserved = Some(memory.member(&join.principal, join.bytes()));
            let assignment = memory.assignment(&join.principal, record.assignment);
            let member =
                Member { is_joining: false, assignment, ..Member::new(now, join, reserved) };
            group.members.insert(id.clone(), member);
        }
        if !is_stable {
            group.rebalance(now);
        }
        group
    }

    /// Raises the generation of an empty group to the stored `generation`, so that no number is
    /// reused. Does nothing if the group has members.
    pub(in crate::groups) fn continue_after(&mut self, generation: i32) {
        if self.is_empty() {
            self.generation = self.generation.max(generation);
        }
    }

    /// Returns the group's durable state: its generation and all members.
    pub(in crate::groups) fn snapshot(&self) -> Snapshot {
        let generation = (self.generation > 0 || !self.is_empty()).then(|| GenerationRecord {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            is_stable: self.phase == Phase::Stable,
        });
        let members = self.members.iter().map(|(id, member)| {
            let principal = &member.principal;
            let record = ClassicMemberRecord {
                token: principal.token_name().map(|name| (name.clone(), Rights::clone(principal))),
                instance: member.instance.clone(),
                client: member.client.clone(),
                host: member.host,
                protocols: member.protocols.clone(),
                session_ms: as_ms(member.session),
                rebalance_ms: as_ms(member.rebalance),
                assignment: member.assignment.clone(),
            };
            (id.clone(), MemberRecord::Classic(Box::new(record)))
        });
        Snapshot { generation, members: members.collect() }
    }
}
