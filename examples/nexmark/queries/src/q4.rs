//! Average price for a category: of the winning bids of q9. Updated by key.
//!
//! ```sql
//! SELECT category, sum(price) // count(*) AS average FROM q9 GROUP BY category
//! ```

use crate::prelude::*;

const TOTAL: ValueState<(u64, u64)> = ValueState::new("total");

pub(crate) fn by_category(message: &Message) -> Result<Verdict> {
    let Sale { category, price, .. } = message.json()?;
    emit_keyed(category, &price)
}

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    let category = key_id(message)?;
    let price: u64 = decode(message)?;
    let (sum, count) = TOTAL.update(|total| *total = (total.0 + price, total.1 + 1))?;
    emit_keyed(category, &Json(json!({"category": category, "average": sum / count})))
}
