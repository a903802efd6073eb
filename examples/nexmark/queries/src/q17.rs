//! Auction statistics: the bids and prices of each auction and day. Updated by key.
//!
//! ```sql
//! SELECT auction, date_time // 86400000 AS day, bids_by_price(price) AS bids, min(price) AS min,
//!   max(price) AS max, sum(price) // count(*) AS average, sum(price) AS sum
//! FROM bid GROUP BY auction, day
//! ```

use crate::prelude::*;

/// The bids, and the lowest price, the highest one and their sum.
type Totals = (Json<ByPrice>, u64, u64, u64);
const TOTALS: MapState<u64, Totals> = MapState::new("totals").ttl(TimeDomain::Event, DAY);

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    let Bid { auction, price, date_time, .. } = message.json()?;
    let day = date_time / DAY_MS;
    let (Json(bids), min, max, sum) = TOTALS.update(&day, |(bids, min, max, sum)| {
        *min = if bids[0] == 0 { price } else { price.min(*min) };
        *max = price.max(*max);
        *sum += price;
        for range in price_ranges(price) {
            bids[range] += 1;
        }
    })?;
    let row = json!({
        "auction": auction, "day": day, "bids": bids,
        "min": min, "max": max, "average": sum / bids[0], "sum": sum,
    });
    emit_keyed(format!("{auction}/{day}"), &Json(row))
}
