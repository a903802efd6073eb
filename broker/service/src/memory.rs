//! Limits the memory for incoming requests and unsent responses.
//!
//! Each pool of memory is shared by all clients. A client has a [`MemoryBudget`] in it, and holds a
//! [`MemoryPermit`] for each request or response. A *frame* is one request that arrives in pieces.
//! An *account* is the credential that a client has authenticated with.
//!
//! Memory is charged when bytes arrive, not when they are announced. A client may grow while it
//! holds less than the free memory, so some always remains for another client: the dynamic
//! thresholds of Choudhury and Hahne (1998). The clients of one account always leave a fifth to
//! other accounts, since their requests may wait for a full topic indefinitely. Within an account,
//! so do the clients of one address. A client that gets no memory is not read from, so its data
//! waits in its own buffers.
//!
//! Incomplete frames could still hold all memory, and none could finish. So one frame at a time may
//! exceed the budget, which is called holding the *reserve*: the frame with the fewest missing
//! bytes, of the account that holds the least. While others wait for memory, the slowest sender's
//! frame is *evicted*, which fails its request.
//!
//! **A task that holds a permit may grow that permit, but must not wait for another one**: its own
//! could be the one that holds the reserve.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::admission::{Account, subtract};
use crate::limits::SHARE_WEIGHT;

/// How long a client must wait for memory before it evicts another's frame, and the minimum age of
/// that frame.
const EVICTION_DELAY: Duration = Duration::from_millis(500);

/// A pool of memory that all clients share.
#[derive(Debug, Clone)]
pub(crate) struct Memory(Arc<Shared>);

/// One client's share of a pool of memory. Clones refer to the same share.
#[derive(Debug, Clone)]
pub struct MemoryBudget {
    memory: Memory,
    /// The client that new permits are charged to. The budget's clones share it, since a connection
    /// learns its account only when it authenticates.
    client: Arc<Mutex<ClientId>>,
}

/// The client, address and account to which memory is charged.
#[derive(Debug, Clone, Copy)]
struct ClientId {
    /// A number that is unique to the client within the pool.
    number: u64,
    address: IpAddr,
    account: AccountKey,
}

/// The keyed hash of an [`Account`], or `None` until the client has authenticated.
type AccountKey = Option<u64>;

/// The memory that one request or response holds. Dropping the permit frees it.
#[derive(Debug)]
pub struct MemoryPermit {
    budget: MemoryBudget,
    /// The client that `bytes` are charged to.
    client: ClientId,
    bytes: usize,
    /// The ID of the permit's frame in the ledger, while the frame is incomplete or waits for
    /// memory.
    frame: Option<u64>,
    /// Whether this permit holds the reserve, and so grows without being charged.
    has_reserve: bool,
    /// Notified when the permit's frame is evicted.
    evicted: Arc<Notify>,
}

#[derive(Debug)]
struct Shared {
    ledger: Mutex<Ledger>,
    /// Notified when memory is freed. Wakes all tasks that have waited for less than
    /// [`EVICTION_DELAY`].
    freed: Notify,
    /// Notified when memory is freed. Wakes the tasks that have waited for longer than
    /// [`EVICTION_DELAY`], one at a time: thousands may wait for a full topic, and waking them all
    /// would slow down every request.
    freed_for_overdue: Notify,
    hasher: RandomState,
}

/// The record of who holds how much of a pool, and of the frames that are incomplete.
#[derive(Debug, Default)]
struct Ledger {
    /// The size of the pool, in bytes.
    total: usize,
    used: usize,
    /// The most bytes that one client may hold, unless a single request needs more.
    client_max: usize,
    /// The bytes that each client holds, by its number.
    held: HashMap<u64, usize>,
    /// The bytes that each account holds.
    by_account: HashMap<AccountKey, usize>,
    /// The bytes that each account holds from each address.
    by_address: HashMap<(AccountKey, IpAddr), usize>,
    /// The incomplete frames that wait for more bytes from their sender, by ID.
    arriving: BTreeMap<u64, Incoming>,
    /// The account and the number of missing bytes of each frame that waits for memory, by ID.
    waiting: BTreeMap<u64, (AccountKey, usize)>,
    /// Whether a frame holds the reserve, and so may exceed the budget.
    is_reserve_taken: bool,
    /// The last number that was given to a client or frame.
    last: u64,
}

