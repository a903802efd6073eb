//! Invokes a router module for one record, and applies its policy for records without a route.
//! Produce requests and replays share these rules.

use logmill_model::{LogLevel, Message, Record, Timestamp, TopicName, Unrouted};
use logmill_state::internal::RecordWrite;
use logmill_wasm::{CallContext, Failure, Instance, Seed};

use super::active_version::ActiveVersion;

/// The hop count of a router's outputs. Its inputs come from producers, and so have a hop count of
/// 0.
const OUTPUT_HOPS: u8 = 1;

/// The result of routing one record.
#[derive(Debug)]
pub enum Routing {
    /// The record is stored, together with these writes to other topics. There may be none.
    Accepted(Vec<RecordWrite>),
    /// The router returned no output, and its policy rejects such records.
    Unrouted,
    /// The router failed and has no alternate topic, so the record is rejected.
    Failed(Failure),
}

impl Routing {
    /// The explanation of [`Routing::Unrouted`] for the user.
    pub const UNROUTED_DETAIL: &str = "the router returned no output";
}

/// Builds the message that a router gets. It has no offset and no append time, because a router
/// runs before the append.
pub fn router_message(topic: TopicName, partition: u32, record: Record) -> Message {
    Message {
        topic,
        partition,
        offset: None,
        record,
        append_ts: None,
        attempt: 1,
        first_failed_ts: None,
    }
}

/// Routes a record with an instance of `version`. The instance may need a replacement afterward.
pub fn route_record(
    version: &ActiveVersion,
    instance: &mut Instance,
    message: &Message,
    now: Timestamp,
    seed: Seed,
) -> Routing {
    let module_log = &version.guest.log;
    let mut log = |level, text: &str| module_log.write(now, level, Some(message), text);
    let call = CallContext { now, seed, log: &mut log, state: None };
    let checked = match instance.route(message, call) {
        Ok(outputs) if outputs.is_empty() => Ok(Vec::new()),
        Ok(outputs) => version.grants.writes(&outputs, &message.record, OUTPUT_HOPS, now),
        Err(failure) => Err(failure),
    };

    match checked {
        Ok(writes) if !writes.is_empty() => return Routing::Accepted(writes),
        Ok(_) => {}
        Err(failure) if version.unrouted.alternate().is_some() => {
            let text = format!("{failure}; the record goes to the alternate topic");
            module_log.write(now, LogLevel::Error, Some(message), &text);
        }
        Err(failure) => return Routing::Failed(failure),
    }

    match &version.unrouted {
        Unrouted::Keep => Routing::Accepted(Vec::new()),
        Unrouted::Refuse => Routing::Unrouted,
        Unrouted::Alternate(topic) => {
            let copy = RecordWrite::new(topic.clone(), message.record.clone(), OUTPUT_HOPS);
            Routing::Accepted(vec![copy])
        }
    }
}
