//! Converts the records that an SNS subscription has copied to a queue to the messages that AWS
//! would deliver.

pub(crate) mod renderer;
pub(crate) mod signer;

use logmill_model::{Header, Idempotency};
use logmill_service::Polled;

use crate::{Client, Error};

/// The `SenderId` of a message from SNS.
pub(crate) const SENDER: &str = "AIDALOGMILLSNSSERVICE";

/// The names of the record headers with the metadata of an SNS message. All are optional.
pub mod sns_header {
    /// The header with the message ID, which is the same for all subscribers.
    pub const MESSAGE_ID: &str = "sqs-sns-message-id";
    /// The header with the message's `Subject`.
    pub const SUBJECT: &str = "sqs-sns-subject";
    /// The header with the sequence number of a message from a FIFO topic.
    pub const SEQUENCE: &str = "sqs-sns-sequence";
    /// The header with the `SignatureVersion`: `2` selects SHA-256, and anything else SHA-1.
    pub const SIGNATURE_VERSION: &str = "sqs-sns-signature-version";
    /// The header with the token by which an HTTP endpoint confirms its subscription.
    pub const TOKEN: &str = "sqs-sns-token";
}

/// Converts each record in `polled` that an SNS subscription has copied to the queue, and leaves
/// the others unchanged.
///
/// The record's value becomes the body that the subscriber expects. If that is a JSON envelope, it
/// contains the message attributes, which are then removed from the record. `is_fifo` is whether
/// the receiving queue is a FIFO queue.
pub(crate) async fn render(
    client: &Client,
    is_fifo: bool,
    polled: &mut Polled,
) -> Result<(), Error> {
    let Client { renderer, url, .. } = client;
    let url = format!("{}/sns", url.strip_suffix("/sqs").unwrap_or(url));

    for (_, queued) in &mut polled.records {
        if queued.record.control(Header::SUBSCRIBER).is_none() {
            continue;
        }
        // The position determines the message ID of a record that was not published through SNS.
        let identity = format!(
            "{}/{}/{}/{}",
            polled.topic, polled.partition, queued.offset.0, queued.append_ts.0
        );

        let record = &mut queued.record;
        let Some(message) = renderer.render_copy(record, &url, &identity).await? else { continue };
        record.value = Some(message.body);
        if !message.is_raw {
            record.headers.retain(|header| header.role.is_metadata(&header.name));
        }
        // A standard queue does not show the group and the deduplication ID of a FIFO topic.
        if !is_fifo && record.control(sns_header::SEQUENCE).is_some() {
            record.key = None;
            record.headers.retain(|header| !header.is_control(Idempotency::HEADER));
        }
    }
    Ok(())
}