/// An incomplete frame that waits for more bytes from its sender.
#[derive(Debug)]
struct Incoming {
    account: AccountKey,
    /// When the sender last became free to send, because the frame no longer waited for memory.
    since: Instant,
    /// The bytes of the frame that have arrived since it began, or last had to wait for memory.
    arrived: usize,
    evict: Arc<Notify>,
}

impl Memory {
    /// Creates a pool of `total` bytes, with at most `client_max` per client, unless a single request needs more.
    pub(crate) fn new(total: usize, client_max: usize) -> Self {
        let ledger = Ledger { total, client_max, ..Ledger::default() };
        Self(Arc::new(Shared {
            ledger: Mutex::new(ledger),
            freed: Notify::new(),
            freed_for_overdue: Notify::new(),
            hasher: RandomState::new(),
        }))
    }

    /// Creates the budget of a new client at this address.
    pub(crate) fn new_budget(&self, address: IpAddr) -> MemoryBudget {
        let client = ClientId { number: self.ledger().next_number(), address, account: None };
        MemoryBudget { memory: self.clone(), client: Arc::new(Mutex::new(client)) }
    }

    fn notify_freed(&self) {
        self.0.freed.notify_waiters();
        self.0.freed_for_overdue.notify_one();
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.ledger.lock()
    }
}

impl MemoryBudget {
    /// Charges this budget's future permits to an account. Returns a budget that keeps that
    /// account, even if a later request of the connection authenticates as another.
    pub(crate) fn assign_to(&self, account: &Account) -> Self {
        let mut client = self.client.lock();
        client.account = Some(self.memory.0.hasher.hash_one(account));
        Self { memory: self.memory.clone(), client: Arc::new(Mutex::new(*client)) }
    }

    /// Reports that the client has stopped reading its responses. Resolves when the client must be
    /// disconnected because others wait for memory.
    pub async fn stalled(&self) {
        let mut permit = self.permit();
        // An incomplete frame at which nothing arrives is the slowest, and so the first to be
        // evicted.
        permit.grow(0, 1).await;
        permit.evicted().await;
    }

    /// Creates an empty permit.
    pub fn permit(&self) -> MemoryPermit {
        MemoryPermit {
            budget: self.clone(),
            client: *self.client.lock(),
            bytes: 0,
            frame: None,
            has_reserve: false,
            evicted: Arc::default(),
        }
    }
}

impl MemoryPermit {
    /// The client to which the permit is charged. While the permit is empty, it follows its budget
    /// to another account.
    fn current_client(&mut self) -> ClientId {
        if self.bytes == 0 {
            self.client = *self.budget.client.lock();
        }
        self.client
    }

    /// Grows the permit to `bytes`, the part of a frame that has arrived, with `missing` bytes
    /// still to come. Waits for free memory, and returns whether it had to wait.
    pub async fn grow(&mut self, bytes: usize, missing: usize) -> bool {
        self.wait_until(|permit| permit.try_grow(bytes, missing)).await
    }

    /// Grows the permit to `bytes`, for records that have yet to be read.
    ///
    /// An empty permit waits for room within the budget, and never takes the reserve. Its read may
    /// have to wait until responses with large records are sent, and those may need the reserve.
    pub async fn grow_for_read(&mut self, bytes: usize) {
        if self.bytes == 0 && !self.has_reserve {
            self.wait_until(|permit| permit.try_add(bytes)).await;
        } else {
            self.grow(bytes, 0).await;
        }
    }

    /// Calls `attempt` until it succeeds, again whenever memory is freed. Evicts another frame
    /// after each [`EVICTION_DELAY`] of waiting. Returns whether it had to wait.
    async fn wait_until(&mut self, attempt: impl Fn(&mut Self) -> bool) -> bool {
        let mut has_waited = false;
        let mut is_overdue = false;
        // The deadline is not restarted when memory is freed: under load, some always is.
        let mut deadline = None;
        while !attempt(self) {
            has_waited = true;
            let memory = self.budget.memory.clone();
            let freed = if is_overdue { &memory.0.freed_for_overdue } else { &memory.0.freed };
            let freed = freed.notified();
            // Memory may have been freed before the notification was registered.
            if attempt(self) {
                break;
            }
            let until = *deadline.get_or_insert_with(|| Instant::now() + EVICTION_DELAY);
            if timeout_at(until, freed).await.is_err() {
                deadline = None;
                is_overdue = true;
                memory.ledger().evict_slowest(self.client.account, Instant::now());
            }
        }
        if is_overdue {
            // There may be enough memory for the next overdue task, too.
            self.budget.memory.0.freed_for_overdue.notify_one();
        }
        has_waited
    }

