//! Auction top 10: the highest bids of each auction. Updated by key.
//!
//! ```sql
//! SELECT auction, bidder, price, date_time,
//!   row_number() OVER (PARTITION BY auction ORDER BY price DESC, date_time, extra) AS rank
//! FROM bid QUALIFY rank <= 10
//! ```

use crate::prelude::*;

const TOP: ValueState<Json<Vec<Bid>>> = ValueState::new("top").ttl(TimeDomain::Event, DAY);

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    let bid: Bid = message.json()?;
    let mut top = TOP.get()?.unwrap_or_default();
    let index = top.partition_point(|other| other.order() <= bid.order());
    if index == 10 {
        return Ok(Verdict::done([]));
    }
    top.insert(index, bid);
    top.truncate(10);
    TOP.set(&top)?;
    let moved = top.iter().zip(1..).skip(index).map(|(bid, rank)| {
        let Bid { auction, bidder, price, date_time, .. } = bid;
        Output::new().key(format!("{auction}/{rank}")).json(&json!({
            "auction": auction, "bidder": bidder, "price": price, "date_time": date_time, "rank": rank,
        }))
    });
    Ok(Verdict::Done(moved.collect::<Result<_>>()?))
}
