//! Get URL directories: the first three of each bid.
//!
//! ```sql
//! SELECT auction, bidder, price, channel, string_split(url, '/')[4:6] AS directories FROM bid
//! ```

use crate::prelude::*;

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    let Bid { auction, bidder, price, channel, url, .. } = message.json()?;
    let directories: Vec<&str> = url.split('/').skip(3).take(3).collect();
    emit(json!({
        "auction": auction, "bidder": bidder, "price": price, "channel": channel, "directories": directories,
    }))
}
