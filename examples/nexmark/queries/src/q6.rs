//! Average selling price by seller: of the last 10 winning bids of q9, after each of them.
//!
//! ```sql
//! SELECT seller, auction, sum(price) OVER recent // count(*) OVER recent AS average FROM q9
//! WINDOW recent AS (PARTITION BY seller ORDER BY expires, auction ROWS 9 PRECEDING)
//! ```

use crate::prelude::*;

/// Each sale waits as a timer, because timers fire in the order of their times and names.
const SALES: MapState<u64, u64> = MapState::new("sale");
const PRICES: ValueState<Vec<u64>> = ValueState::new("prices");

pub(crate) fn by_seller(message: &Message) -> Result<Verdict> {
    let Sale { seller, auction, price, .. } = message.json()?;
    emit_keyed(seller, &(auction, price))
}

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    if is_late() {
        return Ok(Verdict::dead_letter("late"));
    }
    let (auction, price) = decode(message)?;
    SALES.set_until(&auction, &price, Due::timer(TimeDomain::Event, keyed::event_time_ms()))?;
    Ok(Verdict::done([]))
}

pub(crate) fn on_timer(timer: &Timer) -> Result<Verdict> {
    let (auction, price) = SALES.fired(timer)?;
    let mut prices = PRICES.get()?.unwrap_or_default();
    prices.insert(0, price);
    prices.truncate(10);
    PRICES.set_until(&prices, Due::expiry(TimeDomain::Event, timer.at_ms + DAY_MS))?;
    let average = prices.iter().sum::<u64>() / prices.len() as u64;
    emit(json!({"seller": id(&timer.key)?, "auction": auction, "average": average}))
}
