//! Sends the delayed messages of standard queues. The broker's scheduler holds such a message, and
//! appends it to the queue's topic when it is due.

use logmill_model::{DeliverAt, Header, as_uuid};
use logmill_service::Queue as Handle;
use logmill_wire::ScheduleRequest;
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::attributes::MESSAGE_ID;
use crate::messages::{Prepared, Sent};
use crate::settings::Queue;
use crate::{Error, Kind};

/// Schedules `message` to be appended to the topic of `queue` after `seconds`, and returns the
/// response for it.
pub(super) async fn delay(
    handle: &Handle,
    queue: &Queue,
    message: Prepared,
    seconds: u64,
) -> Result<Sent, Error> {
    let Prepared { mut record, mut sent } = message;
    let topic = queue.topic()?.clone();

    // Other message IDs derive from the offset, which is not known yet.
    let mut random = [0; 16];
    SystemRandom::new().fill(&mut random).map_err(|_| {
        Error::new(Kind::Unavailable, "failed to generate a random message ID; try again")
    })?;
    sent.message_id = as_uuid(&random);
    record.headers.push(Header::new(MESSAGE_ID, sent.message_id.clone()));
    record.headers.push(Header::new(Header::DELAYED_FOR, topic.to_string()));

    let deliver = DeliverAt::Delay(seconds * 1000);
    let request = ScheduleRequest { topic, partition: None, record, deliver };
    handle.schedule(request).await?;
    Ok(sent)
}
