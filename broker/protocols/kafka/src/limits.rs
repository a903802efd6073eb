//! The limits of Kafka connections.

use std::time::Duration;

pub(crate) use logmill_service::limits::*;

/// Maximum requests of a Kafka connection before authentication.
pub(crate) const KAFKA_HANDSHAKE_REQUESTS_MAX: usize = 16;
/// Maximum size of a request of a Kafka client.
pub(crate) const KAFKA_REQUEST_BYTES_MAX: usize = 2 * logmill_model::limits::VALUE_BYTES_MAX;
/// Maximum queued or in-flight requests of a Kafka client.
pub(crate) const KAFKA_REQUESTS_MAX: usize = 64;
/// Idle timeout of Kafka clients, which reconnect on demand.
pub(crate) const KAFKA_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The memory charged for a list of all settings of a topic in a response.
pub(crate) const KAFKA_CONFIGS_BYTES: usize = 8192;
