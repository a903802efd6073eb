//! Turns a response as it has arrived into the one that the broker may keep: it is decompressed
//! first, and then its secrets are masked. For a large body, both take too long for an async task.

use std::sync::Arc;

use logmill_task::blocking;
use tokio::sync::Semaphore;

use super::decompression::{decompress, is_compressed};
use super::masking::Masker;
use super::{HttpError, HttpResponse};
use crate::limits::{RESPONSE_CLEANERS_MAX, RESPONSE_INLINE_BYTES_MAX};

/// Cleans the responses of all senders of a shard.
pub(super) struct ResponseCleaner {
    /// The permits that limit the blocking threads, and so the memory for copies of bodies.
    threads: Arc<Semaphore>,
}

impl ResponseCleaner {
    pub(super) fn new() -> Self {
        Self { threads: Arc::new(Semaphore::new(RESPONSE_CLEANERS_MAX)) }
    }

    /// Decompresses a response's body up to `bytes_max`, and masks its secrets. Fails only if the
    /// runtime shuts down.
    pub(super) async fn clean(
        &self,
        mut response: HttpResponse,
        bytes_max: usize,
        masker: &Arc<Masker>,
    ) -> Result<HttpResponse, HttpError> {
        let header_bytes: usize = response.headers.values().map(|value| value.len()).sum();
        let is_small = header_bytes + response.body.len() <= RESPONSE_INLINE_BYTES_MAX;
        if is_small && !is_compressed(&response) {
            masker.mask(&mut response);
            return Ok(response);
        }

        let permit = Arc::clone(&self.threads).acquire_owned().await;
        let masker = Arc::clone(masker);
        let cleaning = blocking(move || {
            let _permit = permit;
            decompress(&mut response, bytes_max);
            masker.mask(&mut response);
            response
        });
        cleaning.await.map_err(|canceled| HttpError::Failed(canceled.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::outbox::decompression::tests::{gzip, response};

    #[test]
    fn a_large_or_compressed_body_is_masked_on_a_blocking_thread() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
        let masker = Arc::new(Masker::new([&b"hunter2"[..]]));
        let cleaner = ResponseCleaner::new();
        let large = format!("{} hunter2", "x".repeat(RESPONSE_INLINE_BYTES_MAX));

        runtime.unwrap().block_on(async {
            for raw in [response("identity", large.as_bytes()), response("gzip", &gzip(b"hunter2"))]
            {
                // While this occupies the only blocking thread, nothing else can run on one.
                let (release, released) = std::sync::mpsc::sync_channel::<()>(1);
                let occupied = blocking(move || released.recv());
                let mut cleaning = pin!(cleaner.clean(raw, usize::from(u16::MAX), &masker));
                assert!(cleaning.as_mut().now_or_never().is_none());
                release.send(()).unwrap();
                occupied.await.unwrap().unwrap();
                assert!(cleaning.await.unwrap().body.ends_with(b"*******"));
            }
        });
    }
}
