//! Budgets for the memory that grows with traffic. All shards of a process share them.
//!
//! A *holder* is a topic, deployment or token that uses a part of a budget. A *tenant* is an access
//! token that is restricted to some topics, together with all holders that it can make grow.
//!
//! **A budget limits only admission.** An [`Account`] records whatever its holder uses, so recovery
//! on a smaller machine discards nothing. Code that admits new work asks for the
//! [room](Account::room) first.
//!
//! **No holder can exhaust a budget.** A holder may use four fifths of what the others leave. A
//! tenant's holders may together use eight ninths, so that one of them does not block the rest.
//! This is the dynamic threshold of Choudhury and Hahne, "Dynamic queue length thresholds for
//! shared-memory packet switches" (1998), with α = 4 and 8.
//!
//! A *ledger* is the bookkeeping of one budget. A holder's *share* is its entry there: the memory
//! that all its accounts use together.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_catalog::{Catalog, Principal, Token};
use logmill_model::{BudgetKind, DeploymentName, Right, TokenName, TopicName};
use logmill_platform::MemoryUse;
use logmill_wire::BudgetUsage;
use parking_lot::{Mutex, MutexGuard};

use crate::read_memory::ReadMemory;
use crate::views::tokens::Tokens;

/// A holder may use this many times the bytes that are free in its budget.
const HOLDER_ALPHA: u64 = 4;
/// All holders of a tenant together may use this many times the bytes that are free in the budget.
const TENANT_ALPHA: u64 = 8;

/// The topic, deployment or token that is charged for memory in a budget.
#[derive(Debug, Clone, PartialEq, Eq, Hash, derive_more::Display)]
pub enum Holder {
    #[display("topic {_0}")]
    Topic(TopicName),
    #[display("deployment {_0}")]
    Deployment(DeploymentName),
    #[display("token {_0}")]
    Token(String),
}

/// The memory budgets of a process: one of each [kind](BudgetKind), and the memory for reads.
/// Clones share them.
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
    /// Creates the budgets. `max_bytes` returns the size of each kind, in bytes.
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

    /// Returns the default size of a budget in bytes, which is a part of the memory that the
    /// process may use.
    pub fn default_bytes(kind: BudgetKind) -> u64 {
        let usage = match kind {
            BudgetKind::Keys => MemoryUse::Keys,
            BudgetKind::Delivery => MemoryUse::Delivery,
            BudgetKind::Clients => MemoryUse::Clients,
        };
        usage.default_bytes()
    }

    /// Opens an empty account in the budget of this `kind`. All accounts of one holder, such as
    /// those of a deployment's lanes, count together.
    pub fn account(&self, kind: BudgetKind, holder: Holder, catalog: &Catalog) -> Account {
        let topic = match &holder {
            Holder::Topic(name) => Some(name),
            Holder::Deployment(name) => catalog.settings(name).and_then(|spec| spec.on.first()),
            Holder::Token(_) => None,
        };
        let topic = topic.cloned();
        Account { ledger: Arc::clone(&self.ledgers[kind as usize]), holder, topic, bytes: 0 }
    }

    /// Passes the current access tokens to the budgets. Their rights determine which holders count
    /// together as a tenant.
    pub fn set_tokens(&self, tokens: &Tokens) {
        for ledger in &self.ledgers {
            ledger.lock().set_tokens(tokens);
        }
    }

    /// Returns the bytes of a budget that are in use, and its size in bytes.
    pub fn total(&self, kind: BudgetKind) -> (u64, u64) {
        let ledger = self.ledgers[kind as usize].lock();
        (ledger.used_bytes, ledger.max_bytes)
    }

    /// Returns the memory that each shard may use for its table of idempotent producers, in bytes.
    /// The same limit applies to its table of transactional IDs. These tables are outside the
    /// budgets: when one is full, it evicts the entries that were idle for longest.
    pub fn producer_table_bytes(&self) -> usize {
        usize::try_from(self.total(BudgetKind::Clients).1 / 4).unwrap_or(usize::MAX)
    }

    /// Lists each holder and each tenant that uses a part of a budget, with its usage and its room,
    /// in no particular order.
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

