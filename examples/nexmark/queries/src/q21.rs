//! Add channel ID: from the channel's name, or else from the URL.
//!
//! ```sql
//! SELECT auction, bidder, price, channel,
//!   CASE lower(channel) WHEN 'apple' THEN '0' WHEN 'google' THEN '1' WHEN 'facebook' THEN '2'
//!     WHEN 'baidu' THEN '3' ELSE regexp_extract(url, '(&|^)channel_id=([^&]*)', 2) END AS channel_id
//! FROM bid WHERE channel_id <> ''
//! ```

use crate::prelude::*;

pub(crate) fn handle(message: &Message) -> Result<Verdict> {
    let Bid { auction, bidder, price, channel, url, .. } = message.json()?;
    let channel_id = match channel.to_ascii_lowercase().as_str() {
        "apple" => "0",
        "google" => "1",
        "facebook" => "2",
        "baidu" => "3",
        _ => url.split('&').find_map(|part| part.strip_prefix("channel_id=")).unwrap_or_default(),
    };
    if channel_id.is_empty() {
        return Ok(Verdict::done([]));
    }
    emit(json!({
        "auction": auction, "bidder": bidder, "price": price, "channel": channel, "channel_id": channel_id,
    }))
}
