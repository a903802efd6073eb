//! Limits concurrent connections.
//!
//! A connection holds a [`Handshake`] until it authenticates, and a newer connection may evict it. Then it
//! holds a [`ConnectionPermit`] of its [`Account`]. No connection is rejected for its address, which all
//! clients share behind a load balancer, or before the broker knows whether it is an administrator's.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use logmill_model::{TokenName, TopicName};
use logmill_wire::{ErrorCode, Fault, Message};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::{TokenHash, limits};

/// The credential whose quota of connections and memory a client uses.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Account {
    /// An operator token.
    Operator(TokenHash),
    /// A stored token with all rights.
    Administrator(TokenName),
    /// Any other stored token, or anonymous access.
    Token(TokenName),
    /// The webhook secret of a topic.
    Webhook(TopicName),
}

impl Message for Account {
    const NAME: &'static str = "account";
    const BYTES_MAX: usize = 1024;
}

impl Account {
    /// Encodes it in ASCII for a broker that relays the client, and cannot authenticate it.
    #[must_use]
    pub fn encode(&self) -> String {
        hex::encode(self.to_bytes().expect("names are shorter than the limit"))
    }

    /// The inverse of [`encode`](Self::encode); None for any other input.
    #[must_use]
    pub fn decode(encoded: &[u8]) -> Option<Self> {
        Self::from_bytes(&hex::decode(encoded).ok()?).ok()
    }
}

/// The slots for authenticated connections of all protocols.
#[derive(Debug)]
pub struct Admission {
    shared: Arc<Mutex<Slots>>,
    /// For administrators that get no shared slot.
    reserved: Arc<Mutex<Slots>>,
}

#[derive(Debug)]
struct Slots {
    free: usize,
    held: HashMap<Account, usize>,
}

/// The slot of a client, as long as it is connected.
#[derive(Debug)]
pub struct ConnectionPermit {
    slots: Arc<Mutex<Slots>>,
    account: Account,
}

/// No connection slot is available to an account.
#[derive(Debug, thiserror::Error)]
#[error(
    "connection limit reached, with {held} open for this token; try again later, or raise the broker's connections_max"
)]
pub struct ConnectionLimit {
    held: usize,
}

impl From<ConnectionLimit> for Fault {
    fn from(limit: ConnectionLimit) -> Self {
        Self::new(ErrorCode::Overloaded, limit.to_string())
    }
}

impl Admission {
    /// Creates slots for `connections_max` clients, and 1% more, but at least 8, for administrators.
    pub fn new(connections_max: usize) -> Self {
        let slots = |free| Arc::new(Mutex::new(Slots { free, held: HashMap::new() }));
        Self { shared: slots(connections_max), reserved: slots(reserved_slots(connections_max)) }
    }

    /// Takes a slot for an authenticated client.
    ///
    /// # Errors
    /// If none is free, or the account has four fifths of those that the others do not use.
    pub fn admit(&self, account: &Account) -> Result<ConnectionPermit, ConnectionLimit> {
        ConnectionPermit::take(&self.shared, account).or_else(|shared| match account {
            Account::Operator(_) | Account::Administrator(_) => {
                ConnectionPermit::take(&self.reserved, account)
                    .map_err(|reserved| ConnectionLimit { held: shared.held + reserved.held })
            }
            Account::Token(_) | Account::Webhook(_) => Err(shared),
        })
    }
}

impl ConnectionPermit {
    fn take(slots: &Arc<Mutex<Slots>>, account: &Account) -> Result<Self, ConnectionLimit> {
        let mut locked = slots.lock();
        let held = locked.held.get(account).copied().unwrap_or(0);
        let left = locked.free.checked_sub(1);
        let left = left.filter(|left| held == 0 || held < limits::SHARE_WEIGHT * left);
        locked.free = left.ok_or(ConnectionLimit { held })?;
        locked.held.insert(account.clone(), held + 1);
        Ok(Self { slots: Arc::clone(slots), account: account.clone() })
    }

