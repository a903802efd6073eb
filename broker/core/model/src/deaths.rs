//! The history of a record that queues have routed after it failed: the data of RabbitMQ's `x-death`.
//!
//! It is stored as CBOR in one header, which no client or module can set.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    DeadLetter, DeadLetterRoute, DeploymentName, FailureReason, Header, Record, TTL_HEADER,
    Timestamp, TopicName, expiry,
};

/// Why a queue gave up a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeathReason {
    /// A worker rejected it.
    Rejected,
    /// Its TTL passed.
    Expired,
    /// Its last attempt failed.
    DeliveryLimit,
    /// The queue was full.
    Maxlen,
}

impl DeathReason {
    /// Its name in `x-death`.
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

/// The deaths of a record in one queue for one reason. As in RabbitMQ, all fields but the count describe
/// the first of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Death {
    /// The queue's [alias](DeadLetterRoute::queue_alias), or else its name.
    pub queue: String,
    /// The topic from which the queue read the record.
    pub topic: TopicName,
    /// Why the queue gave it up.
    pub reason: DeathReason,
    /// How often that happened, at least 1.
    pub count: u64,
    /// How often the queue had delivered it.
    pub attempts: u32,
    /// When it happened.
    pub time: Timestamp,
    /// The [target](DeadLetterRoute::target_name) through which the record reached the queue. `None` if it
    /// came from its producer.
    pub exchange: Option<String>,
    /// Its key in the queue, truncated to [`DeathHistory::TEXT_BYTES_MAX`]. Empty if it had none.
    pub key: Bytes,
    /// Its own TTL in milliseconds, which was removed.
    pub ttl_ms: Option<u64>,
}

/// Where and why a record has died. The key of its latest publication is the record's key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeathHistory {
    /// The [target](DeadLetterRoute::target_name) of its latest publication.
    pub exchange: String,
    /// Its first death, with a count of 1.
    pub first: Death,
    /// Most recent first; at most [`DEATHS_MAX`](Self::DEATHS_MAX).
    pub deaths: Vec<Death>,
}

/// A record that a queue gives up.
#[derive(Debug, Clone, Copy)]
pub struct DeadRecord<'a> {
    /// As the queue read it.
    pub record: &'a Record,
    /// The queue.
    pub queue: &'a DeploymentName,
    /// The topic that it was read from.
    pub topic: &'a TopicName,
    /// Why the queue gives it up.
    pub reason: DeathReason,
    /// How often the queue has delivered it.
    pub attempts: u32,
    /// The current time.
    pub time: Timestamp,
}

/// Why a record that a queue gives up is not routed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteEnd {
    /// It would close a [cycle](DeathHistory::is_cycle), so it is dropped.
    Cycle,
    /// It has more than [`DeathHistory::DEATHS_MAX`] deaths in a row without a rejection, so its history could
    /// no longer show a cycle. It must not be dropped, since it may be in none.
    HistoryFull,
}

impl DeathHistory {
    /// The control header. It takes the place of a [`DeadLetter`]'s provenance, and the reverse.
    pub const HEADER: &str = "dlq-deaths";
    /// The name under which AMQP clients see the [`deaths`](Self::deaths).
    pub const X_DEATH: &str = "x-death";
    /// Maximum number of [`deaths`](Self::deaths). The least recent one is removed first.
    pub const DEATHS_MAX: usize = 48;
    /// Longest name or key in a history, in bytes: an AMQP short string.
    pub const TEXT_BYTES_MAX: usize = 255;

    /// Reads a record's history; `None` if no queue has routed it.
    pub fn from_record(record: &Record) -> Option<Self> {
        Self::decode(record.control(Self::HEADER)?)
    }

    /// Decodes the value of the [header](Self::HEADER); `None` if it is invalid.
    pub fn decode(value: &[u8]) -> Option<Self> {
        minicbor_serde::from_slice(value).ok()
    }

    /// The names and values of RabbitMQ's headers `x-first-death-*`. `published` is the exchange that the
    /// record's producer sent it to.
    pub fn first_death_headers<'a>(&'a self, published: &'a str) -> [(&'static str, &'a str); 3] {
        [
            ("x-first-death-exchange", self.first.exchange.as_deref().unwrap_or(published)),
            ("x-first-death-queue", self.first.queue.as_str()),
            ("x-first-death-reason", self.first.reason.as_str()),
        ]
    }

    /// Whether the record must not enter a topic, because it has died there and no worker has rejected it
    /// since. This ends the cycles that need no worker.
    pub fn is_cycle(&self, topic: &TopicName) -> bool {
        self.since_rejection().any(|death| death.topic == *topic)
    }

    fn since_rejection(&self) -> impl Iterator<Item = &Death> {
        self.deaths.iter().take_while(|at| at.reason != DeathReason::Rejected)
    }

    /// Adds a death, which may exceed [`DEATHS_MAX`](Self::DEATHS_MAX).
    fn push(&mut self, death: Death) {
        let known = self.deaths.iter().position(|known| {
            (&known.queue, &known.topic, known.reason) == (&death.queue, &death.topic, death.reason)
        });
        let death = known.map_or(death, |at| {
            let known = self.deaths.remove(at);
            Death { count: known.count.saturating_add(1), ..known }
        });
        self.deaths.insert(0, death);
    }
}

/// Its deaths, most recent first, such as `expired in wait (2 times), rejected in work`.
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
    /// The record to publish to `destination`: without its own TTL, with the route's key, and with this death
    /// in its history.
    ///
    /// # Errors
    /// If it cannot be routed any further.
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
