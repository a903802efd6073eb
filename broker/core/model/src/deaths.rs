//! The history of a record that failed in queues and was routed onward: the data of RabbitMQ's
//! `x-death` header.
//!
//! As in RabbitMQ, a *death* is the event that a queue gives up on a record. A queue with a
//! [`DeadLetterRoute`] then publishes the record again, and adds the death to its history. The
//! history is stored as CBOR in one header, which no client or module can set.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    DeadLetter, DeadLetterRoute, DeploymentName, FailureReason, Header, Record, TTL_HEADER,
    Timestamp, TopicName, expiry,
};

/// Why a queue gave up on a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeathReason {
    /// A worker rejected the record.
    Rejected,
    /// The record's TTL expired.
    Expired,
    /// The record's last attempt failed.
    DeliveryLimit,
    /// The queue exceeded its maximum length.
    Maxlen,
}

impl DeathReason {
    /// Returns the name of the reason in RabbitMQ's `x-death` header.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Expired => "expired",
            Self::DeliveryLimit => "delivery_limit",
            Self::Maxlen => "maxlen",
        }
    }
}

impl From<FailureReason> for DeathReason {
    fn from(reason: FailureReason) -> Self {
        match reason {
            FailureReason::Rejected => Self::Rejected,
            FailureReason::Expired => Self::Expired,
            FailureReason::Overflow => Self::Maxlen,
            _ => Self::DeliveryLimit,
        }
    }
}

/// The deaths of a record in one queue for one reason. As in RabbitMQ, all fields except `count`
/// describe the first of these deaths.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Death {
    /// The queue's [alias](DeadLetterRoute::queue_alias), or else its name.
    pub queue: String,
    /// The topic from which the queue read the record.
    pub topic: TopicName,
    /// Why the queue gave up on the record.
    pub reason: DeathReason,
    /// How often the record died in this queue for this reason, at least 1.
    pub count: u64,
    /// How often the queue had delivered the record when it died.
    pub attempts: u32,
    /// When the record first died in this queue for this reason.
    pub time: Timestamp,
    /// The exchange or topic ([`DeadLetterRoute::target_name`]) to which an earlier queue had
    /// published the record before it reached this one, or `None` if it came directly from its
    /// producer.
    pub exchange: Option<String>,
    /// The key that the record had in the queue, truncated to [`DeathHistory::TEXT_BYTES_MAX`]
    /// bytes. It is empty if the record had no key.
    pub key: Bytes,
    /// The record's own TTL in milliseconds, if it had one. Routing removes that TTL from the
    /// record.
    pub ttl_ms: Option<u64>,
}

/// The queues in which a record has died, and why. The routing key of its latest publication is not
/// stored here, since it is the record's key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeathHistory {
    /// The exchange or topic ([`DeadLetterRoute::target_name`]) to which the record was published
    /// after its latest death.
    pub exchange: String,
    /// The record's very first death, with a count of 1.
    pub first: Death,
    /// The record's deaths, most recent first. There are at most [`DEATHS_MAX`](Self::DEATHS_MAX).
    pub deaths: Vec<Death>,
}

/// A record that a queue is giving up on, with the facts that its death history needs.
#[derive(Debug, Clone, Copy)]
pub struct DeadRecord<'a> {
    /// The record as the queue read it.
    pub record: &'a Record,
    /// The name of the queue that gives up on the record.
    pub queue: &'a DeploymentName,
    /// The topic from which the queue read the record.
    pub topic: &'a TopicName,
    /// Why the queue gives up on the record.
    pub reason: DeathReason,
    /// How often the queue has delivered the record.
    pub attempts: u32,
    /// The current time, which becomes the time of the death.
    pub time: Timestamp,
}

/// Why a record that died in a queue cannot be routed any further.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteEnd {
    /// Routing the record would close a [cycle](DeathHistory::is_cycle): it has
    /// died in the destination topic before, and no worker has rejected it since.
    Cycle,
    /// The record has more than [`DeathHistory::DEATHS_MAX`] deaths in a row without a rejection,
    /// so its history could no longer reveal a cycle. It must not be dropped, since it may not be
    /// in a cycle.
    HistoryFull,
}

impl DeathHistory {
    /// The name of the control header that stores the history. A record has either this header or
    /// the provenance headers of a [`DeadLetter`]: each replaces the other.
    pub const HEADER: &str = "dlq-deaths";
    /// The name under which AMQP clients see the [`deaths`](Self::deaths).
    pub const X_DEATH: &str = "x-death";
    /// The maximum number of [`deaths`](Self::deaths) in a history. The least recent one is removed
    /// first.
    pub const DEATHS_MAX: usize = 48;
    /// The maximum length of a name or key in a history, in bytes. It is the limit of an AMQP short
    /// string.
    pub const TEXT_BYTES_MAX: usize = 255;

