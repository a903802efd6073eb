//! A rate limit that several lanes share. Each record that a lane delivers costs one *token*.
//!
//! A lane takes tokens *before* it leases records, so a throttled backlog stays unread in the log
//! and costs no commits. It cannot know beforehand how many records it will find, so it takes as
//! many tokens as it could use, and the rest return when they are dropped. Lanes that must wait get
//! their tokens in the order in which they began to wait.

use std::sync::Arc;
use std::time::Duration;

use logmill_model::TokenBucket;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// A throttle saves up the unused tokens of at most this period, but at least one token.
const BURST: Duration = Duration::from_millis(100);

/// A token bucket with a fair queue of waiting tasks.
pub(crate) struct Throttle {
    bucket: Mutex<TokenBucket>,
    /// Held by the task that gets the next token. Tokio's mutex grants it in the order of the
    /// requests.
    turn: tokio::sync::Mutex<()>,
}

/// Tokens that were taken from a [`Throttle`]. Those that are not [spent](Self::spend) return to it
/// when this value is dropped.
pub(crate) struct Tokens {
    throttle: Arc<Throttle>,
    count: usize,
}

impl Throttle {
    /// Creates a throttle without tokens, so that repeated restarts cannot exceed the rate.
    pub(crate) fn new(per_second: f64) -> Arc<Self> {
        let bucket = TokenBucket::empty(per_second, BURST, Instant::now().into_std());
        Arc::new(Self { bucket: Mutex::new(bucket), turn: tokio::sync::Mutex::new(()) })
    }

    pub(crate) fn set_rate(&self, per_second: f64) {
        self.bucket.lock().set_rate(per_second, Instant::now().into_std());
    }

    /// Takes between 1 and `max` tokens. Returns `None` if there is none, or if another task is
    /// waiting for one.
    pub(crate) fn try_acquire(self: &Arc<Self>, max: usize) -> Option<Tokens> {
        // Locking the bucket first keeps two callers of this function from mistaking each other for
        // waiting tasks.
        let mut bucket = self.bucket.lock();
        drop(self.turn.try_lock().ok()?);
        let count = take_available(&mut bucket, max);
        (count > 0).then(|| Tokens { throttle: Arc::clone(self), count })
    }

    /// Waits behind the tasks that are already waiting, then for a token, and takes between 1 and
    /// `max` tokens. `max` must not be 0.
    pub(crate) async fn acquire(self: Arc<Self>, max: usize) -> Tokens {
        let _turn = self.turn.lock().await;
        loop {
            let wait = {
                let mut bucket = self.bucket.lock();
                let count = take_available(&mut bucket, max);
                if count > 0 {
                    return Tokens { throttle: Arc::clone(&self), count };
                }
                bucket.wait_for(1, Instant::now().into_std())
            };
            // Another lane may return a token in the meantime.
            sleep(wait.min(BURST)).await;
        }
    }
}

/// Takes up to `max` of the tokens that a bucket has now, and returns their number.
fn take_available(bucket: &mut TokenBucket, max: usize) -> usize {
    let now = Instant::now().into_std();
    let count = usize::try_from(bucket.available(now)).unwrap_or(max).min(max);
    bucket.take(count as u64, now);
    count
}

impl Tokens {
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Takes the further tokens that the throttle has now, up to a total of `max`.
    pub(crate) fn top_up(&mut self, max: usize) {
        let missing = max.saturating_sub(self.count);
        self.count += take_available(&mut self.throttle.bucket.lock(), missing);
    }

    /// Splits off one of the tokens. Returns `None` if there is none left.
    pub(crate) fn split_one(&mut self) -> Option<Self> {
        self.count = self.count.checked_sub(1)?;
        Some(Self { throttle: Arc::clone(&self.throttle), count: 1 })
    }

    /// Uses up `count` tokens, and gives the others back to the throttle.
    pub(crate) fn spend(mut self, count: usize) {
        self.count = self.count.saturating_sub(count);
    }
}

impl Drop for Tokens {
    fn drop(&mut self) {
        self.throttle.bucket.lock().refund(self.count as u64);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiting_lanes_take_turns_at_the_rate() {
        let start = Instant::now();
        let throttle = Throttle::new(2.0);
        let (served, mut order) = mpsc::channel(16);
        for lane in 0..3 {
            let throttle = Arc::clone(&throttle);
            let served = served.clone();
            logmill_task::spawn_expendable("taker", async move {
                for _ in 0..2 {
                    Arc::clone(&throttle).acquire(10).await.spend(10);
                    served.send((lane, start.elapsed().as_millis())).await.unwrap();
                }
            });
        }
        drop(served);

        let mut turns = Vec::new();
        while let Some(turn) = order.recv().await {
            turns.push(turn);
        }
        assert_eq!(turns, [(0, 500), (1, 1000), (2, 1500), (0, 2000), (1, 2500), (2, 3000)]);
    }

    #[tokio::test(start_paused = true)]
    async fn unused_tokens_return() {
        let throttle = Throttle::new(100.0);
        assert!(throttle.try_acquire(1).is_none(), "it starts empty");
        tokio::time::advance(Duration::from_secs(60)).await;

        let tokens = throttle.try_acquire(1000).unwrap();
        assert_eq!(tokens.count(), 10, "the tokens of 100 ms");
        tokens.spend(4);
        assert_eq!(throttle.try_acquire(1000).unwrap().count(), 6);
    }
}
