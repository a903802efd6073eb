//! Channel statistics: those of q15 for each channel, with the minute of its last bid. Updated by key.
//!
//! ```sql
//! SELECT channel, date_time // 86400000 AS day, max(date_time // 60000 % 1440) AS minute,
//!   bids_by_price(price) AS bids,
//!   distinct_by_price(bidder, price) AS bidders, distinct_by_price(auction, price) AS auctions
//! FROM bid GROUP BY channel, day
//! ```

use crate::prelude::*;

const MINUTE: MapState<u64, u64> = MapState::new("minute").ttl(TimeDomain::Event, DAY);

pub(crate) fn by_channel(message: &Message) -> Result<Verdict> {
    let bid: Bid = message.json()?;
    emit_keyed(bid.channel, &(bid.bidder, bid.auction, bid.price))
}

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    let channel = message.key_text().context("the channel is not text")?;
    let time_ms = keyed::event_time_ms();
    let day = time_ms / DAY_MS;
    let minute =
        MINUTE.update(&day, |minute| *minute = (time_ms % DAY_MS / 60_000).max(*minute))?;
    let [bids, bidders, auctions] = crate::q15::count(day, decode(message)?)?;
    let row = json!({
        "channel": channel, "day": day, "minute": minute,
        "bids": bids, "bidders": bidders, "auctions": auctions,
    });
    emit_keyed(format!("{channel}/{day}"), &Json(row))
}
