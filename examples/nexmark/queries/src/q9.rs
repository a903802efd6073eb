//! Winning bids: the highest bid of each auction, when the auction expires.
//!
//! ```sql
//! SELECT auction, item_name, seller, category, expires, bidder, price
//! FROM auction JOIN bid ON auction = id AND bid.date_time BETWEEN auction.date_time AND expires
//! QUALIFY row_number() OVER (PARTITION BY id ORDER BY price DESC, bid.date_time, bid.extra) = 1
//! ```

use crate::prelude::*;

const OPEN: ValueState<Json<(Auction, Option<Bid>)>> = ValueState::new("open");
/// Bids without an open auction, by offset. Once the watermark has passed one, none can open before it.
const EARLY: MapState<u64, Json<Bid>> =
    MapState::new("early").ttl(TimeDomain::Event, Duration::ZERO);

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    if is_late() {
        return Ok(Verdict::dead_letter("late"));
    }
    let (auction, bids): (Auction, Vec<Bid>) = if message.topic == "auction" {
        (message.json()?, EARLY.iter().map(|early| Ok(early?.1.0)).collect::<Result<_>>()?)
    } else if let Some(Json((auction, best))) = OPEN.get()? {
        (auction, best.into_iter().chain([message.json()?]).collect())
    } else {
        EARLY.set(&message.offset.context("the record has no offset")?, &Json(message.json()?))?;
        return Ok(Verdict::done([]));
    };
    let period = auction.date_time..=auction.expires;
    let valid = bids.into_iter().filter(|bid| period.contains(&bid.date_time));
    let best = valid.min_by(|a, b| a.order().cmp(&b.order()));
    OPEN.set_until(&Json((auction, best)), Due::timer(TimeDomain::Event, *period.end()))?;
    Ok(Verdict::done([]))
}

pub(crate) fn on_timer(timer: &Timer) -> Result<Verdict> {
    let Json((auction, best)) = OPEN.fired(timer)?;
    let Some(Bid { bidder, price, .. }) = best else { return Ok(Verdict::done([])) };
    let Auction { id: auction, item_name, seller, category, expires, .. } = auction;
    emit_keyed(
        auction,
        &Json(Sale { auction, item_name, seller, category, expires, bidder, price }),
    )
}
