//! Converts the broker's types to those of a guest. Messages and timers are borrowed: nothing of
//! them is copied but the list of headers, which only has references.

use logmill_model::{Entry, Message, RecordSource, TimeDomain, Timer};

use crate::bindings::exports::logmill::module::timers;
use crate::bindings::logmill::module::{keyed, types};

/// The headers of a message, borrowed for the guest.
pub(crate) fn headers(message: &Message) -> Vec<types::HeaderParam<'_>> {
    message.record.headers.iter().map(|header| (header.name.as_str(), &header.value[..])).collect()
}

/// The message, borrowed for the guest.
pub(crate) fn message<'a>(
    message: &'a Message,
    headers: &'a [types::HeaderParam<'a>],
) -> types::Message<'a> {
    types::Message {
        topic: message.topic.as_str(),
        partition: message.partition,
        offset: message.offset.map(|offset| offset.0),
        key: message.record.key.as_deref(),
        value: message.record.value.as_deref(),
        headers,
        create_time: message.record.create_ts.0,
        append_time: message.append_ts.map(|time| time.0),
        attempt: message.attempt,
        first_failed_time: message.first_failed_ts.map(|time| time.0),
    }
}

/// The timer, borrowed for the guest.
pub(crate) fn timer(timer: &Timer, attempt: u32) -> timers::Timer<'_> {
    let time = match timer.domain {
        TimeDomain::Processing => keyed::Time::Processing,
        TimeDomain::Event => keyed::Time::Event,
    };
    timers::Timer {
        key: &timer.key,
        entry: keyed::EntryParam { name: &timer.entry.name, value: &timer.entry.value },
        due: keyed::Due { time, at: timer.at.0, call: true },
        attempt,
    }
}

/// An entry that a scan returns.
pub(crate) fn entry(entry: Entry) -> keyed::EntryResult {
    keyed::EntryResult { name: entry.name, value: entry.value.into() }
}

/// A deployment's configuration, borrowed for the guest.
pub(crate) fn config(config: &[(String, String)]) -> Vec<(&str, &str)> {
    config.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

/// The position of a record.
pub(crate) fn position(source: RecordSource) -> types::Position {
    let RecordSource { topic, partition, offset } = source;
    types::Position { topic, partition, offset: offset.0 }
}
