//! The limits of HTTP connections and requests.

use std::time::Duration;

use logmill_model::limits::COMMIT_BYTES;
pub(crate) use logmill_service::limits::*;

/// Maximum lifetime of a connection on which no request has been authenticated.
pub(crate) const HTTP_VISIT_MAX: Duration = Duration::from_secs(60);
/// How long an HTTP connection may be idle before the broker closes it. It is longer than the
/// minute for which proxies keep idle connections, so that a proxy closes first.
pub(crate) const HTTP_IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// Maximum buffer size of a connection in each direction, excluding bodies.
pub(crate) const HTTP_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum size of a request body that holds records as JSON, unless the topic accepts large
/// records. Such a request is written in a single commit.
pub(crate) const HTTP_RECORDS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of submitted console forms that are remembered, so that none is performed twice.
pub(crate) const SUBMITTED_FORMS_MAX: std::num::NonZeroUsize =
    std::num::NonZeroUsize::new(1024).expect("it is not zero");
/// Maximum number of records in an NDJSON request.
pub(crate) const HTTP_LINES_MAX: usize = 1 << 18;
/// Maximum number of console pages that receive live updates at the same time.
pub(crate) const LIVE_PAGES_MAX: usize = 100;
/// Maximum number of console sessions that one broker keeps.
pub(crate) const SESSIONS_MAX: usize = 4096;
/// How long a console session lasts: one day.
pub(crate) const SESSION_TTL_MS: u64 = 24 * 3_600_000;
/// Maximum number of records in the response to a read.
pub(crate) const HTTP_RESPONSE_RECORDS_MAX: usize = 10_000;
/// Maximum number of records in the response to a read that has no `max` parameter.
pub(crate) const HTTP_RESPONSE_RECORDS_DEFAULT: usize = 1000;
/// How long a request may wait for records.
pub(crate) const HTTP_WAIT_MAX: Duration = Duration::from_secs(60);
/// Maximum tunnels of one token whose QUIC handshake is not complete.
pub(crate) const TUNNEL_HANDSHAKES_MAX: usize = 32;
/// How long a tunnel stays open without a datagram from the broker, which sends one at least every
/// 10 s on a live connection.
pub(crate) const TUNNEL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

const _: () = assert!(TUNNEL_HANDSHAKES_MAX * 4 <= HANDSHAKES_MAX);
const _: () = assert!(HTTP_RECORDS_BYTES_MAX <= COMMIT_BYTES / 2);
