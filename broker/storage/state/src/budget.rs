//! Budgets for the memory that grows with traffic. All shards of a process share them.
//!
//! **A budget limits only admission.** An [`Account`] records whatever its holder uses, so recovery on a
//! smaller machine discards nothing. Whatever admits new work asks for the [room](Account::room) first.
//!
//! **No holder can exhaust a budget.** A topic or deployment may use four fifths of what the others leave. All those
//! that one token can make grow may together use eight ninths, so that one of them does not block the rest. This is the dynamic threshold of Choudhury and Hahne, "Dynamic queue
//! length thresholds for shared-memory packet switches" (1998), with α = 4 and 8.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_catalog::{Catalog, Principal, Token};
use logmill_model::{BudgetKind, DeploymentName, Right, TokenName, TopicName};
use logmill_platform::MemoryUse;
use logmill_wire::BudgetUsage;
use parking_lot::{Mutex, MutexGuard};

use crate::read_memory::ReadMemory;
use crate::views::tokens::Tokens;

/// A holder, and all holders of a tenant, may use this many times the free bytes.
const HOLDER_ALPHA: u64 = 4;
const TENANT_ALPHA: u64 = 8;

/// The user of a part of a budget.
#[derive(Debug, Clone, PartialEq, Eq, Hash, derive_more::Display)]
pub enum Holder {
    #[display("topic {_0}")]
    Topic(TopicName),
    #[display("deployment {_0}")]
    Deployment(DeploymentName),
    #[display("token {_0}")]
    Token(String),
}

/// One budget of each [kind](BudgetKind), and the memory for reads. Clones share them.
#[derive(Debug, Clone)]
pub struct Budgets {
    ledgers: [Arc<Mutex<Ledger>>; BudgetKind::ALL.len()],
    pub(crate) reads: Arc<ReadMemory>,
}

impl Default for Budgets {
    fn default() -> Self {
        Self::new(Self::default_bytes)
    }
}

impl Budgets {
    /// Creates budgets of these sizes, in bytes.
    pub fn new(max_bytes: impl Fn(BudgetKind) -> u64) -> Self {
        let ledger = |kind| {
            let rights: &[Right] = match kind {
                BudgetKind::Keys => &[Right::Produce, Right::Deploy],
                BudgetKind::Delivery => &Right::DESCRIBING,
                BudgetKind::Clients => &[],
            };
            Ledger { max_bytes: max_bytes(kind), rights, ..Ledger::default() }
        };
        Self {
            ledgers: BudgetKind::ALL.map(|kind| Arc::new(Mutex::new(ledger(kind)))),
            reads: Arc::new(ReadMemory::new(MemoryUse::Reads.default_bytes() as usize)),
        }
    }

    /// The default size of a budget, from the memory that the process may use.
    pub fn default_bytes(kind: BudgetKind) -> u64 {
        let usage = match kind {
            BudgetKind::Keys => MemoryUse::Keys,
            BudgetKind::Delivery => MemoryUse::Delivery,
            BudgetKind::Clients => MemoryUse::Clients,
        };
        usage.default_bytes()
    }

    /// Opens an empty account. The accounts of one holder, such as those of its lanes, count together.
    pub fn account(&self, kind: BudgetKind, holder: Holder, catalog: &Catalog) -> Account {
        let topic = match &holder {
            Holder::Topic(name) => Some(name),
            Holder::Deployment(name) => catalog.settings(name).and_then(|spec| spec.on.first()),
            Holder::Token(_) => None,
        };
        let topic = topic.cloned();
        Account { ledger: Arc::clone(&self.ledgers[kind as usize]), holder, topic, bytes: 0 }
    }

    /// Updates the tokens, whose rights determine the holders that count together.
    pub fn set_tokens(&self, tokens: &Tokens) {
        self.ledgers.iter().for_each(|ledger| ledger.lock().set_tokens(tokens));
    }

    /// The bytes of a budget that are in use, and its size.
    pub fn total(&self, kind: BudgetKind) -> (u64, u64) {
        let ledger = self.ledgers[kind as usize].lock();
        (ledger.used_bytes, ledger.max_bytes)
    }

    /// The bytes that a shard keeps for idempotent producers, and as many for transactional IDs. These tables
    /// are outside the budgets: when one is full, it evicts the entries that were idle for longest.
    pub fn producer_table_bytes(&self) -> usize {
        usize::try_from(self.total(BudgetKind::Clients).1 / 4).unwrap_or(usize::MAX)
    }

