//! Reads the topics of the demo's consumer back, and checks that each input has exactly one
//! outcome, in order.
//!
//! An *input* is a record in a topic that the consumer reads. It holds a *delivery* of a webhook,
//! whose ID is the same if it is sent again. To *redrive* a dead letter is to send it back to the
//! consumer.

use std::collections::{BTreeMap, HashMap, HashSet};

use anyhow::{Context as _, ensure};
use logmill_client::{Client, ConsumedRecord, DeadLetterEntry, SubscribeOptions};
use logmill_model::{
    Counts, DeploymentName, FailureReason, Offset, Record, RecordSource, Timestamp, TopicName,
};
use logmill_wire::{DeadLetterStatus, DeploymentDescription};
use serde::Serialize;

use super::example::delivery_id;
use crate::Result;

/// The numbers of the consumer's inputs by outcome.
#[derive(Debug, Default, Serialize)]
pub(super) struct Outcomes {
    pub(super) inputs: u64,
    pub(super) done: u64,
    pub(super) duplicates: u64,
    outputs: u64,
    retried: u64,
    pub(super) dropped: u64,
    /// The number of dead letters by failure reason, including redriven ones.
    dead_lettered: BTreeMap<String, u64>,
    pub(super) redriven: u64,
}

impl Outcomes {
    pub(super) fn open_dead_letters(&self) -> u64 {
        self.dead_lettered.values().sum::<u64>().saturating_sub(self.redriven)
    }
}

/// The longest wait between two attempts of a record that was retried until its attempts ran out.
/// It shows that a failing record blocks only its own key.
#[derive(Debug, Serialize)]
pub(super) struct Wait {
    pub(super) key: String,
    /// The number of the attempt that the record waited for.
    pub(super) attempt: u32,
    pub(super) waited_ms: u64,
    /// The number of records of other keys in the same partition that were handled during the wait.
    pub(super) others_meanwhile: usize,
    /// The number of later records with the same key, which were handled after the waiting one.
    pub(super) later_of_key: usize,
}

/// The position and key of an input record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Input {
    topic: String,
    partition: u32,
    offset: Offset,
    key: String,
}

/// An input that left outputs or a dead letter, with the time at which it did.
struct Handled {
    input: Input,
    at: Timestamp,
    is_redriven: bool,
}

/// The data read back from the topics.
#[derive(Default)]
struct Found {
    outcomes: Outcomes,
    /// The first input with each delivery ID.
    inputs: HashMap<String, Input>,
    handled: Vec<Handled>,
    /// The IDs of the deliveries that have outputs.
    done: HashSet<String>,
    /// The IDs of the deliveries whose dead letters were redriven.
    redriven: HashSet<String>,
    /// An input that was retried until its attempts ran out.
    stuck: Option<Input>,
}

/// Reads the inputs, dead letters and outputs of the consumer `name`, and checks their counts and
/// order.
pub(super) async fn read_back(client: &Client, name: &DeploymentName) -> Result<(Outcomes, Wait)> {
    let consumer = client.admin().deployment(name.clone()).await?;
    let mut found = Found::default();
    for topic in &consumer.sources {
        for ConsumedRecord { partition, offset, record, .. } in read(client, topic).await? {
            found.outcomes.inputs += 1;
            let input = Input { topic: topic.to_string(), partition, offset, key: key(&record) };
            found.inputs.entry(delivery_id(&record)).or_insert(input);
        }
    }
    found.read_dead_letters(client, &consumer).await?;
    for grant in &consumer.settings.out {
        found.add_outputs(&read(client, &grant.topic).await?)?;
    }

    found.check_counts(&consumer.counts)?;
    found.check_order()?;
    let wait = found.wait(client, name).await?;
    Ok((found.outcomes, wait))
}

impl Found {
    async fn read_dead_letters(
        &mut self,
        client: &Client,
        consumer: &DeploymentDescription,
    ) -> Result<()> {
        let mut dead_letters = client.dead_letters(consumer).await?;
        while let Some(DeadLetterEntry { consumed, cause, status }) = dead_letters.next().await? {
            let RecordSource { topic, partition, offset } = cause.source;
            let input = Input { topic, partition, offset, key: key(&consumed.record) };
            if status == DeadLetterStatus::Redriven {
                self.outcomes.redriven += 1;
                self.redriven.insert(delivery_id(&consumed.record));
            }
            if cause.reason == FailureReason::Retry.as_str() {
                self.stuck = Some(input.clone());
            }
            *self.outcomes.dead_lettered.entry(cause.reason).or_default() += 1;
            self.handled.push(Handled { input, at: consumed.append_ts, is_redriven: false });
        }
        Ok(())
    }

