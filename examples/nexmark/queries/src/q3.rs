//! Local item suggestion: the auctions of one category whose seller is in one of three states.
//!
//! The join is in processing time, and keeps both sides for a day.
//!
//! ```sql
//! SELECT name, city, state, auction.id FROM auction JOIN person ON seller = person.id
//! WHERE category = 10 AND state IN ('or', 'id', 'ca')
//! ```

use crate::prelude::*;

const SELLS: IntervalJoin<Json<Person>, u64> = IntervalJoin::new("sells", DAY, DAY, |pair| {
    let Json(Person { name, city, state }) = pair.left;
    let row = json!({"name": name, "city": city, "state": state, "id": pair.right});
    Output::new().json(&row).map(Some)
});

pub(crate) fn by_seller(message: &Message) -> Result<Verdict> {
    #[derive(Deserialize)]
    struct Auction {
        id: u64,
        seller: u64,
        category: u64,
    }
    match message.json()? {
        Auction { id, seller, category: 10 } => emit_keyed(seller, &id),
        _ => Ok(Verdict::done([])),
    }
}

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    if message.topic != "person" {
        return SELLS.right(message, decode(message)?);
    }
    let person: Person = message.json()?;
    match person.state.as_str() {
        "or" | "id" | "ca" => SELLS.left(message, Json(person)),
        _ => Ok(Verdict::done([])),
    }
}

pub(crate) fn on_timer(timer: &Timer) -> Result<Verdict> {
    SELLS.resume(timer)
}