    /// Reads the history of `record`, or returns `None` if no queue has routed it.
    pub fn from_record(record: &Record) -> Option<Self> {
        Self::decode(record.control(Self::HEADER)?)
    }

    /// Decodes the value of the [history's header](Self::HEADER), or returns `None` if it is
    /// invalid.
    pub fn decode(value: &[u8]) -> Option<Self> {
        minicbor_serde::from_slice(value).ok()
    }

    /// Returns the names and values of RabbitMQ's `x-first-death-*` headers. `published` is the
    /// exchange to which the record's producer sent it.
    pub fn first_death_headers<'a>(&'a self, published: &'a str) -> [(&'static str, &'a str); 3] {
        [
            ("x-first-death-exchange", self.first.exchange.as_deref().unwrap_or(published)),
            ("x-first-death-queue", self.first.queue.as_str()),
            ("x-first-death-reason", self.first.reason.as_str()),
        ]
    }

    /// Returns whether routing the record to `topic` would close a cycle: it has died there before,
    /// and no worker has rejected it since. Not routing such records ends the loops in which no worker
    /// takes part.
    pub fn is_cycle(&self, topic: &TopicName) -> bool {
        self.since_rejection().any(|death| death.topic == *topic)
    }

    /// Iterates over the deaths after the latest rejection by a worker, most recent first.
    fn since_rejection(&self) -> impl Iterator<Item = &Death> {
        self.deaths.iter().take_while(|death| death.reason != DeathReason::Rejected)
    }

    /// Makes `death` the most recent one. If the record has died in the same queue and topic for
    /// the same reason before, that entry is counted up and moved to the front instead. The result
    /// may exceed [`DEATHS_MAX`](Self::DEATHS_MAX).
    fn push(&mut self, death: Death) {
        let known = self.deaths.iter().position(|known| {
            (&known.queue, &known.topic, known.reason) == (&death.queue, &death.topic, death.reason)
        });
        let death = match known {
            Some(index) => {
                let known = self.deaths.remove(index);
                Death { count: known.count.saturating_add(1), ..known }
            }
            None => death,
        };
        self.deaths.insert(0, death);
    }
}

/// Lists the deaths, most recent first, such as `expired in wait (2 times), rejected in work`.
impl fmt::Display for DeathHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, Death { queue, reason, count, .. }) in self.deaths.iter().enumerate() {
            let separator = if index == 0 { "" } else { ", " };
            write!(f, "{separator}{} in {queue}", reason.as_str())?;
            if *count > 1 {
                write!(f, " ({count} times)")?;
            }
        }
        Ok(())
    }
}

impl DeadRecord<'_> {
    /// Returns the record to publish to `destination`: without its own TTL, with the route's key if
    /// it has one, and with this death in its history.
    ///
    /// # Errors
    /// [`RouteEnd`] if the record cannot be routed any further.
    pub fn route(
        self,
        route: &DeadLetterRoute,
        destination: &TopicName,
    ) -> Result<Record, RouteEnd> {
        let Self { record, queue, topic, reason, attempts, time } = self;
        let before = DeathHistory::from_record(record);
        let key = record.key.clone().unwrap_or_default();
        let death = Death {
            queue: route.queue_alias.clone().unwrap_or_else(|| queue.to_string()),
            topic: topic.clone(),
            reason,
            count: 1,
            attempts,
            time,
            exchange: before.as_ref().map(|before| before.exchange.clone()),
            key: key.slice(..key.len().min(DeathHistory::TEXT_BYTES_MAX)),
            ttl_ms: record.control(TTL_HEADER).and_then(|value| expiry::parse(value)),
        };

        let (first, deaths) = match before {
            Some(before) => (before.first, before.deaths),
            None => (death.clone(), Vec::new()),
        };
        let mut history = DeathHistory { exchange: route.target_name().to_owned(), first, deaths };
        history.push(death);
        if history.is_cycle(destination) {
            return Err(RouteEnd::Cycle);
        }
        if history.since_rejection().count() > DeathHistory::DEATHS_MAX {
            return Err(RouteEnd::HistoryFull);
        }
        history.deaths.truncate(DeathHistory::DEATHS_MAX);

        let mut routed = DeadLetter::original(record);
        routed.headers.retain(|header| !header.is_control(TTL_HEADER));
        let encoded = minicbor_serde::to_vec(&history).expect("a history has a CBOR form");
        routed.headers.push(Header::new(DeathHistory::HEADER, encoded));
        if let Some(key) = &route.key {
            routed.key = Some(key.clone().into());
            routed.headers.retain(|header| !header.is_control(Header::AMQP_ROUTING_KEY));
        }
        Ok(routed)
    }
}