    /// Counts the records of one output topic. Fails if one is a duplicate, or belongs to a
    /// delivery that was never sent.
    fn add_outputs(&mut self, outputs: &[ConsumedRecord]) -> Result<()> {
        let mut seen = HashSet::new();
        for output in outputs {
            let id = delivery_id(&output.record);
            ensure!(seen.insert((id.clone(), &output.record.value)), "{id} has a duplicate output");
            let input = self.inputs.get(&id).with_context(|| format!("{id} was never sent"))?;
            if self.done.insert(id.clone()) {
                let input = input.clone();
                let is_redriven = self.redriven.contains(&id);
                self.handled.push(Handled { input, at: output.append_ts, is_redriven });
            }
        }
        self.outcomes.outputs += outputs.len() as u64;
        Ok(())
    }

    /// Checks that the broker's durable `counts` match what the topics contain, and copies those
    /// that the topics do not show.
    fn check_counts(&mut self, counts: &Counts) -> Result<()> {
        let outcomes = &mut self.outcomes;
        outcomes.done = counts.done;
        outcomes.dropped = counts.dropped;
        outcomes.retried = counts.retried;
        outcomes.duplicates = counts.duplicates;

        let open = outcomes.open_dead_letters();
        for (what, found, expected) in [
            ("outputs", outcomes.outputs, counts.outputs),
            ("inputs with outputs", self.done.len() as u64, counts.done),
            ("dead letters", open + outcomes.redriven, counts.dead_lettered),
            ("outcomes", counts.done + counts.dropped + counts.duplicates + open, outcomes.inputs),
        ] {
            ensure!(found == expected, "found {found} {what}, but expected {expected}");
        }
        Ok(())
    }

    /// Checks that no record was handled before an earlier one of its key. Redriven records come
    /// later, so their order is checked separately.
    fn check_order(&mut self) -> Result<()> {
        self.handled.sort_by(|a, b| (&a.input, a.at).cmp(&(&b.input, b.at)));
        let mut last = HashMap::new();
        for Handled { input, at, is_redriven } in &self.handled {
            let Input { topic, partition, offset, key } = input;
            let before = last.insert((topic, partition, key, is_redriven), at);
            ensure!(
                before.is_none_or(|before| before <= at),
                "{topic}/{partition}@{offset} was handled before an earlier record of {key}"
            );
        }
        Ok(())
    }

    /// Finds the longest wait of the record that kept failing, and checks that records of other
    /// keys were handled meanwhile.
    async fn wait(&self, client: &Client, name: &DeploymentName) -> Result<Wait> {
        let stuck = self.stuck.as_ref().context("no record was retried until it failed")?;
        let topic: TopicName = stuck.topic.parse()?;
        let trace = client.admin().trace(topic, stuck.partition, stuck.offset).await?;
        let mut attempts = trace.attempts;
        attempts.retain(|attempt| attempt.deployment == *name);
        let pairs = attempts.windows(2).map(|pair| (pair[0].ts, &pair[1]));
        let longest = pairs.max_by_key(|(failed, next)| next.ts.0.saturating_sub(failed.0));
        let (failed, next) = longest.context("the record had only one attempt")?;

        let in_partition = self.handled.iter().filter(|Handled { input, .. }| {
            input.topic == stuck.topic && input.partition == stuck.partition
        });
        let (same_key, others): (Vec<_>, Vec<_>) =
            in_partition.partition(|handled| handled.input.key == stuck.key);
        let meanwhile = others.iter().filter(|other| failed < other.at && other.at <= next.ts);
        let later =
            same_key.iter().filter(|same| same.input.offset > stuck.offset && !same.is_redriven);
        let wait = Wait {
            key: stuck.key.clone(),
            attempt: next.attempt,
            waited_ms: next.ts.0.saturating_sub(failed.0),
            others_meanwhile: meanwhile.count(),
            later_of_key: later.count(),
        };

        let is_isolated = wait.others_meanwhile > 0 && wait.later_of_key > 0;
        ensure!(is_isolated, "{} blocked other keys: {wait:?}", wait.key);
        Ok(wait)
    }
}

/// Reads all records that a topic has now.
pub(super) async fn read(client: &Client, topic: &TopicName) -> Result<Vec<ConsumedRecord>> {
    let mut records = client.subscribe(SubscribeOptions::new(topic.clone()).until_end()).await?;
    let mut all = Vec::new();
    while let Some(record) = records.next().await {
        all.push(record?);
    }
    Ok(all)
}

fn key(record: &Record) -> String {
    String::from_utf8_lossy(record.key.as_deref().unwrap_or_default()).into_owned()
}