    /// The usage of each holder and each tenant of a budget, in no order.
    pub fn usage(&self, kind: BudgetKind) -> Vec<BudgetUsage> {
        let ledger = self.ledgers[kind as usize].lock();
        let shares = ledger.shares.iter();
        let shares = shares.map(|(holder, share)| (holder.to_string(), share.bytes, HOLDER_ALPHA));
        let tenants = ledger.tenants.iter();
        let tenants =
            tenants.map(|(name, tenant)| (format!("token {name}"), tenant.bytes, TENANT_ALPHA));
        let used = shares.chain(tenants).filter(|(_, bytes, _)| *bytes > 0);
        let usage = used.map(|(holder, used_bytes, alpha)| BudgetUsage {
            budget: kind,
            holder,
            used_bytes,
            room_bytes: ledger.room_of(used_bytes, alpha),
        });
        usage.collect()
    }
}

/// A part of the memory of a holder. Dropping it frees that part.
#[derive(derive_more::Debug)]
#[debug("Account({holder}, {bytes})")]
pub struct Account {
    ledger: Arc<Mutex<Ledger>>,
    holder: Holder,
    /// The holder, or its first source. It belongs to the tokens with a right on that topic.
    topic: Option<TopicName>,
    bytes: u64,
}

impl Account {
    /// Records how many bytes it uses now, whether or not there was room for them.
    pub fn set(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if before != bytes {
            self.open().add(&self.holder, bytes.wrapping_sub(before));
        }
    }

    /// The bytes that it uses.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The bytes by which its holder may still grow.
    pub fn room(&self) -> u64 {
        let ledger = self.open();
        ledger.room(&ledger.shares[&self.holder])
    }

    /// Locks the ledger, with a share for the holder.
    fn open(&self) -> MutexGuard<'_, Ledger> {
        let mut ledger = self.ledger.lock();
        if !ledger.shares.contains_key(&self.holder) {
            let mut share = Share { bytes: 0, topic: self.topic.clone(), tenants: Vec::new() };
            let tenants =
                ledger.tenants.iter().filter(|(_, tenant)| tenant.owns(&share, ledger.rights));
            share.tenants = tenants.map(|(name, _)| name.clone()).collect();
            ledger.shares.insert(self.holder.clone(), share);
        }
        ledger
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.set(0);
        let shares = &mut self.ledger.lock().shares;
        if shares.get(&self.holder).is_some_and(|share| share.bytes == 0) {
            shares.remove(&self.holder);
        }
    }
}

#[derive(Debug, Default)]
struct Ledger {
    max_bytes: u64,
    used_bytes: u64,
    /// The rights on a topic with which a token can make its holders grow.
    rights: &'static [Right],
    shares: HashMap<Holder, Share>,
    tenants: HashMap<TokenName, Tenant>,
}

/// The memory of one holder.
#[derive(Debug)]
struct Share {
    bytes: u64,
    topic: Option<TopicName>,
    /// The tenants with a right on that topic.
    tenants: Vec<TokenName>,
}

/// A token that is restricted to some topics, and the memory of all holders on those.
#[derive(Debug)]
struct Tenant {
    principal: Principal,
    bytes: u64,
}

impl Tenant {
    fn owns(&self, share: &Share, rights: &[Right]) -> bool {
        let allows = |topic| rights.iter().any(|right| self.principal.allows(*right, topic));
        share.topic.as_ref().is_some_and(allows)
    }
}

impl Ledger {
    /// Adds a difference in two's complement.
    fn add(&mut self, holder: &Holder, bytes: u64) {
        let share = self.shares.get_mut(holder).expect("the account has opened it");
        share.bytes = share.bytes.wrapping_add(bytes);
        self.used_bytes = self.used_bytes.wrapping_add(bytes);
        for name in &share.tenants {
            let tenant = self.tenants.get_mut(name).expect("shares name only current tenants");
            tenant.bytes = tenant.bytes.wrapping_add(bytes);
        }
    }