    /// Like [`grow`](Self::grow), but does not wait. Returns whether it succeeded.
    pub fn try_grow(&mut self, bytes: usize, missing: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes);
        let client = self.current_client();
        let mut ledger = self.budget.memory.ledger();
        // A client's only permit may exceed the limit per client. Otherwise every large record
        // would need the reserve, which one blocked client can hold indefinitely.
        let is_alone = ledger.held.get(&client.number).is_none_or(|held| *held == self.bytes);
        let max = if is_alone { usize::MAX } else { ledger.client_max };

        if !self.has_reserve && !ledger.take_within(client, more, max) {
            let frame = *self.frame.get_or_insert_with(|| ledger.next_number());
            ledger.arriving.remove(&frame);
            ledger.waiting.insert(frame, (client.account, missing));
            self.has_reserve = ledger.take_reserve(frame);
            if !self.has_reserve {
                return false;
            }
        }
        if !self.has_reserve {
            self.bytes += more;
        }

        if missing > 0 {
            let frame = *self.frame.get_or_insert_with(|| ledger.next_number());
            ledger.track(frame, client.account, more, &self.evicted);
        } else if let Some(frame) = self.frame.take() {
            ledger.forget(frame);
        }
        true
    }

    /// Adds `bytes` to the permit if they are free now, for optional work. Returns whether it did.
    pub fn try_add(&mut self, bytes: usize) -> bool {
        let client = self.current_client();
        let is_added = self.budget.memory.ledger().take(client, bytes);
        if is_added {
            self.bytes += bytes;
        }
        is_added
    }

    /// Shrinks the permit to at most `bytes`.
    pub fn shrink(&mut self, bytes: usize) {
        let less = self.bytes.saturating_sub(bytes);
        if less > 0 {
            self.bytes -= less;
            self.budget.memory.ledger().release(self.client, less);
            self.budget.memory.notify_freed();
        }
    }

    /// Resolves when the permit's frame is evicted so that other clients can use its memory.
    pub async fn evicted(&self) {
        self.evicted.notified().await;
    }
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        let mut ledger = self.budget.memory.ledger();
        ledger.release(self.client, self.bytes);
        if let Some(frame) = self.frame {
            ledger.forget(frame);
        }
        if self.has_reserve {
            ledger.is_reserve_taken = false;
        }
        drop(ledger);
        if self.has_reserve {
            // Only one particular frame may take the reserve next, so all must check.
            self.budget.memory.0.freed_for_overdue.notify_waiters();
        }
        self.budget.memory.notify_freed();
    }
}

impl Ledger {
    fn next_number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    fn take(&mut self, client: ClientId, bytes: usize) -> bool {
        self.take_within(client, bytes, self.client_max)
    }

    /// Charges `bytes` to a client unless it would exceed `client_max`, or its share of the free
    /// memory. Returns whether it did.
    fn take_within(&mut self, client: ClientId, bytes: usize, client_max: usize) -> bool {
        let ClientId { number, address, account } = client;
        if bytes == 0 {
            return true;
        }

        let held = self.held.get(&number).copied().unwrap_or(0);
        let account_held = self.held_by(account);
        let address_held = self.by_address.get(&(account, address)).copied().unwrap_or(0);
        let free = self.total.saturating_sub(self.used);
        let free = if account.is_some() { available(free, account_held) } else { free };
        let free = available(free, address_held);
        // An oversized request is admitted only when no memory is in use.
        if held + bytes > client_max.min(free) && self.used > 0 {
            return false;
        }

        self.used += bytes;
        self.held.insert(number, held + bytes);
        self.by_account.insert(account, account_held + bytes);
        self.by_address.insert((account, address), address_held + bytes);
        true
    }

