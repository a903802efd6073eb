//! Handles the Pub/Sub method `Publish`.

use bytes::Bytes;
use logmill_model::{BatchBuilder, Record, Right, Timestamp};
use logmill_service::{Batches, Caller, Stored, WriteOrder};

use crate::error::{Error, Result};
use crate::limits::{ATTRIBUTES_MAX, COMMIT_BYTES, MESSAGES_MAX};
use crate::message::{message_id, to_record};
use crate::names::Name;
use crate::topic::Topic;
use crate::{api, grpc};

/// The Protocol Buffers field number of `PublishRequest.messages`.
const MESSAGES_FIELD: u32 = 2;
/// The number of fields of a `PubsubMessage` other than its attributes.
const OTHER_FIELDS: usize = 4;

/// Decodes and validates a `PublishRequest`. Returns its topic, and a record created at `now` for
/// each message.
pub(crate) fn decode(request: Bytes, now: Timestamp) -> Result<(Name, Vec<Record>)> {
    // Decoding multiplies the size of many small fields, so their number is checked first.
    for (number, field) in grpc::split_fields(&request, MESSAGES_MAX + 1)? {
        if number == MESSAGES_FIELD {
            grpc::split_fields(field, ATTRIBUTES_MAX + OTHER_FIELDS)?;
        }
    }

    let api::PublishRequest { topic, messages } = grpc::decode(request)?;
    if messages.is_empty() {
        return Err(Error::invalid("a request must have at least one message"));
    }
    let records = messages.into_iter().map(|message| to_record(message, now));
    Ok((Name::topic(&topic)?, records.collect::<Result<_>>()?))
}

/// Publishes the messages of an encoded `PublishRequest`, and returns once all are durable.
///
/// A large request takes several commits, in order. So after an error, a prefix of its messages may
/// be stored.
pub(crate) async fn publish(caller: &Caller, request: Bytes) -> Result<api::PublishResponse> {
    let (name, records) = decode(request, caller.identity().home().now())?;
    let writer = caller.writer(&name.to_topic())?;
    let topic = Topic::open(&caller.topology()?, &name, Right::Produce).await?.record;

    let mut rest = &records[..];
    let mut commits = Vec::new();
    while !rest.is_empty() {
        let mut bytes = 0;
        let fitting = rest.iter().take_while(|record| {
            bytes += BatchBuilder::encoded_bytes(*record);
            bytes <= COMMIT_BYTES
        });
        let (part, later) = rest.split_at(fitting.count().max(1));
        commits.push(writer.write(Batches::new(part, Some(0), 1)?, WriteOrder::Strict).await?);
        rest = later;
    }

    let mut message_ids = Vec::with_capacity(records.len());
    for commit in commits {
        let Stored::At(published) = commit.await? else { return Err(name.not_found()) };
        message_ids.extend(published.iter().map(|record| message_id(topic.id, record.offset)));
    }
    Ok(api::PublishResponse { message_ids })
}