    /// Its own limit applies, and that of each of its tenants.
    fn room(&self, share: &Share) -> u64 {
        let tenants = share.tenants.iter().map(|name| self.tenants[name].bytes);
        let rooms = tenants.map(|bytes| self.room_of(bytes, TENANT_ALPHA));
        rooms.fold(self.room_of(share.bytes, HOLDER_ALPHA), u64::min)
    }

    fn room_of(&self, used_bytes: u64, alpha: u64) -> u64 {
        let free = self.max_bytes.saturating_sub(self.used_bytes);
        free.saturating_mul(alpha).saturating_sub(used_bytes) / (alpha + 1)
    }

    fn set_tokens(&mut self, tokens: &Tokens) {
        let outdated = self.tenants.extract_if(|name, tenant| {
            tokens.by_name.get(name).is_none_or(|token| token.rights != *tenant.principal)
        });
        for (name, _) in outdated {
            self.shares.values_mut().for_each(|share| share.tenants.retain(|own| *own != name));
        }
        for (name, token) in &tokens.by_name {
            let is_everywhere = |right: &Right| token.rights.allows_everywhere(*right);
            if self.tenants.contains_key(name) || self.rights.iter().any(is_everywhere) {
                continue;
            }
            let token = Token { name: name.clone(), token: Arc::clone(token) };
            let mut tenant = Tenant { principal: Principal::Token(token), bytes: 0 };
            for share in self.shares.values_mut() {
                if tenant.owns(share, self.rights) {
                    share.tenants.push(name.clone());
                    tenant.bytes += share.bytes;
                }
            }
            self.tenants.insert(name.clone(), tenant);
        }
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::Rights;

    use super::*;

    const MAX: u64 = 1_000_000;

    fn account(budgets: &Budgets, topic: &str) -> Account {
        let holder = Holder::Topic(topic.parse().unwrap());
        budgets.account(BudgetKind::Keys, holder, &Catalog::default())
    }

    fn filled(budgets: &Budgets, topic: &str) -> Account {
        let mut account = account(budgets, topic);
        account.set(account.room());
        account
    }

    fn producers(patterns: &[&str]) -> Tokens {
        let mut tokens = Tokens::default();
        for (number, pattern) in patterns.iter().enumerate() {
            let rights = Rights::new([Right::Produce], pattern.parse().unwrap());
            let token = Token::transient(format!("t{number}").parse().unwrap(), rights);
            tokens.by_name.insert(token.name, token.token);
        }
        tokens
    }

    #[test]
    fn a_holder_gets_four_fifths_of_what_the_others_leave() {
        let budgets = Budgets::new(|_| MAX);
        let first = filled(&budgets, "a");
        assert_eq!((first.bytes, first.room()), (800_000, 0));
        assert_eq!(account(&budgets, "a").room(), 0, "its accounts count together");
        assert_eq!(account(&budgets, "b").room(), 160_000);
        drop(first);
        assert_eq!(budgets.total(BudgetKind::Keys), (0, MAX));
        assert!(budgets.ledgers[0].lock().shares.is_empty());
    }

    #[test]
    fn an_account_may_exceed_the_budget_and_then_nothing_has_room() {
        let budgets = Budgets::new(|_| MAX);
        let mut recovered = account(&budgets, "a");
        recovered.set(3 * MAX);
        assert_eq!((recovered.room(), account(&budgets, "b").room()), (0, 0));
        recovered.set(MAX / 2);
        assert_eq!(recovered.room(), 300_000);
    }

    #[test]
    fn the_topics_of_a_token_count_together_whenever_it_was_created() {
        let budgets = Budgets::new(|_| MAX);
        let first = filled(&budgets, "a.0");
        // Neither a narrower token nor an unrestricted one changes that.
        budgets.set_tokens(&producers(&["a.*", "a.1", "a.2", "b.*", "*"]));
        let more: Vec<_> =
            (1..100).map(|number| filled(&budgets, &format!("a.{number}"))).collect();
        assert_eq!((first.bytes, more[0].bytes, more[1].bytes), (800_000, 88_888, 0));
        assert_eq!(account(&budgets, "b.0").room(), 88_889);
        let usage = budgets.usage(BudgetKind::Keys);
        let tenant = usage.iter().find(|usage| usage.holder == "token t0").unwrap();
        assert_eq!((tenant.used_bytes, tenant.room_bytes), (888_888, 0));
        budgets.set_tokens(&Tokens::default());
        assert_eq!(more[1].room(), 88_889);
    }
}
