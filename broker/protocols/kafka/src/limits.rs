//! The limits of Kafka connections.

use std::time::Duration;

pub(crate) use logmill_service::limits::*;

/// Maximum number of requests on a Kafka connection before authentication.
pub(crate) const KAFKA_HANDSHAKE_REQUESTS_MAX: usize = 16;
/// Maximum size of a request of a Kafka client.
pub(crate) const KAFKA_REQUEST_BYTES_MAX: usize = 2 * logmill_model::limits::VALUE_BYTES_MAX;
/// Maximum number of requests of a Kafka connection that wait to be handled, and also of responses
/// that wait to be sent.
pub(crate) const KAFKA_REQUESTS_MAX: usize = 64;
/// Idle timeout of Kafka clients, which reconnect on demand.
pub(crate) const KAFKA_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The memory that is charged to a client's budget for each list of a topic's configs in a
/// response.
pub(crate) const KAFKA_CONFIGS_BYTES: usize = 8192;
