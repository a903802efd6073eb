//! Highest bid: of each 10 seconds.
//!
//! ```sql
//! SELECT * FROM bid QUALIFY price = max(price) OVER (PARTITION BY date_time // 10000)
//! ```

use crate::highest::{self, Highest};
use crate::prelude::*;

const SIZE_MS: u64 = 10_000;
const HIGHEST: Tumbling<Highest> =
    Tumbling::new("highest", Duration::from_millis(SIZE_MS), highest::merge);

pub(crate) fn candidates(message: &Message) -> Result<Verdict> {
    #[derive(Deserialize)]
    struct Bid {
        price: u64,
    }
    let Bid { price } = message.json()?;
    let window = message.create_time_ms / SIZE_MS;
    highest::candidate(window, price, || Ok(message.text()?.to_owned()))
}

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    HIGHEST.add(decode(message)?)
}

pub(crate) fn on_timer(timer: &Timer) -> Result<Verdict> {
    Ok(highest::winners(HIGHEST.close(timer)?))
}
