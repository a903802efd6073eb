//! Currency conversion: every bid, in euros.
//!
//! ```sql
//! SELECT auction, bidder, price * 908 / 1000 AS price, date_time, extra FROM bid
//! ```

use crate::prelude::*;

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    let bid: Bid = message.json()?;
    emit(json!({
        "auction": bid.auction, "bidder": bid.bidder, "price": bid.euros(),
        "date_time": bid.date_time, "extra": bid.extra,
    }))
}
