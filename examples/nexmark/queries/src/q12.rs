//! Processing-time windows: the bids of each bidder in each 10 seconds of their arrival.
//!
//! The windows differ from run to run, but their sums do not:
//!
//! ```sql
//! SELECT bidder, count(*) AS bids FROM bid GROUP BY bidder
//! ```

use crate::prelude::*;

const BIDS: Tumbling<u64> =
    Tumbling::new("bids", Duration::from_secs(10), |a, b| a + b).in_processing_time();

pub(crate) fn handle(_bid: &Message) -> Result<Verdict> {
    BIDS.add(1)
}

pub(crate) fn on_timer(timer: &Timer) -> Result<Verdict> {
    let Window { start_ms, end_ms, value: bids, .. } = BIDS.close(timer)?;
    let bidder = id(&timer.key)?;
    emit(json!({"bidder": bidder, "bids": bids, "window_start": start_ms, "window_end": end_ms}))
}
