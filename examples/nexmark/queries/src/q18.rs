//! Find last bid: of each bidder on each auction. Updated by key.
//!
//! ```sql
//! SELECT * FROM bid
//! QUALIFY row_number() OVER (PARTITION BY auction, bidder ORDER BY date_time DESC, extra DESC) = 1
//! ```

use crate::prelude::*;

const LAST: MapState<u64, (u64, String)> = MapState::new("last").ttl(TimeDomain::Event, DAY);

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    let Bid { auction, bidder, date_time, extra, .. } = message.json()?;
    let order = (date_time, extra);
    if LAST.get(&bidder)?.is_some_and(|last| last > order) {
        return Ok(Verdict::done([]));
    }
    LAST.set(&bidder, &order)?;
    Ok(Verdict::done([Output::new()
        .key(format!("{auction}/{bidder}"))
        .value(message.value_bytes()?)]))
}
