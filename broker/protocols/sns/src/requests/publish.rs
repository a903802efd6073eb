//! Handles `Publish` and `PublishBatch`. A request returns once the copies for all subscriptions
//! are durable.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use logmill_model::{Header, Record, Right, Timestamp, TopicName};
use logmill_service::{Batches, Stored, WriteOrder};
use logmill_sqs::{TRACE, check_batch, sns_header};
use parking_lot::Mutex;

use super::{Context, new_id};
use crate::form::Form;
use crate::message::{BYTES_MAX, Message};
use crate::topic::Topic;
use crate::xml::Xml;
use crate::{Error, Kind};

/// The smallest sequence number of a FIFO topic's message. It makes all of them have 20 digits, as
/// in AWS.
const SEQUENCE_START: u64 = 10_000_000_000_000_000_000;
/// The amount by which the sequence numbers advance for each millisecond of the clock.
const SEQUENCES_PER_MS: u64 = 1_000_000;

/// Issues the sequence numbers of the messages of FIFO topics.
///
/// Each subscriber's copy of a message must contain the number, so it cannot be an offset, which is
/// assigned later. It is derived from the shard's clock, which keeps advancing across restarts and
/// failovers.
#[derive(Default)]
pub(crate) struct Sequencer {
    /// The last sequence number that was issued, for any topic.
    last: Mutex<u64>,
    /// A lock for each FIFO topic with a request in progress. A request holds it from numbering its
    /// messages until their order in the log is fixed, so that the two orders agree.
    topics: Mutex<HashMap<TopicName, Weak<tokio::sync::Mutex<()>>>>,
}

impl Sequencer {
    /// Returns a sequence number that is greater than all earlier ones, and at least the one for
    /// the time `now`.
    fn next(&self, now: Timestamp) -> u64 {
        let mut last = self.last.lock();
        let by_time = SEQUENCE_START.saturating_add(now.0.saturating_mul(SEQUENCES_PER_MS));
        *last = by_time.max(last.saturating_add(1));
        *last
    }

    /// Returns the lock that orders the requests to `topic`, and creates it if no request is using
    /// one.
    fn lock_for(&self, topic: &TopicName) -> Arc<tokio::sync::Mutex<()>> {
        let mut topics = self.topics.lock();
        if let Some(lock) = topics.get(topic).and_then(Weak::upgrade) {
            return lock;
        }

        topics.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::new(tokio::sync::Mutex::new(()));
        topics.insert(topic.clone(), Arc::downgrade(&lock));
        lock
    }
}

/// Publishes the messages of one request.
pub(crate) struct Publisher<'a> {
    pub(crate) cx: &'a Context<'a>,
    pub(crate) sequencer: &'a Sequencer,
    /// The request's `X-Amzn-Trace-Id`, which SQS returns as `AWSTraceHeader`.
    pub(crate) trace: Option<&'a str>,
}

