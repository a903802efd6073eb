//! The last hour of a broker's metrics, for the console's charts and rates.
//!
//! The server passes its Prometheus output to a [`History`] at a fixed interval. Each such
//! *reading* has cumulative counters, and a *sample* is the rate between two readings. In a
//! cluster, a page merges an *excerpt* of each broker's history.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use logmill_model::{DeploymentName, Timestamp, TopicName, serialize_as_array};
use serde::{Deserialize, Serialize};

/// The interval at which the server must call [`History::add`].
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The number of samples that each series keeps, which is one hour's worth.
const SAMPLES_MAX: usize = 360;
/// The maximum number of deployments that have a series. Further ones have no chart.
const DEPLOYMENTS_MAX: usize = 1000;

const RECEIVED: &str = "logmill_received_records_total";
const HANDLED: &str = "logmill_lane_records_total";
const CALL_SUM: &str = "logmill_lane_call_seconds_sum";
const CALL_COUNT: &str = "logmill_lane_call_seconds_count";
const ACK_BUCKETS: &str = "logmill_ack_seconds_bucket";
const JOURNAL: &str = "logmill_journal_bytes";

/// The samples of the last hour, as one series for each metric, oldest first. It uses at most 1.5
/// MB, plus 50 bytes per topic.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct History {
    /// The previous reading, from which the next samples are computed.
    #[serde(skip)]
    last: Option<Reading>,
    sampled_ts: Timestamp,
    /// Records produced per second.
    pub(crate) produced: VecDeque<f32>,
    /// Records processed per second, across all deployments.
    pub(crate) handled: VecDeque<f32>,
    /// Records processed per second, by deployment.
    pub(crate) by_deployment: BTreeMap<String, VecDeque<f32>>,
    /// The mean duration of an invocation of each deployment's module, in milliseconds, in the
    /// latest interval that had any. Only the first invocation of each run is measured.
    pub(crate) call_ms: BTreeMap<String, f32>,
    /// The 99th percentile of the time to acknowledge a produced record, in milliseconds.
    pub(crate) ack_ms: VecDeque<f32>,
    /// Log growth in bytes per second.
    pub(crate) growth: VecDeque<f32>,
    /// The latest sample of each topic.
    topics: BTreeMap<TopicName, TopicSample>,
    /// The time at which the topics were last sampled.
    topics_ts: Timestamp,
}

/// The latest sample of one topic.
#[derive(Debug, Clone, Copy, Default)]
struct TopicSample {
    /// The sum of the end offsets of the topic's partitions.
    end: u64,
    /// The records that were appended per second since the previous sample.
    rate: f32,
}

serialize_as_array!(TopicSample [end, rate]);

/// The cumulative duration and number of the measured invocations of a deployment's module.
#[derive(Debug, Clone, Copy, Default)]
struct CallTotals {
    seconds: f64,
    count: f64,
}

/// A bucket of a Prometheus histogram.
#[derive(Debug, Clone, Copy)]
struct Bucket {
    /// The upper bound, in seconds.
    limit: f64,
    /// The number of observations up to the bucket's upper bound, including those in lower buckets.
    count: f64,
}

/// The values of the broker's cumulative counters at one time.
#[derive(Debug, Clone, Default)]
struct Reading {
    at: Timestamp,
    /// The number of records that were produced.
    received: f64,
    /// The number of records that each deployment has processed.
    handled: BTreeMap<String, f64>,
    /// The total duration and number of the measured module invocations, by deployment.
    calls: BTreeMap<String, CallTotals>,
    /// The histogram of the times to acknowledge a produced record.
    acks: Vec<Bucket>,
    /// The size of the log, in bytes.
    journal: f64,
}

