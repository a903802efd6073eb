//! Converts the records that an SNS subscription has copied to a queue to the messages that AWS would deliver.

use logmill_model::{Header, Idempotency, sns_header};
use logmill_service::Polled;

use crate::{Client, Error};

/// The `SenderId` of a message from SNS.
pub(crate) const SENDER: &str = "AIDALOGMILLSNSSERVICE";

/// Replaces the value of each such record with its body. An envelope contains the attributes, so the record
/// then has none. `is_fifo` describes the queue.
pub(crate) async fn render(
    client: &Client,
    is_fifo: bool,
    polled: &mut Polled,
) -> Result<(), Error> {
    let Client { caller, url, .. } = client;
    let url = format!("{}/sns", url.strip_suffix("/sqs").unwrap_or(url));
    for (_, queued) in &mut polled.records {
        if queued.record.control(Header::MARK).is_none() {
            continue;
        }
        let identity = format!(
            "{}/{}/{}/{}",
            polled.topic, polled.partition, queued.offset.0, queued.append_ts.0
        );
        let record = &mut queued.record;
        let Some(message) = caller.notification(record, &url, &identity).await? else { continue };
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