#[cfg(test)]
mod tests {
    use super::DeathReason::{DeliveryLimit, Expired, Rejected};
    use super::*;
    use crate::limits;

    fn die(
        record: &Record,
        queue: &str,
        reason: DeathReason,
        to: &str,
    ) -> Result<Record, RouteEnd> {
        let route = DeadLetterRoute::for_exchange("", queue, "", Some(to));
        let topic = &queue.parse().unwrap();
        let queue = &queue.parse().unwrap();
        let dead = DeadRecord { record, queue, topic, reason, attempts: 1, time: Timestamp(7) };
        dead.route(&route, &route.topic(None).unwrap())
    }

    #[test]
    fn a_retry_loop_counts_its_deaths_and_loses_the_ttl() {
        let headers = vec![Header::new(TTL_HEADER, "50")];
        let mut record = Record { key: Some("k".into()), headers, ..Record::default() };
        for _ in 0..100 {
            record = die(&record, "work", Rejected, "wait").unwrap();
            record = die(&record, "wait", Expired, "work").unwrap();
        }
        assert_eq!(record.headers.len(), 1);
        let DeathHistory { first, deaths, .. } = DeathHistory::from_record(&record).unwrap();
        assert_eq!((first.exchange.as_deref(), first.ttl_ms), (None, Some(50)));
        assert_eq!(deaths[1], Death { count: 100, ..first });
        let Death { queue, count, exchange, key, .. } = &deaths[0];
        assert_eq!((queue.as_str(), *count, exchange.as_deref()), ("wait", 100, Some("")));
        assert_eq!((deaths.len(), key.as_ref()), (2, "wait".as_bytes()));
    }

    #[test]
    fn only_a_rejection_continues_a_cycle() {
        let new = Record::default();
        assert!(die(&new, "a", Rejected, "a").is_ok());
        assert_eq!(die(&new, "a", Expired, "a").unwrap_err(), RouteEnd::Cycle);
        let in_b = die(&new, "a", DeliveryLimit, "b").unwrap();
        assert_eq!(die(&in_b, "b", Expired, "a").unwrap_err(), RouteEnd::Cycle);
        assert!(die(&in_b, "b", Rejected, "a").is_ok());
    }

    #[test]
    fn a_chain_ends_when_its_history_is_full() {
        let mut record = Record::default();
        for at in 0..DeathHistory::DEATHS_MAX {
            record = die(&record, &format!("q{at}"), Expired, "next").unwrap();
        }
        assert_eq!(die(&record, "last", Expired, "next").unwrap_err(), RouteEnd::HistoryFull);
        assert_eq!(die(&record, "last", Expired, "q0").unwrap_err(), RouteEnd::Cycle);
        let rejected = die(&record, "last", Rejected, "next").unwrap();
        let history = DeathHistory::from_record(&rejected).unwrap();
        assert_eq!(history.deaths.len(), DeathHistory::DEATHS_MAX);
        assert_eq!(history.first.queue, "q0");
    }

    #[test]
    fn the_largest_history_fits_the_headers_of_the_broker() {
        let text = "x".repeat(DeathHistory::TEXT_BYTES_MAX);
        let first = Death {
            queue: text.clone(),
            topic: "t".repeat(limits::TOPIC_NAME_BYTES_MAX).parse().unwrap(),
            reason: DeliveryLimit,
            count: u64::MAX,
            attempts: u32::MAX,
            time: Timestamp(u64::MAX),
            exchange: Some(text.clone()),
            key: text.clone().into(),
            ttl_ms: Some(u64::MAX),
        };
        let deaths = vec![first.clone(); DeathHistory::DEATHS_MAX];
        let bytes =
            minicbor_serde::to_vec(&DeathHistory { exchange: text, first, deaths }).unwrap();
        assert!(bytes.len() + 1024 < limits::BROKER_HEADER_BYTES_MAX, "{}", bytes.len());
    }

    #[test]
    fn a_history_has_golden_bytes() {
        let death: &[u8] = b"\xa9\x65queue\x61a\x65topic\x61a\x66reason\x67expired\x65count\x01\
            \x68attempts\x01\x64time\x07\x68exchange\xf6\x63key\x40\x66ttl_ms\xf6";
        let start: &[u8] = b"\xa3\x68exchange\x60\x65first";
        let golden = [start, death, b"\x66deaths\x81".as_slice(), death].concat();
        let record = die(&Record::default(), "a", Expired, "b").unwrap();
        assert_eq!(record.control(DeathHistory::HEADER), Some(&Bytes::from(golden)));
    }
}