impl History {
    /// Adds a sample to each series, from the `metrics` at the time `at` in the Prometheus text
    /// format. The first call only stores the counters.
    pub fn add(&mut self, at: Timestamp, metrics: &str) {
        let now = Reading::parse(at, metrics);
        self.sampled_ts = at;
        let Some(last) = self.last.replace(now.clone()) else { return };
        let seconds = last.at.ms_until(at) as f64 / 1000.0;
        if seconds <= 0.0 {
            return;
        }

        let rate = |before: f64, after: f64| ((after - before) / seconds) as f32;
        push(&mut self.produced, rate(last.received, now.received).max(0.0));
        let total = |reading: &Reading| reading.handled.values().sum::<f64>();
        push(&mut self.handled, rate(total(&last), total(&now)).max(0.0));
        push(&mut self.ack_ms, p99(&last.acks, &now.acks) * 1000.0);
        push(&mut self.growth, rate(last.journal, now.journal));

        // A deployment that was deleted, or whose shard has moved, may no longer have a counter.
        for (name, series) in &mut self.by_deployment {
            if !now.handled.contains_key(name) {
                push(series, 0.0);
            }
        }
        for (name, count) in &now.handled {
            let rate = rate(last.handled.get(name).copied().unwrap_or(0.0), *count).max(0.0);
            if let Some(series) = self.by_deployment.get_mut(name) {
                push(series, rate);
            } else if rate > 0.0 && self.by_deployment.len() < DEPLOYMENTS_MAX {
                self.by_deployment.insert(name.clone(), VecDeque::from([rate]));
            }
        }

        for (name, calls) in &now.calls {
            let before = last.calls.get(name).copied().unwrap_or_default();
            if calls.count > before.count {
                let ms = 1000.0 * (calls.seconds - before.seconds) / (calls.count - before.count);
                self.call_ms.insert(name.clone(), ms as f32);
            }
        }

        self.call_ms.retain(|name, _| self.by_deployment.contains_key(name));
        // Drop deployments that were deleted or idle for an hour.
        self.by_deployment.retain(|_, series| series.iter().any(|rate| *rate > 0.0));
    }

    /// Samples the append rate of all topics. `ends` has the sum of each topic's end offsets at the
    /// time `at`. Topics that it lacks are forgotten.
    pub fn add_topics(&mut self, at: Timestamp, mut ends: Vec<(TopicName, u64)>) {
        let seconds = self.topics_ts.ms_until(at) as f32 / 1000.0;
        self.topics_ts = at;

        // Both lists are sorted by name, so one pass matches them.
        let mut before = std::mem::take(&mut self.topics).into_iter().peekable();
        ends.sort();
        let topics = ends.into_iter().map(|(name, end)| {
            while before.next_if(|(deleted, _)| *deleted < name).is_some() {}
            let known = before.next_if(|(known, _)| *known == name);
            let added = known.map_or(0, |(_, earlier)| end.saturating_sub(earlier.end));
            let rate = if seconds > 0.0 { added as f32 / seconds } else { 0.0 };
            (name, TopicSample { end, rate })
        });
        self.topics = topics.collect();
    }

    /// Copies the part that one page needs: the series of the whole broker, the current rate of
    /// each busy topic and deployment, and all samples of the deployment `chart`.
    #[must_use]
    pub fn excerpt(&self, chart: Option<&DeploymentName>) -> Self {
        let mut excerpt = Self {
            sampled_ts: self.sampled_ts,
            produced: self.produced.clone(),
            handled: self.handled.clone(),
            ack_ms: self.ack_ms.clone(),
            growth: self.growth.clone(),
            ..Self::default()
        };
        for (name, series) in &self.by_deployment {
            if chart.is_some_and(|chart| chart.as_str() == name) {
                excerpt.by_deployment.insert(name.clone(), series.clone());
                excerpt.call_ms.extend(self.call_ms.get(name).map(|ms| (name.clone(), *ms)));
            } else if let Some(rate) = series.back().filter(|rate| **rate > 0.0) {
                excerpt.by_deployment.insert(name.clone(), VecDeque::from([*rate]));
            }
        }
        let busy = self.topics.iter().filter(|(_, sample)| sample.rate > 0.0);
        excerpt.topics = busy.map(|(name, sample)| (name.clone(), *sample)).collect();
        excerpt
    }

