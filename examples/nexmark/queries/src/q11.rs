//! User sessions: the bids of each bidder, until a pause of 10 seconds.
//!
//! ```sql
//! WITH gaps AS (SELECT bidder, date_time, date_time - lag(date_time) OVER earlier AS gap FROM bid
//!               WINDOW earlier AS (PARTITION BY bidder ORDER BY date_time)),
//!      numbered AS (SELECT *, count(*) FILTER (gap >= 10000) OVER earlier AS session FROM gaps
//!                   WINDOW earlier AS (PARTITION BY bidder ORDER BY date_time))
//! SELECT bidder, count(*) AS bids, min(date_time) AS window_start, max(date_time) + 10000 AS window_end
//! FROM numbered GROUP BY bidder, session
//! ```

use crate::prelude::*;

const BIDS: Sessions<u64> = Sessions::new("bids", Duration::from_secs(10), |a, b| a + b);

pub(crate) fn by_bidder(message: &Message) -> Result<Verdict> {
    #[derive(Deserialize)]
    struct Bid {
        bidder: u64,
        #[expect(dead_code, reason = "it is only validated, as in q5")]
        date_time: u64,
    }
    emit_keyed(message.json::<Bid>()?.bidder, &())
}

pub(crate) fn handle(_bid: &Message) -> Result<Verdict> {
    BIDS.add(1)
}

pub(crate) fn on_timer(timer: &Timer) -> Result<Verdict> {
    let Window { start_ms, end_ms, value: bids, .. } = BIDS.close(timer)?;
    let bidder = id(&timer.key)?;
    emit(json!({"bidder": bidder, "bids": bids, "window_start": start_ms, "window_end": end_ms}))
}
