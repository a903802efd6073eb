//! Limits concurrent connections.
//!
//! A connection holds a [`Handshake`] slot until it authenticates, and a newer connection may
//! *displace* it from that slot. It then holds a [`ConnectionPermit`] of its [`Account`]. No
//! connection is rejected because of its address, which all clients share behind a load balancer,
//! or before the broker knows whether it is an administrator's. A *visitor* is a TCP connection
//! that has not authenticated yet.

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

/// The credential to which a client's connections and memory are charged, so that both are shared
/// fairly between credentials.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Account {
    /// An operator token, which is configured on a broker and has all rights.
    Operator(TokenHash),
    /// A stored token with all rights.
    Administrator(TokenName),
    /// A stored token without all rights, or anonymous access.
    Token(TokenName),
    /// The webhook secret of this topic, with which a request was signed.
    Webhook(TopicName),
}

impl Message for Account {
    const NAME: &'static str = "account";
    const BYTES_MAX: usize = 1024;
}

impl Account {
    /// Encodes the account in ASCII, for a broker that relays the client's connection and cannot
    /// authenticate the client itself.
    #[must_use]
    pub fn encode(&self) -> String {
        hex::encode(self.to_bytes().expect("names are shorter than the limit"))
    }

    /// Decodes the output of [`encode`](Self::encode). Returns `None` for any other input.
    #[must_use]
    pub fn decode(encoded: &[u8]) -> Option<Self> {
        Self::from_bytes(&hex::decode(encoded).ok()?).ok()
    }
}

/// The slots for authenticated connections of all protocols.
#[derive(Debug)]
pub struct Admission {
    /// The slots that every client may use.
    shared: Arc<Mutex<Slots>>,
    /// The slots for administrators that get no shared slot.
    reserved: Arc<Mutex<Slots>>,
}

/// A pool of connection slots.
#[derive(Debug)]
struct Slots {
    free: usize,
    /// The number of slots that each account holds.
    held: HashMap<Account, usize>,
}

/// The connection slot of an authenticated client. Dropping it frees the slot.
#[derive(Debug)]
pub struct ConnectionPermit {
    slots: Arc<Mutex<Slots>>,
    account: Account,
}

/// The error for a connection whose account can get no slot.
#[derive(Debug, thiserror::Error)]
#[error(
    "connection limit reached, with {held} open for this token; try again later, or raise the broker's connections_max"
)]
pub struct ConnectionLimit {
    /// The number of slots that the account already holds.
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

    /// Takes a slot for an authenticated client. An administrator that gets no shared slot may take
    /// a reserved one.
    ///
    /// # Errors
    /// If no slot is free, or the account already has four fifths of the slots that other accounts
    /// do not use.
    pub fn admit(&self, account: &Account) -> Result<ConnectionPermit, ConnectionLimit> {
        let shared = match ConnectionPermit::take(&self.shared, account) {
            Ok(permit) => return Ok(permit),
            Err(limit) => limit,
        };
        match account {
            Account::Operator(_) | Account::Administrator(_) => {
                ConnectionPermit::take(&self.reserved, account)
                    .map_err(|reserved| ConnectionLimit { held: shared.held + reserved.held })
            }
            Account::Token(_) | Account::Webhook(_) => Err(shared),
        }
    }
}

