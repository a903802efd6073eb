//! Runs the translation of batches between Kafka's format and Logmill's.

use logmill_service::Fault;
use logmill_task::{Canceled, blocking};
use tokio::sync::Semaphore;

/// Uncompressed records of up to this size are translated on the connection's task, since that takes
/// microseconds.
pub(super) const INLINE_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of translations that a [`Translator`] runs on blocking threads at once. Each
/// may decompress a batch to the size of a commit.
const CONCURRENT_MAX: usize = 4;

/// Limits concurrent translations. Produce and Fetch each have their own, so that neither waits for the other.
pub(super) struct Translator(Semaphore);

impl Translator {
    pub(super) const fn new() -> Self {
        Self(Semaphore::const_new(CONCURRENT_MAX))
    }

    /// Runs a translation on this task if `is_inline`, and otherwise on a blocking thread.
    pub(super) async fn run<T: Send + 'static>(
        &'static self,
        is_inline: bool,
        translate: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Fault> {
        if is_inline {
            return Ok(translate());
        }
        let permit = self.0.acquire().await;
        let translated = blocking(move || {
            // The thread continues if the request is canceled.
            let _permit = permit;
            translate()
        });
        translated.await.map_err(|Canceled| Fault::shutting_down())
    }
}
