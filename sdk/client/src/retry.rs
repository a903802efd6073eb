//! Retries after a lost connection, for producers, subscriptions and requests.

use std::time::Duration;

use quinn::Connection;
use tokio::time::Instant;

use crate::{Client, Error};

/// Minimum and maximum backoff, from the start of one attempt to the start of the next.
const WAIT_MIN: Duration = Duration::from_millis(20);
const WAIT_MAX: Duration = Duration::from_millis(500);
/// A resumed operation that lasts this long counts as a success, even without a response.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// How often an operation that keeps failing is reported.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// Retries an operation with exponential backoff, for a limited time.
#[derive(Debug)]
pub(crate) struct Retry {
    client: Client,
    limit: Duration,
    /// When the operation began to fail, if it is failing.
    failing_since: Option<Instant>,
    /// How long it must have been failing for the next warning.
    next_warning: Duration,
    last_attempt: Instant,
    wait: Duration,
    /// When the last attempt succeeded.
    done: Option<Instant>,
}

impl Retry {
    /// Fails after `limit` without success.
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

    /// Waits before the next attempt, after this error.
    ///
    /// # Errors
    /// `error` once the limit is reached; or an error if the client was closed.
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

    /// The client of the shard in which the last operation has succeeded.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Runs an operation on the connection, and again on a new one while `is_transient` is true for its
    /// error. Follows a topic or deployment to its shard.
    ///
    /// # Errors
    /// The permanent error, or the last one within the limit.
    pub(crate) async fn run<T, F: Future<Output = Result<T, Error>>>(
        &mut self,
        is_transient: fn(&Error) -> bool,
        mut work: impl FnMut(Connection) -> F,
    ) -> Result<T, Error> {
        let mut was_redirected = false;
        loop {
            let done = match self.client.connected().await {
                Ok(connection) => work(connection).await,
                Err(error) => Err(error),
            };
            let done = match done {
                Err(error) if let Some(shard) = error.shard() => {
                    if was_redirected {
                        // A shard has not applied the latest definitions yet.
                        self.wait(error).await?;
                    }
                    was_redirected = true;
                    match self.client.shard(shard).await {
                        Ok(client) => {
                            self.client = client;
                            continue;
                        }
                        Err(error) => Err(error),
                    }
                }
                done => done,
            };
            match done {
                Err(error) if is_transient(&error) => self.wait(error).await?,
                done => {
                    self.done = Some(Instant::now());
                    return done;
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