    fn release(&mut self, ClientId { number, address, account }: ClientId, bytes: usize) {
        self.used -= bytes;
        subtract(&mut self.held, number, bytes);
        subtract(&mut self.by_account, account, bytes);
        subtract(&mut self.by_address, (account, address), bytes);
    }

    fn held_by(&self, account: AccountKey) -> usize {
        self.by_account.get(&account).copied().unwrap_or(0)
    }

    /// Records that `more` bytes have arrived of a frame that is still incomplete.
    fn track(&mut self, frame: u64, account: AccountKey, more: usize, evict: &Arc<Notify>) {
        self.waiting.remove(&frame);
        let new =
            || Incoming { account, since: Instant::now(), arrived: 0, evict: Arc::clone(evict) };
        self.arriving.entry(frame).or_insert_with(new).arrived += more;
    }

    fn forget(&mut self, frame: u64) {
        self.arriving.remove(&frame);
        self.waiting.remove(&frame);
    }

    /// Gives the reserve to a waiting frame if it is free, and the frame is next in line: its
    /// account holds the least memory, and among such frames it misses the fewest bytes. Returns
    /// whether it did.
    fn take_reserve(&mut self, frame: u64) -> bool {
        if self.is_reserve_taken {
            return false;
        }
        let next = self
            .waiting
            .iter()
            .min_by_key(|(_, (account, missing))| (self.held_by(*account), *missing));
        self.is_reserve_taken = next.is_some_and(|(next, _)| *next == frame);
        self.is_reserve_taken
    }

    /// Evicts the incomplete frame that arrives the slowest, to make room for the `waiting`
    /// account. Spares frames younger than [`EVICTION_DELAY`], and those of accounts that hold less
    /// than the waiting one.
    fn evict_slowest(&self, waiting: AccountKey, now: Instant) {
        let held = self.held_by(waiting);
        let rate =
            |incoming: &Incoming| incoming.arrived as f64 / (now - incoming.since).as_secs_f64();
        let arriving = self.arriving.values().filter(|incoming| {
            now - incoming.since >= EVICTION_DELAY && self.held_by(incoming.account) >= held
        });
        if let Some(slowest) = arriving.min_by(|a, b| rate(a).total_cmp(&rate(b))) {
            slowest.evict.notify_one();
        }
    }
}

