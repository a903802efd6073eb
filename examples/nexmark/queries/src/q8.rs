//! Monitor new users: the people who open an auction in the 10 seconds in which they register.
//!
//! ```sql
//! SELECT id, name, date_time // 10000 * 10000 AS window_start FROM person
//! WHERE (id, date_time // 10000) IN (SELECT seller, date_time // 10000 FROM auction)
//! ```

use crate::prelude::*;

/// The name if the person has registered, and the number of auctions.
const ACTIVITY: Tumbling<(String, u64)> =
    Tumbling::new("activity", Duration::from_secs(10), |a, b| (a.0.max(b.0), a.1 + b.1));

pub(crate) fn by_person(message: &Message) -> Result<Verdict> {
    match message.topic.as_str() {
        "person" => emit_keyed(key_id(message)?, &(message.json::<Person>()?.name, 0_u64)),
        _ => emit_keyed(message.json::<Auction>()?.seller, &(String::new(), 1_u64)),
    }
}

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    ACTIVITY.add(decode(message)?)
}

pub(crate) fn on_timer(timer: &Timer) -> Result<Verdict> {
    let Window { start_ms, value: (name, auctions), .. } = ACTIVITY.close(timer)?;
    if name.is_empty() || auctions == 0 {
        return Ok(Verdict::done([]));
    }
    emit(json!({"id": id(&timer.key)?, "name": name, "window_start": start_ms}))
}
