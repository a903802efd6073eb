//! Replaces the ports that a page shows with free ones.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

/// The broker's listeners: the name in the `ready` line, the variable, and the standard port.
pub(super) const LISTENERS: [(&str, &str, u16); 3] = [
    ("quic", "LOGMILL_LISTEN", 7460),
    ("http", "LOGMILL_HTTP", 7461),
    ("kafka", "LOGMILL_KAFKA", 7462),
];
const HOSTS: [&str; 3] = ["127.0.0.1:", "localhost:", "0.0.0.0:"];
/// Below the ephemeral ports, so that no other test gets one before the page's server binds it.
const CANDIDATES: Range<u16> = 23_000..32_000;

/// The free ports of a page.
pub(super) struct Ports {
    /// From the port on the page to the one in use.
    actual: BTreeMap<u16, u16>,
    /// From a port in use to the one on the page.
    shown: BTreeMap<u16, u16>,
    /// Listening on an odd port reserves the even port below it, also against other processes.
    _reservations: Vec<TcpListener>,
}

impl Ports {
    /// Reserves a port for each standard port, and for each local address in `texts`.
    pub(super) fn reserve(texts: &[&str]) -> io::Result<Self> {
        let after_hosts =
            texts.iter().flat_map(|text| HOSTS.iter().flat_map(|host| text.split(host).skip(1)));
        let named = after_hosts
            .filter_map(|rest| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok())
            .filter(|port| *port >= 1024);
        let mut actual: BTreeMap<u16, u16> =
            named.chain(LISTENERS.map(|(_, _, port)| port)).map(|port| (port, 0)).collect();
        let mut free = CANDIDATES.step_by(2).filter_map(|port| {
            let reservation = TcpListener::bind(loopback(port + 1)).ok()?;
            // A probe that binds the port could leak into a process that another thread starts.
            let is_used = TcpStream::connect(loopback(port)).is_ok();
            (!is_used).then_some((port, reservation))
        });
        let mut reservations = Vec::new();
        for port in actual.values_mut() {
            let (found, reservation) = free.next().ok_or(io::ErrorKind::AddrInUse)?;
            *port = found;
            reservations.push(reservation);
        }
        let shown = actual.iter().map(|(&shown, &actual)| (actual, shown)).collect();
        Ok(Self { actual, shown, _reservations: reservations })
    }

    /// Converts a command or file of the page to the ports in use.
    pub(super) fn substitute(&self, text: &str) -> String {
        replace_numbers(text, &self.actual)
    }

    /// Converts output to the ports of the page.
    pub(super) fn restore(&self, text: &str) -> String {
        replace_numbers(text, &self.shown)
    }

    /// `logmill dev` chooses its ports itself. Makes the HTTP and Kafka listeners of its `ready`
    /// line reachable at the substitutes of their standard ports.
    pub(super) fn forward(&mut self, ready: &str) -> io::Result<Vec<Forwarder>> {
        let mut forwarders = Vec::new();
        for (name, _, standard) in &LISTENERS[1..] {
            let value = |word: &str| word.strip_prefix(name)?.strip_prefix('=')?.parse().ok();
            let target: SocketAddr = ready
                .split_whitespace()
                .find_map(value)
                .ok_or_else(|| io::Error::other(format!("no {name} address in {ready:?}")))?;
            forwarders.push(Forwarder::start(loopback(self.actual[standard]), target)?);
            self.shown.insert(target.port(), *standard);
        }
        Ok(forwarders)
    }
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Replaces numbers that are whole words.
fn replace_numbers(text: &str, replacements: &BTreeMap<u16, u16>) -> String {
    let is_separator = |c: char| !c.is_alphanumeric();
    let pieces = text.split_inclusive(is_separator).map(|piece| {
        let word = piece.trim_end_matches(is_separator);
        match word.parse().ok().and_then(|number| replacements.get(&number)) {
            Some(replacement) => format!("{replacement}{}", &piece[word.len()..]),
            None => piece.to_owned(),
        }
    });
    pieces.collect()
}

/// Forwards TCP connections until it is dropped.
pub(super) struct Forwarder {
    address: SocketAddr,
    is_stopped: Arc<AtomicBool>,
    acceptor: Option<JoinHandle<()>>,
}

impl Forwarder {
    fn start(address: SocketAddr, target: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind(address)?;
        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&is_stopped);
        let acceptor = thread::spawn(move || {
            let clients = listener.incoming().map_while(Result::ok);
            for client in clients.take_while(|_| !stop.load(Ordering::SeqCst)) {
                // On an error, the client sees a closed connection.
                let _ = relay(client, target);
            }
        });
        Ok(Self { address, is_stopped, acceptor: Some(acceptor) })
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // A connection wakes the acceptor. If it fails, the acceptor has exited already.
        if let (Ok(_), Some(acceptor)) = (TcpStream::connect(self.address), self.acceptor.take()) {
            let _ = acceptor.join();
        }
    }
}

fn relay(client: TcpStream, target: SocketAddr) -> io::Result<()> {
    let server = TcpStream::connect(target)?;
    for (mut from, mut to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
        to.set_nodelay(true)?;
        thread::spawn(move || {
            // Either side may reset the connection.
            let _ = io::copy(&mut from, &mut to);
            let _ = to.shutdown(Shutdown::Write);
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_page_has_its_own_ports() {
        let text = "serve(8080) at localhost:8080, 127.0.0.1:7461; not 80801, x8080 or 9090";
        let ports = Ports::reserve(&[text]).unwrap();
        let [receiver, http] = [8080, 7461].map(|port| ports.actual[&port]);
        let substituted = ports.substitute(text);
        let expected = format!(
            "serve({receiver}) at localhost:{receiver}, 127.0.0.1:{http}; not 80801, x8080 or 9090"
        );
        assert_eq!(substituted, expected);
        assert_eq!(ports.restore(&substituted), text);
        let other = Ports::reserve(&[text]).unwrap();
        assert!(other.shown.keys().all(|port| !ports.shown.contains_key(port)));
    }
}
