//! Bounded side input join: each bid with a row of a table.
//!
//! ```sql
//! SELECT auction, bidder, price, date_time, value FROM bid JOIN side_input ON auction % 10000 = key
//! ```

use crate::prelude::*;

#[derive(Serialize, Deserialize)]
struct Row {
    value: String,
}

const SIDE_INPUT: Table<'_, Json<Row>> = Table::new("side_input");

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    let Bid { auction, bidder, price, date_time, .. } = message.json()?;
    let Some(Json(Row { value })) = SIDE_INPUT.get((auction % 10_000).to_string())? else {
        return Ok(Verdict::retry("the side input has no such row yet"));
    };
    emit(json!({
        "auction": auction, "bidder": bidder, "price": price, "date_time": date_time, "value": value,
    }))
}