/// The bytes that an account or address with `held` bytes can still take of the `free` ones, before
/// it holds [`SHARE_WEIGHT`] times the memory that then remains free.
fn available(free: usize, held: usize) -> usize {
    (SHARE_WEIGHT * free).saturating_sub(held) / (SHARE_WEIGHT + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: usize = 1024;

    fn address(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    #[test]
    fn the_clients_of_one_address_leave_a_fifth_to_the_others() {
        let memory = Memory::new(1000 * KIB, 600 * KIB);
        let clients: Vec<_> =
            (0..1000).map(|_| memory.new_budget(address(1)).permit().client).collect();
        let mut ledger = memory.ledger();
        for client in clients {
            while ledger.take(client, KIB) {}
        }
        assert_eq!(ledger.used, 800 * KIB);
        assert!(ledger.take(ClientId { number: 0, address: address(2), account: None }, 100 * KIB));
    }

    #[test]
    fn only_a_single_request_may_exceed_the_quota_of_its_client() {
        let memory = Memory::new(1000 * KIB, 10 * KIB);
        let budgets = [1, 2, 3].map(|last| memory.new_budget(address(last)));
        let mut large = budgets.each_ref().map(MemoryBudget::permit);
        for permit in &mut large {
            assert!(permit.try_grow(5 * KIB, 45 * KIB) && permit.try_grow(50 * KIB, 0));
        }
        assert!(!memory.ledger().is_reserve_taken);
        let mut next = budgets[0].permit();
        assert!(next.try_grow(KIB, 0) && next.has_reserve);
    }

    #[test]
    fn the_waiting_clients_of_one_token_neither_block_nor_evict_those_of_another() {
        use futures_util::FutureExt as _;

        for addresses in [1, 200] {
            let memory = Memory::new(1000 * KIB, 600 * KIB);
            let permit = |token: &str, last| {
                let account = Account::Token(token.parse().unwrap());
                memory.new_budget(address(last)).assign_to(&account).permit()
            };
            let hosts = (0..addresses).cycle().take(2000);
            let mut blocked: Vec<_> = hosts.map(|last| permit("blocked", last)).collect();
            for permit in &mut blocked {
                permit.try_grow(KIB, 0);
            }
            assert!(memory.ledger().is_reserve_taken);
            let mut other = permit("other", 0);
            assert!(other.try_grow(100 * KIB, KIB), "{addresses}");
            let later = Instant::now() + EVICTION_DELAY;
            memory.ledger().evict_slowest(blocked[0].client.account, later);
            assert!(other.evicted().now_or_never().is_none());
        }
    }

    #[test]
    fn the_token_that_holds_the_least_exceeds_the_budget_first() {
        let memory = Memory::new(100 * KIB, 100 * KIB);
        let [mut held, mut beyond, mut waiting, mut other] = ["a", "a", "a", "b"].map(|token| {
            let budget = memory.new_budget(address(1));
            let before_authentication = budget.permit();
            budget.assign_to(&Account::Token(token.parse().unwrap()));
            before_authentication
        });
        assert!(held.try_grow(60 * KIB, 0) && beyond.try_grow(60 * KIB, 0));
        assert!(!waiting.try_grow(60 * KIB, 0) && !other.try_grow(60 * KIB, 0));
        drop(beyond);
        assert!(!waiting.try_grow(60 * KIB, 0));
        assert!(other.try_grow(60 * KIB, 0));
    }

    #[tokio::test]
    async fn a_client_that_holds_all_it_can_leaves_some_for_each_of_the_others() {
        let memory = Memory::new(1000 * KIB, 600 * KIB);
        let mut permits = Vec::new();
        let mut shares = Vec::new();
        for number in 0..4 {
            let budget = memory.new_budget(address(number));
            let mut share = 0;
            loop {
                let mut permit = budget.permit();
                // Bypass the permit, which could take the reserve.
                if !memory.ledger().take(permit.client, 10 * KIB) {
                    break;
                }
                permit.bytes = 10 * KIB;
                permits.push(permit);
                share += 10;
            }
            shares.push(share);
        }
        assert_eq!(shares, [400, 240, 140, 90]);
        drop(permits);
        assert_eq!(memory.ledger().used, 0);
        assert!(memory.ledger().held.is_empty());
    }

    #[tokio::test]
    async fn the_frame_that_is_nearest_to_its_end_can_always_finish() {
        let memory = Memory::new(100 * KIB, 100 * KIB);
        let mut frames: Vec<_> =
            (0..3).map(|last| memory.new_budget(address(last)).permit()).collect();
        assert!(frames[0].try_grow(50 * KIB, 40 * KIB));
        assert!(frames[1].try_grow(25 * KIB, 50 * KIB));
        assert!(frames[2].try_grow(12 * KIB, 60 * KIB));
        // All need more than there is.
        assert!(memory.ledger().take_reserve(0).eq(&false), "it doesn't wait");
        assert!(frames[1].try_grow(75 * KIB, 0), "the reserve was free");
        assert!(!frames[0].try_grow(90 * KIB, 0));
        assert!(!frames[2].try_grow(72 * KIB, 0));
        frames.remove(1);
        assert!(!frames[1].try_grow(72 * KIB, 5 * KIB), "the other one is nearer");
        assert!(frames[0].try_grow(90 * KIB, 0));
    }

    #[tokio::test]
    async fn the_slowest_sender_is_evicted_when_others_wait() {
        let memory = Memory::new(100 * KIB, 100 * KIB);
        let permit = |last| memory.new_budget(address(last)).permit();
        let mut fast = permit(1);
        let mut slow = permit(2);
        let mut late = permit(3);
        assert!(fast.try_grow(50 * KIB, KIB) && slow.try_grow(25 * KIB, KIB));
        assert!(late.try_grow(12 * KIB, KIB));
        let mut reserve = permit(4);
        assert!(reserve.try_grow(90 * KIB, 0));
        let mut newest = permit(5);
        tokio::select! {
            biased;
            _ = newest.grow(90 * KIB, 0) => panic!("nothing was freed"),
            () = slow.evicted() => panic!("another one is slower"),
            () = late.evicted() => {}
        }
        drop((late, reserve));
        newest.grow(90 * KIB, 0).await;
    }
}
