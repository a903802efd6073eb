//! Calculation: expensive bids, with the time of day and a function of their text.
//!
//! ```sql
//! SELECT auction, bidder, price * 908 / 1000 AS euros, date_time, extra,
//!   CASE WHEN date_time // 3600000 % 24 BETWEEN 8 AND 18 THEN 'day'
//!        WHEN date_time // 3600000 % 24 IN (7, 19) THEN 'other' ELSE 'night' END AS time_of_day,
//!   length(extra) - length(replace(extra, 'c', '')) AS c_count
//! FROM bid WHERE euros > 1000000 AND euros < 50000000
//! ```

use crate::prelude::*;

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    let bid: Bid = message.json()?;
    if bid.euros() <= 1e6 || bid.euros() >= 50e6 {
        return Ok(Verdict::done([]));
    }
    let time_of_day = match bid.date_time / 3_600_000 % 24 {
        8..=18 => "day",
        7 | 19 => "other",
        _ => "night",
    };
    emit(json!({
        "auction": bid.auction, "bidder": bid.bidder, "euros": bid.euros(),
        "date_time": bid.date_time, "extra": bid.extra,
        "time_of_day": time_of_day, "c_count": bid.extra.matches('c').count(),
    }))
}