    /// Adds the samples of another broker to these. The newest samples of both count as
    /// simultaneous.
    pub fn merge(&mut self, other: Self) {
        let sum = |a: f32, b: f32| a + b;
        self.sampled_ts = self.sampled_ts.max(other.sampled_ts);
        combine(&mut self.produced, &other.produced, sum);
        combine(&mut self.handled, &other.handled, sum);
        combine(&mut self.growth, &other.growth, sum);
        // Percentiles cannot be added. The highest one is an upper bound.
        combine(&mut self.ack_ms, &other.ack_ms, f32::max);
        for (name, series) in other.by_deployment {
            let own = self.by_deployment.entry(name.clone()).or_default();
            // After its shard has moved, both brokers have samples of a deployment.
            if let Some(ms) = other.call_ms.get(&name)
                && series.back() > own.back()
            {
                self.call_ms.insert(name, *ms);
            }
            combine(own, &series, sum);
        }
        for (name, sample) in other.topics {
            self.topics.entry(name).or_default().rate += sample.rate;
        }
    }

    /// Encodes an excerpt for another broker of the same release.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes), or returns `None` if it is malformed.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }

    /// Returns the time of the newest sample.
    pub(crate) fn sampled_ts(&self) -> Timestamp {
        self.sampled_ts
    }

    /// Returns a topic's latest append rate, in records per second.
    pub(crate) fn topic_rate(&self, name: &TopicName) -> f32 {
        self.topics.get(name).map_or(0.0, |sample| sample.rate)
    }

    /// Returns a deployment's latest processing rate, in records per second.
    pub(crate) fn deployment_rate(&self, name: &DeploymentName) -> f32 {
        self.by_deployment.get(name.as_str()).and_then(VecDeque::back).copied().unwrap_or(0.0)
    }
}

/// Appends a sample to a series, and drops the oldest one if the series is full.
fn push(series: &mut VecDeque<f32>, value: f32) {
    if series.len() == SAMPLES_MAX {
        series.pop_front();
    }
    series.push_back(value);
}

/// Combines `other` into `series` sample by sample, using the function `with`. The two series end
/// at the same time, and missing older samples count as zero.
fn combine(series: &mut VecDeque<f32>, other: &VecDeque<f32>, with: fn(f32, f32) -> f32) {
    while series.len() < other.len() {
        series.push_front(0.0);
    }
    for (value, more) in series.iter_mut().rev().zip(other.iter().rev()) {
        *value = with(*value, *more);
    }
}

/// Estimates the 99th percentile of the observations between two readings of a histogram, in
/// seconds. Returns 0 if there were none.
fn p99(before: &[Bucket], after: &[Bucket]) -> f32 {
    let mut added = Vec::new();
    for (index, bucket) in after.iter().enumerate() {
        let earlier = before.get(index).map_or(0.0, |earlier| earlier.count);
        added.push(Bucket { limit: bucket.limit, count: bucket.count - earlier });
    }
    let wanted = added.last().map_or(0.0, |last| last.count * 0.99);

    let mut previous = Bucket { limit: 0.0, count: 0.0 };
    for bucket in added {
        if bucket.count >= wanted && bucket.count > previous.count {
            // Interpolate linearly within the bucket.
            let part = (wanted - previous.count) / (bucket.count - previous.count);
            let width = if bucket.limit.is_finite() { bucket.limit - previous.limit } else { 0.0 };
            return (previous.limit + width * part) as f32;
        }
        previous = bucket;
    }
    0.0
}

