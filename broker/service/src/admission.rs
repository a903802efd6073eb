//! Limits concurrent connections, in total and per address.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::limits;

/// The permits for connections.
#[derive(Debug, Clone)]
pub struct Admission {
    handshakes: Handshakes,
    connections: Arc<Semaphore>,
    per_address_max: usize,
    by_address: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// What to do with a connection attempt.
#[derive(Debug)]
pub enum AdmissionDecision {
    /// Allow the handshake.
    Handshake(HandshakePermit),
    /// Require address validation (a QUIC Retry), then decide again.
    Prove,
    /// Reject the connection because the named limit is reached.
    Refuse(&'static str),
}

/// The permit of an unauthenticated client, until its hello is accepted.
#[derive(Debug)]
pub struct HandshakePermit {
    handshake: Handshake,
    connections: Arc<Semaphore>,
    address: AddressPermit,
}

/// The permit of a client, as long as it is connected.
#[derive(Debug)]
pub struct ConnectionPermit {
    _connection: OwnedSemaphorePermit,
    _address: AddressPermit,
}

/// Counts one connection of an address until dropped.
#[derive(Debug)]
struct AddressPermit {
    address: IpAddr,
    by_address: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

impl Admission {
    /// Permits for `connections_max` clients; one address may have half of them.
    pub fn new(connections_max: usize) -> Self {
        Self {
            handshakes: Arc::default(),
            connections: Arc::new(Semaphore::new(connections_max)),
            per_address_max: connections_max.div_ceil(2),
            by_address: Arc::default(),
        }
    }

    /// The permit of a TCP client; None when a limit is reached.
    pub fn admit(&self, address: IpAddr) -> Option<ConnectionPermit> {
        let address = AddressPermit::take(&self.by_address, host(address), self.per_address_max)?;
        let connection = Arc::clone(&self.connections).try_acquire_owned().ok()?;
        Some(ConnectionPermit { _connection: connection, _address: address })
    }

    /// Decides on a connection attempt. `proven` is whether the client's address has been
    /// validated.
    pub fn decide(&self, address: IpAddr, proven: bool) -> AdmissionDecision {
        let address = host(address);
        if self.handshakes.lock().len() >= limits::HANDSHAKES_BEFORE_RETRY && !proven {
            return AdmissionDecision::Prove;
        }
        if self.connections.available_permits() == 0 {
            return AdmissionDecision::Refuse("connections");
        }
        match AddressPermit::take(&self.by_address, address, self.per_address_max) {
            Some(address) => AdmissionDecision::Handshake(HandshakePermit {
                handshake: Handshake::begin(
                    &self.handshakes,
                    address.address,
                    limits::HANDSHAKES_MAX,
                ),
                connections: Arc::clone(&self.connections),
                address,
            }),
            None => AdmissionDecision::Refuse("address"),
        }
    }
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

impl HandshakePermit {
    /// Resolves when the handshake is evicted because there are too many.
    pub fn displaced(&self) -> impl Future<Output = ()> + use<> {
        self.handshake.displaced()
    }

    /// Marks the client as able to send its hello.
    pub fn connected(&self) {
        self.handshake.set_silent(true);
    }

    /// The permit of a client whose hello was accepted; None when the limit is reached.
    pub fn into_connection(self) -> Option<ConnectionPermit> {
        let connection = self.connections.try_acquire_owned().ok()?;
        Some(ConnectionPermit { _connection: connection, _address: self.address })
    }
}

impl AddressPermit {
    fn take(
        by_address: &Arc<Mutex<HashMap<IpAddr, usize>>>,
        address: IpAddr,
        max: usize,
    ) -> Option<Self> {
        let mut counts = by_address.lock();
        let count = counts.entry(address).or_insert(0);
        if *count >= max {
            return None;
        }
        *count += 1;
        Some(Self { address, by_address: Arc::clone(by_address) })
    }
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        let mut counts = self.by_address.lock();
        if let Some(count) = counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.address);
            }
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

    fn handshake(admission: &Admission, from: IpAddr) -> HandshakePermit {
        match admission.decide(from, true) {
            AdmissionDecision::Handshake(permit) => permit,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_host_is_an_ipv4_address_or_64_bits_of_an_ipv6_address() {
        let host = |text: &str| host(text.parse().unwrap()).to_string();
        assert_eq!(host("10.1.2.3"), "10.1.2.3");
        assert_eq!(host("::ffff:10.1.2.3"), "10.1.2.3");
        assert_eq!(host("2001:db8:1:2:3:4:5:6"), "2001:db8:1:2::");
    }

    #[test]
    fn one_address_gets_at_most_half_of_the_connections() {
        let admission = Admission::new(4);
        let first: Vec<ConnectionPermit> =
            (0..2).map(|_| handshake(&admission, address(1)).into_connection().unwrap()).collect();
        assert!(matches!(admission.decide(address(1), true), AdmissionDecision::Refuse("address")));
        let second: Vec<ConnectionPermit> =
            (0..2).map(|_| handshake(&admission, address(2)).into_connection().unwrap()).collect();
        assert!(matches!(
            admission.decide(address(3), true),
            AdmissionDecision::Refuse("connections")
        ));
        drop(first);
        handshake(&admission, address(1)).into_connection().unwrap();
        drop(second);
        assert!(admission.by_address.lock().is_empty());
    }

    #[test]
    fn many_unauthenticated_clients_must_prove_their_address_and_displace_each_other() {
        let admission = Admission::new(10_000);
        let mut handshakes: Vec<HandshakePermit> = Vec::new();
        while handshakes.len() < limits::HANDSHAKES_BEFORE_RETRY {
            match admission.decide(address(1), false) {
                AdmissionDecision::Handshake(permit) => handshakes.push(permit),
                other => panic!("{other:?}"),
            }
        }
        assert!(matches!(admission.decide(address(1), false), AdmissionDecision::Prove));
        let mut first = std::pin::pin!(handshakes[0].displaced());
        let mut second = std::pin::pin!(handshakes[1].displaced());
        while handshakes.len() < limits::HANDSHAKES_MAX {
            handshakes.push(handshake(&admission, address(1)));
        }
        let mut context = Context::from_waker(Waker::noop());
        assert!(first.as_mut().poll(&mut context).is_pending());
        // A newcomer evicts the oldest silent handshake, or else the oldest.
        let newcomer = handshake(&admission, address(2));
        assert!(first.as_mut().poll(&mut context).is_ready());
        assert!(second.as_mut().poll(&mut context).is_pending());
        newcomer.into_connection().unwrap();
        drop(handshakes);
        assert!(admission.handshakes.lock().is_empty());
    }
}
