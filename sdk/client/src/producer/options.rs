//! Options of a producer.

use std::time::Duration;

use logmill_model::limits::SHARED_BATCH_BYTES_MAX;
use logmill_model::{Compression, ProducerName};

/// The batching, memory limit, compression and retries of a [`Producer`](crate::Producer).
///
/// ```no_run
/// # async fn example(client: logmill_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use logmill_client::ProducerOptions;
///
/// let options = ProducerOptions { batch_bytes: 1 << 20, ..ProducerOptions::default() };
/// let producer = client.producer_with("events".parse()?, options).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProducerOptions {
    /// Size at which a batch is complete, in bytes; 256 KiB by default. Larger batches cost less
    /// per record and add latency. A single record may be larger.
    pub batch_bytes: usize,
    /// Maximum number of in-flight batches per shard; 64 by default, and at most 16 per partition if
    /// [`idempotent`](Self::idempotent). Further records wait in batches.
    pub in_flight: usize,
    /// Maximum size of pending and in-flight records of all shards, in bytes; 16 MiB by default. This is roughly
    /// the memory that a producer uses. At the limit, sending waits. A single record may be larger.
    pub buffer_bytes: usize,
    /// The compression of batches; [`Compression::None`] by default.
    ///
    /// Batches are stored and served compressed, and readers decompress them. A batch is sent
    /// uncompressed if compression does not make it smaller, and a batch that the application has
    /// built is sent unchanged. All other limits count uncompressed bytes.
    pub compression: Compression,
    /// Whether the producer registers and numbers its batches, so it can resend them after a lost
    /// connection without duplicates; true by default. Otherwise nothing is resent, and the outcome
    /// of in-flight batches is unknown.
    pub idempotent: bool,
    /// A stable name for the producer; `None` by default. Registering a name again fences the
    /// previous producer with that name: the broker rejects its further batches.
    pub name: Option<ProducerName>,
    /// How long an idempotent producer tries to reach the broker again; 2 min by default. After
    /// that, its pending records fail, and the outcome of those in flight is unknown. Later records
    /// start another attempt, unless the producer has a [`name`](Self::name) and records have failed.
    pub retry_for: Duration,
}

impl Default for ProducerOptions {
    fn default() -> Self {
        Self {
            batch_bytes: 256 * 1024,
            in_flight: 64,
            buffer_bytes: 16 * 1024 * 1024,
            compression: Compression::None,
            idempotent: true,
            name: None,
            retry_for: Duration::from_secs(120),
        }
    }
}

impl ProducerOptions {
    /// Clamps the options to their valid ranges.
    pub(super) fn clamped(self, batch_bytes_max: usize) -> Self {
        Self {
            batch_bytes: self.batch_bytes.clamp(1, batch_bytes_max),
            in_flight: self.in_flight.max(1),
            buffer_bytes: self.buffer_bytes.clamp(SHARED_BATCH_BYTES_MAX, u32::MAX as usize / 2),
            ..self
        }
    }
}