impl Publisher<'_> {
    /// Handles `Publish`.
    pub(crate) async fn one(&self, mut form: Form) -> Result<Xml, Error> {
        if form.get("PhoneNumber").is_some() {
            return Err(Error::parameter(
                "PhoneNumber",
                "SMS is not supported; publish to a topic",
            ));
        }
        let parameter = if form.get("TargetArn").is_some() { "TargetArn" } else { "TopicArn" };
        let arn = self.cx.topic_arn(&mut form, parameter)?;
        let message = Message::take(&mut form)?;
        form.finish()?;
        let topic = self.cx.topic_for(&arn, Right::Produce).await?;
        Ok(self.publish(&topic, vec![message]).await?.pop().unwrap_or_default())
    }

    /// Handles `PublishBatch`. As in AWS, one invalid entry fails the whole request.
    pub(crate) async fn batch(&self, mut form: Form) -> Result<Xml, Error> {
        let arn = self.cx.topic_arn(&mut form, "TopicArn")?;
        let entries = form.items("PublishBatchRequestEntries", "member")?;
        form.finish()?;
        check_batch(entries.iter().map(|entry| entry.get("Id").unwrap_or_default()))?;

        let mut ids = Vec::new();
        let mut messages = Vec::new();
        for mut entry in entries {
            ids.push(entry.require("Id")?);
            messages.push(Message::take(&mut entry)?);
            entry.finish()?;
        }
        if messages.iter().map(Message::bytes).sum::<usize>() > BYTES_MAX {
            let text = format!(
                "the batch is too large; its messages must total at most {BYTES_MAX} bytes"
            );
            return Err(Error::new(Kind::LongBatch, text));
        }

        let topic = self.cx.topic_for(&arn, Right::Produce).await?;
        let results = self.publish(&topic, messages).await?;
        let successful = results.into_iter().zip(&ids).map(|(result, id)| result.text("Id", id));
        Ok(Xml::default().list("Successful", successful).list("Failed", Vec::new()))
    }

    /// Publishes `messages` to `topic`, and waits until all are durable. Returns the XML with the
    /// ID and the sequence number of each. For a duplicate, those are the values of its original.
    async fn publish(&self, topic: &Topic, messages: Vec<Message>) -> Result<Vec<Xml>, Error> {
        let caller = &self.cx.client.caller;
        let name = topic.arn.topic();
        let writer = caller.writer(&name)?;
        let lock = topic.arn.is_fifo().then(|| self.sequencer.lock_for(&name));
        let ordering = match &lock {
            Some(lock) => Some(lock.lock().await),
            None => None,
        };

        let now = caller.identity().home().now();
        let mut records: Vec<Record> = Vec::new();
        for message in messages {
            let id = new_id()?;
            let sequence = ordering.is_some().then(|| self.sequencer.next(now).to_string());
            let mut record = message.into_record(topic, &id, now)?;
            record.headers.extend(sequence.map(|number| Header::new(sns_header::SEQUENCE, number)));
            record.headers.extend(self.trace.map(|trace| Header::new(TRACE, trace.to_owned())));
            records.push(record);
        }
        let durable = writer.write(Batches::new(&records, Some(0), 1)?, WriteOrder::Strict).await?;
        drop(ordering);

        if let Stored::At(positions) = durable.await? {
            for (record, position) in records.iter_mut().zip(positions) {
                let original = writer.original(position).await?;
                // An original that another protocol has produced has no message ID.
                if let Some(original) =
                    original.filter(|found| found.control(sns_header::MESSAGE_ID).is_some())
                {
                    *record = original;
                }
            }
        }
        Ok(records.iter().map(to_result).collect())
    }
}

/// Returns the XML elements with the `MessageId` of the message in `record`, and its
/// `SequenceNumber` if it has one.
fn to_result(record: &Record) -> Xml {
    let text = |name: &str| record.control(name).and_then(|value| std::str::from_utf8(value).ok());
    Xml::default()
        .optional("MessageId", text(sns_header::MESSAGE_ID))
        .optional("SequenceNumber", text(sns_header::SEQUENCE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_numbers_grow_whatever_the_clock_does_and_after_a_restart() {
        let sequencer = Sequencer::default();
        let numbers = [5, 5, 4].map(|ms| sequencer.next(Timestamp(ms)));
        assert!(numbers[0] < numbers[1] && numbers[1] < numbers[2]);
        assert!(numbers[2] < Sequencer::default().next(Timestamp(6)));
        assert_eq!(numbers[0].to_string().len(), 20);
    }

    #[test]
    fn a_topic_has_one_lock_while_it_is_in_use() {
        let sequencer = Sequencer::default();
        let [first, second] = ["a", "b"].map(|name| name.parse::<TopicName>().unwrap());
        assert!(Arc::ptr_eq(&sequencer.lock_for(&first), &sequencer.lock_for(&first)));
        drop(sequencer.lock_for(&second));
        assert_eq!(sequencer.topics.lock().len(), 1);
    }
}
