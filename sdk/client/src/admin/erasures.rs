//! The methods of [`Admin`] that erase record keys, and that remove deleted data from storage.

use std::time::Duration;

use logmill_wire::{
    CleanProgress, ErasureId, ErasurePhase, ErasureReport, ErasureRequest, ErasureStatus, ops,
};
use tokio::time::sleep;

use super::{Admin, unexpected_response};
use crate::Error;

/// The first pause between two requests for progress. Each further one is twice as long.
const POLL_WAIT_MIN: Duration = Duration::from_millis(50);

/// The longest pause between two requests for progress.
const POLL_WAIT_MAX: Duration = Duration::from_secs(1);

impl Admin {
    /// Erases record keys from some topics, and from what the broker has derived from those. With
    /// [`Mode::DryRun`](logmill_wire::Mode::DryRun), only reports what that would remove and leave.
    ///
    /// When this returns, nobody can read the keys' earlier records or state. Their bytes are
    /// removed later, which [`wait_for_erasure`](Self::wait_for_erasure) follows. Unless the report
    /// [is complete](ErasureReport::is_complete), topics that the named ones feed keep the keys. After
    /// an error, it is safe to repeat the call.
    ///
    /// ```no_run
    /// # async fn example(admin: logmill_client::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// use logmill_client::wire::{ErasureRequest, Mode};
    ///
    /// let request = ErasureRequest {
    ///     keys: vec!["customer-7".into()],
    ///     topics: vec!["shop.*".parse()?],
    ///     mode: Mode::Force,
    ///     ..ErasureRequest::default()
    /// };
    /// let report = admin.erase(request).await?;
    /// println!("not erased from {:?}", report.remaining_topics);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Rejected`], and nothing has changed:
    /// - with the impacts, unless the request's `mode` accepts them;
    /// - as *not processed* if the keys have unfinished work, and `drop_unprocessed` is not set;
    /// - as forbidden without the right `admin` on all affected topics;
    /// - as a bad request for an empty key, or a pattern that matches no topic.
    pub async fn erase(&self, request: ErasureRequest) -> Result<ErasureReport, Error> {
        let mut report = self.call(ops::ErasureStart(request)).await?;
        if let Some(status) = &mut report.erasure
            && status.phase == ErasurePhase::Hiding
        {
            *status = self.wait_for_erasure(status.id, ErasurePhase::Hidden, |_| ()).await?;
        }
        Ok(report)
    }

    /// Returns the progress of an erasure.
    ///
    /// # Errors
    /// [`Error::Rejected`] as a bad request if there is no such erasure.
    pub async fn erasure(&self, id: ErasureId) -> Result<ErasureStatus, Error> {
        self.call(ops::ErasureLs { id: Some(id) }).await?.pop().ok_or_else(unexpected_response)
    }

    /// Lists the newest 1,000 erasures in the topics that the token administers, oldest first.
    pub async fn erasures(&self) -> Result<Vec<ErasureStatus>, Error> {
        self.call(ops::ErasureLs { id: None }).await
    }

    /// Waits until an erasure has reached a phase, and passes each status before that to
    /// `on_progress`. Outlasts any outage of the broker. The phase `removed` may take weeks.
    ///
    /// # Errors
    /// As for [`erasure`](Self::erasure).
    pub async fn wait_for_erasure(
        &self,
        id: ErasureId,
        phase: ErasurePhase,
        mut on_progress: impl FnMut(&ErasureStatus),
    ) -> Result<ErasureStatus, Error> {
        let admin = self.clone().persistent();
        let mut wait = POLL_WAIT_MIN;
        loop {
            let status = admin.erasure(id).await?;
            if status.phase >= phase {
                return Ok(status);
            }
            on_progress(&status);
            pause(&mut wait).await;
        }
    }

    /// Makes each shard remove its deleted, expired and superseded data from storage now. Waits
    /// until each has either done so or failed, and passes the progress before that to
    /// `on_progress`. Outlasts any outage of the broker after the first response.
    ///
    /// **The result is `Ok` even if a shard has failed**, so check
    /// [`failure`](CleanProgress::failure) for each.
    ///
    /// # Errors
    /// [`Error::Rejected`] as forbidden unless the token is an administrator's.
    pub async fn clean(
        &self,
        mut on_progress: impl FnMut(&[CleanProgress]),
    ) -> Result<Vec<CleanProgress>, Error> {
        let mut shards = self.call(ops::Clean { passes: Vec::new() }).await?;
        let passes = Vec::from_iter(shards.iter().map(|shard| (shard.status.shard, shard.pass)));

        let admin = self.clone().persistent();
        let mut wait = POLL_WAIT_MIN;
        while !shards.iter().all(|shard| shard.is_done() || shard.failure().is_some()) {
            on_progress(&shards);
            pause(&mut wait).await;
            shards = admin.call(ops::Clean { passes: passes.clone() }).await?;
        }
        Ok(shards)
    }
}

/// Sleeps for `wait`, and doubles it up to [`POLL_WAIT_MAX`].
async fn pause(wait: &mut Duration) {
    sleep(*wait).await;
    *wait = POLL_WAIT_MAX.min(*wait * 2);
}