    /// The account that holds the slot.
    #[must_use]
    pub fn account(&self) -> &Account {
        &self.account
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut slots = self.slots.lock();
        slots.free += 1;
        subtract(&mut slots.held, self.account.clone(), 1);
    }
}

fn reserved_slots(connections_max: usize) -> usize {
    (connections_max / 100).max(limits::RESERVED_CONNECTIONS_MIN)
}

/// Divides the limit on open files, so that sockets never take the file descriptors that the log needs.
#[derive(Debug, Clone, Copy)]
struct OpenFiles(usize);

impl OpenFiles {
    /// HTTP, Kafka and AMQP.
    const LISTENERS: usize = 3;

    fn current() -> Self {
        Self(logmill_platform::current().open_file_limit().try_into().unwrap_or(usize::MAX))
    }

    fn visitors(self) -> usize {
        limits::VISITORS_MAX.min(self.0 / 16)
    }

    fn connections(self) -> usize {
        let sockets = self.0 - limits::RESERVED_FILES.min(self.0 / 4);
        let slots = sockets - Self::LISTENERS * self.visitors();
        slots.saturating_sub(reserved_slots(slots))
    }
}

/// The limit of unauthenticated connections of each TCP listener of this process.
#[must_use]
pub fn visitors_max() -> usize {
    OpenFiles::current().visitors()
}

/// The limit of client connections of this process: the `configured` one, or else a default for the machine's
/// memory. If the limit on open files allows only fewer, logs that and returns their number.
#[must_use]
pub fn connections_max(configured: Option<usize>) -> usize {
    let wanted = configured.unwrap_or_else(|| {
        let fitting =
            logmill_platform::current().memory_bytes() / limits::MEMORY_BYTES_PER_CONNECTION;
        limits::CONNECTIONS_DEFAULT.min(fitting.try_into().unwrap_or(usize::MAX))
    });
    let files = OpenFiles::current();
    let allowed = files.connections();
    if allowed < wanted {
        let text = format!(
            "the limit of {} open files lowers connections_max from {wanted} to {allowed}; raise it with `ulimit -n`",
            files.0
        );
        match configured {
            Some(_) => tracing::warn!("{text}"),
            None => tracing::info!("{text}"),
        }
    }
    wanted.min(allowed)
}

