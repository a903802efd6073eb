//! Record expiration, by the TTL of the topic or of the record.

use crate::duration::parse_duration;
use crate::{DeadLetter, RecordView, Timestamp};

/// The name of the header with a record's own TTL: a number of milliseconds, or a duration such as
/// `30s`. Clients cannot produce an invalid value, and a stored one has no effect.
pub const TTL_HEADER: &str = "ttl";

/// Returns when a record expires, or `None` if it never does. Expired records are not delivered to
/// modules, queues or webhooks.
///
/// `ttl_ms` is the TTL of the topic. If the record also has its own TTL, the shorter one applies.
/// The TTL header of a dead letter has no effect, since it belonged to the failed record.
#[inline]
pub fn expiry(
    ttl_ms: Option<u64>,
    append_ts: Timestamp,
    record: &impl RecordView,
) -> Option<Timestamp> {
    let mut own_ms = record.find_control(TTL_HEADER).and_then(parse);
    if own_ms.is_some() && record.find_control(DeadLetter::MARKER).is_some() {
        own_ms = None;
    }
    let shortest_ms = ttl_ms.into_iter().chain(own_ms).min()?;
    Some(append_ts.plus_ms(shortest_ms))
}

/// Parses the value of a [`TTL_HEADER`] to milliseconds, or returns `None` if it is invalid.
pub(crate) fn parse(value: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(value).ok()?;
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if is_number { text.parse().ok() } else { parse_duration(text) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Header, Record};

    #[test]
    fn the_shorter_ttl_counts_from_the_append() {
        let expires = |topic, own: Option<&str>| {
            let headers = own.map(|ttl| Header::new(TTL_HEADER, ttl.to_owned()));
            let record = Record { headers: headers.into_iter().collect(), ..Record::default() };
            expiry(topic, Timestamp(1000), &record).map(|time| time.0)
        };
        for (topic, own, expected) in [
            (None, None, None),
            (Some(5), None, Some(1005)),
            (None, Some("7"), Some(1007)),
            (None, Some("2s"), Some(3000)),
            (Some(5), Some("7"), Some(1005)),
            (Some(9), Some("7ms"), Some(1007)),
            (None, Some("0"), Some(1000)),
            (None, Some("soon"), None),
            (None, Some("-1"), None),
            (Some(5), Some(""), Some(1005)),
        ] {
            assert_eq!(expires(topic, own), expected, "{topic:?} {own:?}");
        }
    }
}
