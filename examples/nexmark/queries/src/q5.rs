//! Hot items: the auctions with the most bids in the last 10 seconds, every 2 seconds.
//!
//! ```sql
//! SELECT auction, count(*) AS bids, (date_time // 2000 + hop) * 2000 AS window_end
//! FROM bid, generate_series(1, 5) AS hops(hop) GROUP BY auction, window_end
//! QUALIFY bids = max(bids) OVER (PARTITION BY window_end)
//! ```

use crate::highest::{self, Highest};
use crate::prelude::*;

const SLIDE_MS: u64 = 2000;
const SLIDE: Duration = Duration::from_millis(SLIDE_MS);
const BIDS: Hopping<u64> = Hopping::new("bids", Duration::from_secs(10), SLIDE, |a, b| a + b);
const HOTTEST: Tumbling<Highest> = Tumbling::new("hottest", SLIDE, highest::merge);

pub(crate) fn count(message: &Message) -> Result<Verdict> {
    // The record's key and time would suffice. Decoding them from the JSON rejects a malformed bid, and is
    // the work that other engines do in this benchmark.
    #[derive(Deserialize)]
    #[expect(dead_code, reason = "the fields are only validated")]
    struct Bid {
        auction: u64,
        date_time: u64,
    }
    message.json::<Bid>()?;
    BIDS.add(1)
}

pub(crate) fn on_count(timer: &Timer) -> Result<Verdict> {
    let Window { end_ms, value: bids, .. } = BIDS.close(timer)?;
    highest::candidate(end_ms / SLIDE_MS, bids, || {
        Ok(json!({"auction": id(&timer.key)?, "bids": bids, "window_end": end_ms}).to_string())
    })
}

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    HOTTEST.add(decode(message)?)
}

pub(crate) fn on_timer(timer: &Timer) -> Result<Verdict> {
    Ok(highest::winners(HOTTEST.close(timer)?))
}