/// Normalizes an address to its host, which for IPv6 is the /64 prefix.
pub fn host(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// The handshakes in progress, the oldest first.
pub type Handshakes = Arc<Mutex<VecDeque<Arc<Pending>>>>;

/// A client that has not sent its hello.
#[derive(Debug)]
pub struct Pending {
    address: IpAddr,
    /// Whether the client could have sent data but has not.
    is_silent: AtomicBool,
    end: Notify,
}

/// A handshake in progress.
#[derive(Debug)]
pub struct Handshake {
    all: Handshakes,
    pending: Arc<Pending>,
}

impl Handshake {
    /// Starts a handshake. At the limit, evicts one from the address with the most: the oldest
    /// silent one, or else the oldest. Legitimate clients finish within a few round trips.
    pub fn begin(all: &Handshakes, address: IpAddr, max: usize) -> Self {
        let mut queue = all.lock();
        if queue.len() >= max {
            let mut counts = HashMap::new();
            queue.iter().for_each(|pending| *counts.entry(pending.address).or_insert(0) += 1);
            let busiest = counts.into_iter().max_by_key(|(_, count)| *count).map(|(from, _)| from);
            let is_from_busiest = |pending: &Arc<Pending>| Some(pending.address) == busiest;
            let is_silent = |pending: &Arc<Pending>| pending.is_silent.load(Ordering::Relaxed);
            let oldest =
                queue.iter().position(|pending| is_from_busiest(pending) && is_silent(pending));
            let oldest = oldest.or_else(|| queue.iter().position(is_from_busiest));
            if let Some(oldest) = oldest.and_then(|at| queue.remove(at)) {
                oldest.end.notify_one();
            }
        }
        let is_silent = AtomicBool::new(false);
        let end = Notify::new();
        let pending = Arc::new(Pending { address, is_silent, end });
        queue.push_back(Arc::clone(&pending));
        Self { all: Arc::clone(all), pending }
    }

    /// Resolves when a newer handshake has taken its slot.
    pub fn displaced(&self) -> impl Future<Output = ()> + use<> {
        let pending = Arc::clone(&self.pending);
        async move { pending.end.notified().await }
    }

    /// Silent clients are displaced first.
    pub fn set_silent(&self, is_silent: bool) {
        self.pending.is_silent.store(is_silent, Ordering::Relaxed);
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        self.all.lock().retain(|pending| !Arc::ptr_eq(pending, &self.pending));
    }
}

/// Lowers the count of a holder, and removes it at zero.
pub(crate) fn subtract<K: Hash + Eq>(held: &mut HashMap<K, usize>, holder: K, amount: usize) {
    if let Entry::Occupied(mut entry) = held.entry(holder) {
        *entry.get_mut() -= amount;
        if *entry.get() == 0 {
            entry.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    fn address(last: u8) -> IpAddr {
        [127, 0, 0, last].into()
    }

    fn token(number: usize) -> Account {
        Account::Token(format!("t{number}").parse().unwrap())
    }

    fn take_all(admission: &Admission, account: &Account) -> Vec<ConnectionPermit> {
        (0..100_000).map_while(|_| admission.admit(account).ok()).collect()
    }

    #[test]
    fn a_host_is_an_ipv4_address_or_64_bits_of_an_ipv6_address() {
        let host = |text: &str| host(text.parse().unwrap()).to_string();
        assert_eq!(host("10.1.2.3"), "10.1.2.3");
        assert_eq!(host("::ffff:10.1.2.3"), "10.1.2.3");
        assert_eq!(host("2001:db8:1:2:3:4:5:6"), "2001:db8:1:2::");
    }

    #[test]
    fn each_token_leaves_a_fifth_and_administrators_have_a_reserve() {
        let admission = Admission::new(limits::CONNECTIONS_DEFAULT);
        let administrators =
            [Account::Administrator("a".parse().unwrap()), Account::Operator([0; 32])];
        let accounts = (0..9).map(token).chain(administrators);
        let permits: Vec<_> = accounts.map(|account| take_all(&admission, &account)).collect();
        let counts: Vec<_> = permits.iter().map(Vec::len).collect();
        assert_eq!(counts, [12_800, 2560, 512, 102, 20, 4, 1, 1, 0, 128, 25]);
        drop(permits);
        assert!(admission.shared.lock().held.is_empty());
        assert_eq!(take_all(&admission, &token(8)).len(), 12_800);
    }

    #[test]
    fn sockets_leave_file_descriptors_for_the_log() {
        for (limit, left) in [(256, 64), (1024, 256), (10_240, 2048), (usize::MAX, 2048)] {
            let files = OpenFiles(limit);
            let slots = files.connections() + reserved_slots(files.connections());
            assert!(slots + OpenFiles::LISTENERS * files.visitors() <= limit - left, "{limit}");
        }
        assert_eq!(OpenFiles(1024).connections(), 568);
        assert!(OpenFiles(20_000).connections() >= limits::CONNECTIONS_DEFAULT);
    }

    #[test]
    fn a_new_handshake_displaces_the_oldest_of_the_address_with_the_most() {
        let all = Handshakes::default();
        let handshakes = [2, 1, 1, 3].map(|last| Handshake::begin(&all, address(last), 3));
        let mut context = Context::from_waker(Waker::noop());
        let displaced = handshakes
            .each_ref()
            .map(|handshake| std::pin::pin!(handshake.displaced()).poll(&mut context).is_ready());
        assert_eq!(displaced, [false, true, false, false]);
        drop(handshakes);
        assert!(all.lock().is_empty());
    }
}
