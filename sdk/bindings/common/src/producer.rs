//! A producer for the language bindings, which reports every failure of a record: through the
//! record's delivery, or else through the next flush.
//!
//! A *delivery* tracks one sent record. It is *settled* once the record is acknowledged or has
//! failed, and *reported* once the caller has got that outcome.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use futures::FutureExt as _;
use logmill_client::{
    Bytes, Client, DeliveryHandle, Error, Header, Idempotency, ProducerOptions, Record, Timestamp,
    TopicName,
};
use parking_lot::Mutex;
use serde::Deserialize;

use crate::handle::Object;
use crate::operation::process;
use crate::unfinished::{Owner, Work, push_pruning};
use crate::{Failure, Result, Value};

/// The most failed deliveries that are kept for the next flush, which reports only the first.
const FAILURES_MAX: usize = 1024;

/// A record to send.
#[derive(Debug, Default)]
pub struct Outgoing {
    /// The record's value, or `None` for a tombstone.
    pub value: Option<Bytes>,
    /// The record's key, if it has one.
    pub key: Option<Bytes>,
    /// The names and values of the headers.
    pub headers: Vec<(String, Bytes)>,
    /// The key by which the topic recognizes a repetition of the record.
    pub idempotency_key: Option<String>,
    /// The partition to send to, or `None` to let the producer choose it by the key.
    pub partition: Option<u32>,
    /// The record's create time in milliseconds since the Unix epoch, or `None` for the current
    /// time.
    pub create_time_ms: Option<u64>,
}

/// A method of a producer, other than sending a record.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    Flush,
}

/// A producer for one topic, which reopens itself after an outage.
pub(crate) struct Producer {
    client: Client,
    topic: Arc<TopicName>,
    options: ProducerOptions,
    /// The current producer of the Rust client. It is locked while a record waits for room in its
    /// buffer. The lock is fair, so concurrent calls keep their order.
    open: tokio::sync::Mutex<logmill_client::Producer>,
    sent: Arc<Deliveries>,
}

/// The deliveries of a producer that are not settled or whose failure is not reported yet. Other
/// deliveries stay in the list until it is pruned.
#[derive(Default)]
pub(crate) struct Deliveries(Mutex<Vec<Arc<Delivery>>>);

/// A record that a producer has sent.
pub(crate) struct Delivery {
    topic: Arc<TopicName>,
    handle: DeliveryHandle,
    /// Whether the caller has got the record's outcome or is waiting for it, so that a flush need
    /// not report a failure.
    is_reported: AtomicBool,
}

impl Producer {
    /// Opens a producer, registers it to be flushed when its client closes, and returns its handle.
    pub(crate) async fn open(
        client: Client,
        owner: Owner,
        topic: TopicName,
        options: ProducerOptions,
    ) -> Result {
        let open = client.producer_with(topic.clone(), options.clone()).await?.into();
        let topic = Arc::new(topic);
        let producer = Arc::new(Self { client, topic, options, open, sent: Arc::default() });

        let work = Work::Sending(Arc::downgrade(&producer), Arc::clone(&producer.sent));
        process()?.unfinished.add(owner, work);
        Ok(Object::Producer(producer).into())
    }

    /// Sends a record. Returns its acknowledgment if `is_awaited`, and otherwise the handle of its
    /// delivery.
    pub(crate) async fn send(&self, outgoing: Outgoing, is_awaited: bool) -> Result {
        let partition = outgoing.partition;
        let record = outgoing.try_into()?;

        let mut open = self.open.lock().await;
        let handle = self.push(&mut open, partition, record).await?;
        let delivery = Arc::new(Delivery {
            topic: Arc::clone(&self.topic),
            handle,
            is_reported: AtomicBool::new(is_awaited),
        });
        push_pruning(&mut self.sent.0.lock(), Arc::clone(&delivery), forget_settled);
        drop(open);

        if is_awaited { delivery.ack().await } else { Ok(Object::Delivery(delivery).into()) }
    }

    pub(crate) async fn call(&self, Request::Flush: Request) -> Result {
        self.flush().await
    }

