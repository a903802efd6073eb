//! Selection: the bids on some auctions.
//!
//! ```sql
//! SELECT auction, price FROM bid WHERE auction % 123 = 0
//! ```

use crate::prelude::*;

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    if !key_id(message)?.is_multiple_of(123) {
        return Ok(Verdict::done([]));
    }
    let Bid { auction, price, .. } = message.json()?;
    emit(json!({"auction": auction, "price": price}))
}
