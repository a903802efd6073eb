//! The names and limits of the *tunnel*: a WebSocket on the broker's HTTP port that carries QUIC
//! datagrams, one in each binary message, for clients that cannot use UDP.

/// The path of the request that opens a tunnel.
pub const PATH: &str = "/tunnel";
/// The query parameter that selects a broker of the cluster, by its advertised QUIC address.
pub const BROKER_PARAMETER: &str = "broker";
/// The response header with the fingerprint of the broker that the tunnel leads to.
pub const FINGERPRINT_HEADER: &str = "logmill-fingerprint";
/// The maximum size of a message in bytes, which is the largest datagram that any broker accepts.
pub const DATAGRAM_BYTES_MAX: u16 = 4096;
