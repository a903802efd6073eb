//! Converts the broker's types into the types that a module's code, the *guest*, receives. Messages
//! and timers are borrowed: only their list of headers is allocated, and it holds only references.

use logmill_model::{
    CallResult, Entry, HeaderRole, Message, RecordSource, TimeDomain, Timer, Timestamp,
};

use crate::bindings::exports::logmill::module::timers;
use crate::bindings::logmill::module::{http, keyed_state, types};

/// Borrows the headers of a message for the guest. A null header has no value.
pub(crate) fn headers(message: &Message) -> Vec<types::HeaderParam<'_>> {
    let headers = message.record.headers.iter().map(|header| types::HeaderParam {
        name: &header.name,
        value: (header.role != HeaderRole::Null).then_some(&header.value[..]),
    });
    headers.collect()
}

/// Borrows a message for the guest. Its `headers` come from [`headers`].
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
    }
}

/// Describes an attempt at a record or timer for the guest. `number` starts at 1.
pub(crate) fn attempt(
    number: u32,
    is_last: bool,
    first_failed_ts: Option<Timestamp>,
) -> types::Attempt {
    types::Attempt { number, is_last, first_failed_time: first_failed_ts.map(|time| time.0) }
}

/// Borrows a timer that has fired for the guest.
pub(crate) fn timer(timer: &Timer) -> timers::Timer<'_> {
    let due = match timer.domain {
        TimeDomain::Processing => keyed_state::Due::ProcessingTime(timer.at.0),
        TimeDomain::Event => keyed_state::Due::EventTime(timer.at.0),
    };
    timers::Timer {
        key: &timer.key,
        entry: keyed_state::EntryParam { name: &timer.entry.name, value: &timer.entry.value },
        due,
    }
}

/// Converts a keyed-state entry that a scan has found.
pub(crate) fn entry(entry: Entry) -> keyed_state::EntryResult {
    keyed_state::EntryResult { name: entry.name, value: entry.value.into() }
}

/// Borrows a deployment's configuration, as names and values, for the guest's `init` function.
pub(crate) fn config(config: &[(String, String)]) -> Vec<(&str, &str)> {
    config.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

/// Converts the response to an HTTP call, or the reason why there is none.
pub(crate) fn call_result(result: CallResult) -> http::Progress {
    match result {
        Ok(response) => {
            let headers = response.headers.into_iter().map(|(name, value)| (name, value.into()));
            http::Progress::Responded(http::Response {
                status: response.status,
                headers: headers.collect(),
                body: response.body.into(),
            })
        }
        Err(failure) => http::Progress::Failed(http::Failure {
            reason: failure.reason,
            status: failure.status,
            may_have_arrived: failure.may_have_arrived,
        }),
    }
}

/// Converts the topic, partition and offset of a record.
pub(crate) fn position(source: RecordSource) -> types::Position {
    let RecordSource { topic, partition, offset } = source;
    types::Position { topic, partition, offset: offset.0 }
}