/// A charge for some of a holder's memory in one budget. Dropping the account releases the charge.
#[derive(derive_more::Debug)]
#[debug("Account({holder}, {bytes})")]
pub struct Account {
    ledger: Arc<Mutex<Ledger>>,
    holder: Holder,
    /// The topic that determines the holder's tenants: the holder itself, or a deployment's first
    /// source. The holder belongs to each tenant with a right on that topic.
    topic: Option<TopicName>,
    bytes: u64,
}

impl Account {
    /// Sets how many bytes this account uses now, whether or not there was room for them.
    pub fn set(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if before != bytes {
            self.open().add(&self.holder, bytes.wrapping_sub(before));
        }
    }

    /// Returns how many bytes this account uses.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns by how many bytes this account's holder may still grow.
    pub fn room(&self) -> u64 {
        let ledger = self.open();
        ledger.room(&ledger.shares[&self.holder])
    }

    /// Locks the ledger, and adds a share for this account's holder if it has none.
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

/// The size of one budget, and who uses how much of it.
#[derive(Debug, Default)]
struct Ledger {
    max_bytes: u64,
    used_bytes: u64,
    /// The rights that make a holder belong to a tenant in this budget, if the tenant's token has
    /// one of them on the holder's topic. They are those with which a token can cause the holder to
    /// use more memory.
    rights: &'static [Right],
    shares: HashMap<Holder, Share>,
    tenants: HashMap<TokenName, Tenant>,
}

/// The memory that all accounts of one holder use together.
#[derive(Debug)]
struct Share {
    bytes: u64,
    /// The topic that determines the holder's tenants: the holder itself, or a deployment's first
    /// source. `None` if the holder is a token, or has no source.
    topic: Option<TopicName>,
    /// The tenants that the holder belongs to, because their tokens have a right on its topic.
    tenants: Vec<TokenName>,
}

/// An access token that is restricted to some topics, and the memory that all holders on those
/// topics use together.
#[derive(Debug)]
struct Tenant {
    principal: Principal,
    bytes: u64,
}

impl Tenant {
    /// Whether a share belongs to this tenant, because the token has any of `rights` on the share's
    /// topic.
    fn owns(&self, share: &Share, rights: &[Right]) -> bool {
        let allows = |topic| rights.iter().any(|right| self.principal.allows(*right, topic));
        share.topic.as_ref().is_some_and(allows)
    }
}

impl Ledger {
    /// Adds `bytes` to the usage of a holder, its tenants and the whole budget. The addition wraps,
    /// so a decrease is passed in two's complement.
    fn add(&mut self, holder: &Holder, bytes: u64) {
        let share = self.shares.get_mut(holder).expect("the account has opened it");
        share.bytes = share.bytes.wrapping_add(bytes);
        self.used_bytes = self.used_bytes.wrapping_add(bytes);
        for name in &share.tenants {
            let tenant = self.tenants.get_mut(name).expect("shares name only current tenants");
            tenant.bytes = tenant.bytes.wrapping_add(bytes);
        }
    }

    /// Returns by how many bytes a holder may grow, under its own limit and that of each of its
    /// tenants.
    fn room(&self, share: &Share) -> u64 {
        let tenants = share.tenants.iter().map(|name| self.tenants[name].bytes);
        let rooms = tenants.map(|bytes| self.room_of(bytes, TENANT_ALPHA));
        rooms.fold(self.room_of(share.bytes, HOLDER_ALPHA), u64::min)
    }

    /// Returns by how many bytes a usage of `used_bytes` may grow, until it is `alpha` times the
    /// bytes that are then free.
    fn room_of(&self, used_bytes: u64, alpha: u64) -> u64 {
        let free = self.max_bytes.saturating_sub(self.used_bytes);
        free.saturating_mul(alpha).saturating_sub(used_bytes) / (alpha + 1)
    }

    /// Removes the tenants whose tokens were deleted or have other rights, and adds one for each
    /// restricted token that has none.
    fn set_tokens(&mut self, tokens: &Tokens) {
        let outdated = self.tenants.extract_if(|name, tenant| {
            tokens.by_name.get(name).is_none_or(|token| token.rights != *tenant.principal)
        });
        for (name, _) in outdated {
            for share in self.shares.values_mut() {
                share.tenants.retain(|own| *own != name);
            }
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