    /// Waits until all records sent so far are settled, and returns the first failure that is not
    /// reported yet.
    pub(crate) async fn flush(&self) -> Result {
        // Earlier calls of `send` may still wait for room in the buffer.
        drop(self.open.lock().await);
        self.sent.flush().await
    }

    /// Passes a record to `open`, the current producer of the Rust client. If that has failed
    /// permanently during an outage, replaces it with a new one and passes the record to that.
    async fn push(
        &self,
        open: &mut logmill_client::Producer,
        partition: Option<u32>,
        record: Record,
    ) -> Result<DeliveryHandle> {
        match send(open, partition, record.clone()).await {
            // The producer has given up during an outage, and has not sent this record.
            Err(Error::Disconnected { .. }) => {
                let topic = TopicName::clone(&self.topic);
                *open = Box::pin(self.client.producer_with(topic, self.options.clone())).await?;
                Ok(send(open, partition, record).await?)
            }
            sent => Ok(sent?),
        }
    }
}

impl Deliveries {
    /// Waits until all deliveries so far are settled, and returns the first failure that is not
    /// reported yet. All of them then count as reported.
    pub(crate) async fn flush(&self) -> Result {
        let sent = self.0.lock().clone();
        for delivery in &sent {
            // Nothing is reported yet, because the flush may be canceled.
            let _ = delivery.handle.wait().await;
        }

        let mut result = Ok(Value::Nothing);
        for delivery in sent.iter().filter(|delivery| !delivery.is_reported.load(Relaxed)) {
            result = result.and(delivery.ack().await.map(|_| Value::Nothing));
        }
        forget_settled(&mut self.0.lock());
        result
    }

    /// Returns whether the deliveries of a dropped producer are all settled and can be forgotten.
    /// If so, it logs a failure that is not reported, since no flush will follow.
    pub(crate) fn forget(&self) -> bool {
        let Some(flushed) = self.flush().now_or_never() else { return false };
        if let Err(failure) = flushed {
            tracing::warn!(
                "a producer was dropped without a flush, and a record has failed: {}",
                failure.0
            );
        }
        true
    }
}

impl TryFrom<Outgoing> for Record {
    type Error = Failure;

    fn try_from(outgoing: Outgoing) -> Result<Self> {
        let Outgoing { value, key, headers, idempotency_key, create_time_ms, .. } = outgoing;
        if idempotency_key.is_some() && headers.iter().any(|(name, _)| name == Idempotency::HEADER)
        {
            return Err(Failure::invalid(format!(
                "the record would have two idempotency keys; remove the header {}",
                Idempotency::HEADER
            )));
        }

        let key_header = idempotency_key.map(|key| Header::new(Idempotency::HEADER, key));
        let headers = headers.into_iter().map(|(name, value)| Header::new(name, value));
        let create_ts = create_time_ms.map_or(Timestamp::ZERO, Timestamp);
        Ok(Self { key, value, headers: headers.chain(key_header).collect(), create_ts })
    }
}

/// Sends a record to a partition, or to the one that the producer chooses if that is `None`.
async fn send(
    producer: &logmill_client::Producer,
    partition: Option<u32>,
    record: Record,
) -> std::result::Result<DeliveryHandle, Error> {
    match partition {
        Some(partition) => producer.send_to(partition, record).await,
        None => producer.send(record).await,
    }
}

/// Removes the settled deliveries, except up to [`FAILURES_MAX`] whose failure is not reported yet.
fn forget_settled(enqueued: &mut Vec<Arc<Delivery>>) {
    let mut failures = 0;
    enqueued.retain(|delivery| match delivery.handle.wait().now_or_never() {
        None => true,
        Some(Err(_)) if !delivery.is_reported.load(Relaxed) => {
            failures += 1;
            failures <= FAILURES_MAX
        }
        Some(_) => false,
    });
}

impl Delivery {
    /// Waits for the record's acknowledgment or failure, which then counts as reported.
    pub(crate) async fn ack(&self) -> Result {
        let outcome = self.handle.wait().await;
        self.is_reported.store(true, Relaxed);
        Ok(Value::ack(self.topic.as_str(), outcome?))
    }
}
