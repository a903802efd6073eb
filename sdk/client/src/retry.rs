//! Retries after a lost connection, for producers, subscriptions and requests.

use std::time::Duration;

use quinn::Connection;
use tokio::time::Instant;

use crate::{Client, Error};

/// The first backoff, which counts from the start of one attempt to the start of the next.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// The longest backoff between the starts of two attempts.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// An operation that has resumed and then lasts this long counts as a success, even if the broker has
/// sent no response.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// The interval between warnings about an operation that keeps failing.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// Retries an operation with exponential backoff, for a limited time.
#[derive(Debug)]
pub(crate) struct Retry {
    /// The client of the shard that the operation was last directed to.
    client: Client,
    /// How long the operation may keep failing before its error is returned.
    limit: Duration,
    /// The time at which the operation began to fail, or `None` if it is not failing.
    failing_since: Option<Instant>,
    /// How long the operation must have been failing before the next warning is logged.
    next_warning: Duration,
    /// The time at which the latest attempt started.
    last_attempt: Instant,
    /// The backoff before the next attempt, which doubles each time.
    wait: Duration,
    /// The time at which [`run`](Self::run) last completed an attempt, unless there has been a
    /// failure since.
    done: Option<Instant>,
}

impl Retry {
    /// Creates a policy that gives up once an operation has been failing for `limit`.
    pub(crate) fn new(client: Client, limit: Duration) -> Self {
        let last_attempt = Instant::now();
        Self {
            client,
            limit,
            failing_since: None,
            next_warning: WARN_EVERY,
            last_attempt,
            wait: WAIT_MIN,
            done: None,
        }
    }

    /// Records a success: resets the time limit and the backoff.
    pub(crate) fn succeeded(&mut self) {
        self.failing_since = None;
        self.next_warning = WARN_EVERY;
        self.wait = WAIT_MIN;
    }

    /// Records a failure, and waits for the backoff before the next attempt.
    ///
    /// # Errors
    /// Returns `error` once the time limit is reached, and another error if the client is closed.
    pub(crate) async fn wait(&mut self, error: Error) -> Result<(), Error> {
        if self.done.take().is_some_and(|done| done.elapsed() > STABLE_AFTER) {
            self.succeeded();
        }

        let failing = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        if failing + self.wait > self.limit {
            return Err(error);
        }
        if failing >= self.next_warning {
            self.next_warning = failing + WARN_EVERY;
            tracing::warn!(%error, "still retrying after {} s", failing.as_secs());
        }
        tracing::debug!(%error, "retrying");

        // The duration of the last attempt counts toward the backoff.
        self.client
            .sleep_unless_closed(self.wait.saturating_sub(self.last_attempt.elapsed()))
            .await?;
        self.last_attempt = Instant::now();
        self.wait = (self.wait * 2).min(WAIT_MAX);
        Ok(())
    }

    /// Returns the client of the shard that the operation was last directed to. After a success,
    /// that shard has the operation's topic or deployment.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Runs an operation on the client's connection, and repeats it while `is_transient` is true
    /// for its error, reconnecting if necessary. Follows the broker's redirects to the shard of a
    /// topic or deployment.
    ///
    /// # Errors
    /// The first error that is not transient, or the last one within the time limit.
    pub(crate) async fn run<T, F: Future<Output = Result<T, Error>>>(
        &mut self,
        is_transient: fn(&Error) -> bool,
        mut work: impl FnMut(Connection) -> F,
    ) -> Result<T, Error> {
        let mut was_redirected = false;
        loop {
            let mut result = match self.client.connected().await {
                Ok(connection) => work(connection).await,
                Err(error) => Err(error),
            };

            if let Err(error) = &result
                && let Some(shard) = error.shard()
            {
                if was_redirected {
                    // A shard has not applied the latest definitions yet.
                    self.wait(error.clone()).await?;
                }
                was_redirected = true;
                match self.client.shard(shard).await {
                    Ok(client) => {
                        self.client = client;
                        continue;
                    }
                    Err(error) => result = Err(error),
                }
            }

            match result {
                Err(error) if is_transient(&error) => self.wait(error).await?,
                result => {
                    self.done = Some(Instant::now());
                    return result;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_broker::FakeBroker;

    /// An idle producer receives nothing between outages.
    #[tokio::test]
    async fn outages_add_up_to_the_limit_unless_the_connection_lasted_in_between() {
        let broker = FakeBroker::start();
        let (client, _peer) = broker.connect().await;
        let ago = |seconds| Instant::now().checked_sub(Duration::from_secs(seconds));
        for (lasted, is_retried) in [(11, true), (9, false)] {
            let mut retry = Retry::new(client.clone(), Duration::from_secs(60));
            (retry.failing_since, retry.done) = (ago(70), ago(lasted));
            let lost = Error::Disconnected { code: None, reason: "lost".to_owned() };
            assert_eq!(retry.wait(lost).await.is_ok(), is_retried);
        }
    }
}
