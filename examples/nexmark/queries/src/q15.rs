//! Bidding statistics: the bids, bidders and auctions of each day, by price. Updated by key.
//!
//! ```sql
//! SELECT date_time // 86400000 AS day, bids_by_price(price) AS bids,
//!   distinct_by_price(bidder, price) AS bidders, distinct_by_price(auction, price) AS auctions
//! FROM bid GROUP BY day
//! ```

use crate::prelude::*;

/// The bids, the distinct bidders and the distinct auctions.
const TOTALS: MapState<u64, Json<[ByPrice; 3]>> =
    MapState::new("totals").ttl(TimeDomain::Event, DAY);
/// By day and ID: a bit for each price range in which it has been counted.
type Seen = MapState<(u64, u64), u16>;
const BIDDERS: Seen = MapState::new("bidder").ttl(TimeDomain::Event, DAY);
const AUCTIONS: Seen = MapState::new("auction").ttl(TimeDomain::Event, DAY);

pub(crate) fn by_day(message: &Message) -> Result<Verdict> {
    let bid: Bid = message.json()?;
    emit_keyed(bid.date_time / DAY_MS, &(bid.bidder, bid.auction, bid.price))
}

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    let day = key_id(message)?;
    let [bids, bidders, auctions] = count(day, decode(message)?)?;
    emit_keyed(
        day,
        &Json(json!({"day": day, "bids": bids, "bidders": bidders, "auctions": auctions})),
    )
}

/// Adds a bid to the totals of the current key, and returns them.
pub(crate) fn count(day: u64, (bidder, auction, price): (u64, u64, u64)) -> Result<[ByPrice; 3]> {
    let ranges = price_ranges(price);
    let bits: u16 = ranges.iter().map(|range| 1 << range).sum();
    let mut counted = [0; 3];
    BIDDERS.update(&(day, bidder), |seen| (counted[1], *seen) = (*seen, *seen | bits))?;
    AUCTIONS.update(&(day, auction), |seen| (counted[2], *seen) = (*seen, *seen | bits))?;
    let Json(totals) = TOTALS.update(&day, |totals| {
        for (total, counted) in totals.iter_mut().zip(counted) {
            for range in ranges {
                total[range] += u64::from(counted & (1 << range) == 0);
            }
        }
    })?;
    Ok(totals)
}
