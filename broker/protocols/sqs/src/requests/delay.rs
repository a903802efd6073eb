//! Delayed messages.

use logmill_model::{DeliverAt, Header, Record, as_uuid};
use logmill_service::Queue as Handle;
use logmill_wire::ScheduleRequest;
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::attributes::MESSAGE_ID;
use crate::messages::Sent;
use crate::settings::Queue;
use crate::{Error, Kind};

/// Schedules a message for delivery after `seconds`.
pub(super) async fn delay(
    handle: &Handle,
    queue: &Queue,
    mut record: Record,
    mut sent: Sent,
    seconds: u64,
) -> Result<Sent, Error> {
    let topic = queue.topic()?.clone();
    // The ID is random, because the position is not known yet.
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