impl Reading {
    /// Extracts the counters that the console uses from metrics in the Prometheus text format.
    fn parse(at: Timestamp, metrics: &str) -> Self {
        let mut reading = Self { at, ..Self::default() };
        for line in metrics.lines() {
            let Some((series, value)) = line.rsplit_once(' ') else { continue };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            let label = |name: &str| {
                let (_, rest) = labels.split_once(name)?;
                rest.strip_prefix("=\"")?.split('"').next()
            };
            let Ok(value) = value.parse::<f64>() else { continue };
            let deployment = || label("deployment").unwrap_or_default().to_owned();
            match name {
                RECEIVED => reading.received += value,
                JOURNAL => reading.journal = value,
                HANDLED => *reading.handled.entry(deployment()).or_default() += value,
                CALL_SUM => reading.calls.entry(deployment()).or_default().seconds = value,
                CALL_COUNT => reading.calls.entry(deployment()).or_default().count = value,
                ACK_BUCKETS => {
                    let limit = label("le").and_then(|le| le.parse().ok());
                    let limit = limit.unwrap_or(f64::INFINITY);
                    // Each protocol has the same buckets.
                    match reading.acks.iter_mut().find(|bucket| bucket.limit == limit) {
                        Some(bucket) => bucket.count += value,
                        None => reading.acks.push(Bucket { limit, count: value }),
                    }
                }
                _ => {}
            }
        }
        reading
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metrics(received: u64, done: u64, fast: u64, all: u64) -> String {
        format!(
            "# TYPE logmill_received_records_total counter\n{RECEIVED} {received}\n\n\
             {HANDLED}{{deployment=\"a\",outcome=\"done\"}} {done}\n\
             {HANDLED}{{deployment=\"a\",outcome=\"dropped\"}} 5\n\
             {ACK_BUCKETS}{{le=\"0.001\"}} {fast}\n{ACK_BUCKETS}{{le=\"0.002\"}} {all}\n\
             {ACK_BUCKETS}{{le=\"+Inf\"}} {all}\n{JOURNAL} 7\n"
        )
    }

    #[test]
    fn rates_are_differences_of_counters() {
        let mut history = History::default();
        history.add(Timestamp(0), &metrics(100, 10, 0, 0));
        history.add(Timestamp(10_000), &metrics(600, 30, 98, 100));
        assert_eq!((&history.produced, &history.handled), (&[50.0].into(), &[2.0].into()));
        assert_eq!(history.by_deployment["a"], [2.0]);
        assert!((history.ack_ms[0] - 1.5).abs() < 0.001, "{:?}", history.ack_ms);
        // The broker has restarted.
        history.add(Timestamp(20_000), &metrics(0, 0, 0, 0));
        assert_eq!((history.produced[1], history.ack_ms[1]), (0.0, 0.0));
    }

    #[test]
    fn the_rate_of_a_topic_is_the_growth_of_its_offsets() {
        let name: TopicName = "in".parse().unwrap();
        let mut history = History::default();
        // The topic is recreated before the last sample.
        for (at, end, rate) in [(10_000, 500, 0.0), (20_000, 530, 3.0), (30_000, 2, 0.0)] {
            history.add_topics(Timestamp(at), vec![(name.clone(), end)]);
            assert_eq!(history.topic_rate(&name), rate);
        }
        history.add_topics(Timestamp(40_000), Vec::new());
        assert!(history.topics.is_empty());
    }

    #[test]
    fn the_excerpts_of_brokers_add_up() {
        let topic: TopicName = "in".parse().unwrap();
        let name: DeploymentName = "a".parse().unwrap();
        // The deployment moves to the other broker before the last sample.
        let mut own = History::default();
        own.add(Timestamp(0), &metrics(0, 0, 0, 0));
        own.add(Timestamp(10_000), &metrics(100, 20, 0, 0));
        own.add(Timestamp(20_000), &format!("{RECEIVED} 200"));
        let mut other = History::default();
        for (at, count) in [(13_000, 0), (23_000, 50)] {
            other.add(Timestamp(at), &metrics(count, count, count, count));
            other.add_topics(Timestamp(at), vec![(topic.clone(), count)]);
        }
        for (chart, series) in [(None, vec![5.0]), (Some(&name), vec![2.0, 5.0])] {
            let mut all = own.excerpt(chart);
            all.merge(History::from_bytes(&other.excerpt(chart).to_bytes()).unwrap());
            assert_eq!(all.produced, [10.0, 15.0]);
            assert_eq!(all.by_deployment["a"], series);
            assert_eq!((all.topic_rate(&topic), all.deployment_rate(&name)), (5.0, 5.0));
            assert_eq!((all.ack_ms[1], all.sampled_ts()), (other.ack_ms[0], Timestamp(23_000)));
        }
    }

    #[test]
    fn an_hour_is_kept_and_idle_deployments_are_evicted() {
        let mut history = History::default();
        for at in 0..1000 {
            history.add(Timestamp(at * 10_000), &metrics(at * 10, at.min(100), 0, 0));
        }
        assert_eq!(history.produced.len(), SAMPLES_MAX);
        assert!(history.by_deployment.is_empty());
    }
}
