//! Expand bid with auction: the bids on the auctions of one category.
//!
//! ```sql
//! SELECT auction, bidder, price, channel, url, bid.date_time, item_name, seller, expires
//! FROM bid JOIN auction ON auction = id AND abs(bid.date_time - auction.date_time) <= 60000
//! WHERE category = 10
//! ```

use crate::prelude::*;

const MINUTE: Duration = Duration::from_secs(60);
const BIDS: IntervalJoin<Json<Auction>, Json<Bid>> =
    IntervalJoin::new("bids", MINUTE, MINUTE, |pair| {
        let Json(Auction { item_name, seller, expires, .. }) = pair.left;
        let Json(Bid { auction, bidder, price, channel, url, date_time, .. }) = pair.right;
        let row = json!({
            "auction": auction, "bidder": bidder, "price": price, "channel": channel, "url": url,
            "date_time": date_time, "item_name": item_name, "seller": seller, "expires": expires,
        });
        Output::new().json(&row).map(Some)
    });

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    if message.topic == "bid" {
        return BIDS.right(message, Json(message.json()?));
    }
    match message.json()? {
        auction @ Auction { category: 10, .. } => BIDS.left(message, Json(auction)),
        _ => Ok(Verdict::done([])),
    }
}

pub(crate) fn on_timer(timer: &Timer) -> Result<Verdict> {
    BIDS.resume(timer)
}