impl ConnectionPermit {
    fn take(slots: &Arc<Mutex<Slots>>, account: &Account) -> Result<Self, ConnectionLimit> {
        let mut locked = slots.lock();
        let held = locked.held.get(account).copied().unwrap_or(0);
        let Some(left) = locked.free.checked_sub(1) else { return Err(ConnectionLimit { held }) };
        // Only an account's first connection may take the slots that are left for other accounts.
        if held > 0 && held >= limits::SHARE_WEIGHT * left {
            return Err(ConnectionLimit { held });
        }

        locked.free = left;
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

/// The process's limit on open files. It is divided up so that sockets leave the file
/// descriptors that the log needs.
#[derive(Debug, Clone, Copy)]
struct OpenFiles(usize);

impl OpenFiles {
    fn current() -> Self {
        Self(logmill_platform::current().open_file_limit().try_into().unwrap_or(usize::MAX))
    }

    /// The most visitors of one listener.
    fn visitors(self) -> usize {
        limits::VISITORS_MAX.min(self.0 / 16)
    }

    /// The most client connections, after setting aside file descriptors for the log, for the
    /// visitors of each TCP listener, and for administrators.
    fn connections(self, tcp_listeners: usize) -> usize {
        let sockets = self.0 - limits::RESERVED_FILES.min(self.0 / 4);
        let slots = sockets.saturating_sub(tcp_listeners * self.visitors());
        slots.saturating_sub(reserved_slots(slots))
    }
}

/// The maximum number of unauthenticated connections of each TCP listener of this process.
#[must_use]
pub fn visitors_max() -> usize {
    OpenFiles::current().visitors()
}

/// The maximum number of client connections of this process: the `configured` number, or else a
/// default for the machine's memory. If the limit on open files allows fewer, logs that and returns
/// the lower number.
///
/// `tcp_listeners` is the number of enabled TCP listeners. Each needs file descriptors for its
/// [unauthenticated connections](visitors_max).
#[must_use]
pub fn connections_max(configured: Option<usize>, tcp_listeners: usize) -> usize {
    let wanted = configured.unwrap_or_else(|| {
        let fitting =
            logmill_platform::current().memory_bytes() / limits::MEMORY_BYTES_PER_CONNECTION;
        limits::CONNECTIONS_DEFAULT.min(fitting.try_into().unwrap_or(usize::MAX))
    });

    let files = OpenFiles::current();
    let allowed = files.connections(tcp_listeners);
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

/// The handshakes in progress on one listener, the oldest first.
pub type Handshakes = Arc<Mutex<VecDeque<Arc<Pending>>>>;

/// The entry in [`Handshakes`] for a client that has not authenticated yet.
#[derive(Debug)]
pub struct Pending {
    address: IpAddr,
    /// Whether the client could have sent data but has not.
    is_silent: AtomicBool,
    /// Notified when a newer handshake displaces this one.
    end: Notify,
}

/// The slot of a connection that has not authenticated yet. Dropping it frees the slot.
#[derive(Debug)]
pub struct Handshake {
    all: Handshakes,
    pending: Arc<Pending>,
}

impl Handshake {
    /// Takes a slot for a new connection from `address`. If `max` slots are taken, displaces a
    /// handshake of the address that has the most: its oldest silent one, or else its oldest.
    /// Legitimate clients finish within a few round trips, so they are rarely hit.
    pub fn begin(all: &Handshakes, address: IpAddr, max: usize) -> Self {
        let mut queue = all.lock();
        if queue.len() >= max
            && let Some(index) = choose_displaced(&queue)
            && let Some(displaced) = queue.remove(index)
        {
            displaced.end.notify_one();
        }

        let is_silent = AtomicBool::new(false);
        let end = Notify::new();
        let pending = Arc::new(Pending { address, is_silent, end });
        queue.push_back(Arc::clone(&pending));
        Self { all: Arc::clone(all), pending }
    }

    /// Resolves when a newer handshake has taken this one's slot. The connection must then be
    /// closed.
    pub fn displaced(&self) -> impl Future<Output = ()> + use<> {
        let pending = Arc::clone(&self.pending);
        async move { pending.end.notified().await }
    }

    /// Records whether the client could have sent data but has not. Such silent clients are
    /// displaced first.
    pub fn set_silent(&self, is_silent: bool) {
        self.pending.is_silent.store(is_silent, Ordering::Relaxed);
    }
}

/// The index of the handshake to displace: the oldest silent one of the address with the most
/// handshakes, or else the oldest of that address.
fn choose_displaced(queue: &VecDeque<Arc<Pending>>) -> Option<usize> {
    let mut counts = HashMap::new();
    for pending in queue {
        *counts.entry(pending.address).or_insert(0) += 1;
    }
    let (busiest, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;

    let is_from_busiest = |pending: &Arc<Pending>| pending.address == busiest;
    let is_silent = |pending: &Arc<Pending>| pending.is_silent.load(Ordering::Relaxed);
    let silent = queue.iter().position(|pending| is_from_busiest(pending) && is_silent(pending));
    silent.or_else(|| queue.iter().position(is_from_busiest))
}

impl Drop for Handshake {
    fn drop(&mut self) {
        self.all.lock().retain(|pending| !Arc::ptr_eq(pending, &self.pending));
    }
}

/// Lowers the amount that `holder` has in a map, and removes its entry at zero.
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
            for listeners in 1..=5 {
                let connections = files.connections(listeners);
                let sockets =
                    connections + reserved_slots(connections) + listeners * files.visitors();
                assert!(sockets <= limit - left, "{limit} files, {listeners} listeners");
            }
        }
        assert_eq!(OpenFiles(1024).connections(3), 568);
        assert!(OpenFiles(20_000).connections(3) >= limits::CONNECTIONS_DEFAULT);
        assert!(OpenFiles(21_000).connections(5) >= limits::CONNECTIONS_DEFAULT);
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
