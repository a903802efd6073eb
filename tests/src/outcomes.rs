//! Checks the outcomes of the scripted consumer: each input has exactly the outcome that it specifies,
//! after the right number of attempts and in order, and nothing else was written.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use logmill_client::{
    Client, Counts, DeadLetter, DeliveryHandle, FailureReason, Producer, Record, SubscribeOptions,
    TopicName,
};
use logmill_model::Order;

use crate::{Broker, record, within};

/// Maximum number of unacknowledged inputs per sender.
const IN_FLIGHT: usize = 4096;
/// Further differences are only counted.
const DIFFERENCES_MAX: usize = 20;

/// The command that an input gives the scripted module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// This many outputs.
    Done(u8),
    /// Drop the input.
    Drop,
    /// Dead-letter the input at the first attempt.
    Reject,
    /// Fail each attempt.
    Fail,
    /// Request a retry at each attempt.
    Retry,
    /// Fail this many attempts, then write an output.
    Flaky(u8),
}

/// The outcome that an input must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Expected {
    dead_letter: Option<(FailureReason, u32)>,
    counts: Counts,
}

impl Verb {
    fn value(self, id: u64) -> String {
        match self {
            Self::Done(outputs) => format!("{id} done {outputs}"),
            Self::Drop => format!("{id} drop"),
            Self::Reject => format!("{id} reject"),
            Self::Fail => format!("{id} fail"),
            Self::Retry => format!("{id} retry"),
            Self::Flaky(failures) => format!("{id} flaky {failures}"),
        }
    }

    fn expected(self, max_attempts: u32) -> Expected {
        let done = |outputs: u8, failures: u8| {
            let outputs = outputs.into();
            let errors = failures.into();
            let counts = Counts { done: 1, outputs, retried: errors, errors, ..Counts::default() };
            Expected { dead_letter: None, counts }
        };
        let dead_lettered = |reason, attempts: u32| {
            let errors = if reason == FailureReason::Error { attempts.into() } else { 0 };
            let retried = u64::from(attempts - 1);
            let counts = Counts { dead_lettered: 1, retried, errors, ..Counts::default() };
            Expected { dead_letter: Some((reason, attempts)), counts }
        };
        match self {
            Self::Done(outputs) => done(outputs, 0),
            Self::Drop => {
                let counts = Counts { dropped: 1, ..Counts::default() };
                Expected { dead_letter: None, counts }
            }
            Self::Reject => dead_lettered(FailureReason::Rejected, 1),
            Self::Flaky(failures) if u32::from(failures) < max_attempts => done(1, failures),
            Self::Fail | Self::Flaky(_) => dead_lettered(FailureReason::Error, max_attempts),
            Self::Retry => dead_lettered(FailureReason::Retry, max_attempts),
        }
    }
}

/// Partition and offset.
type Position = (u32, u64);

/// A sent input and its observed outcomes.
#[derive(Debug, Clone)]
struct Input {
    verb: Verb,
    key: String,
    /// `None` if the ack was lost.
    acked: Option<Position>,
    found: Option<Position>,
    outputs: u64,
    dead_letters: u64,
    /// The commit of its outputs or dead letter.
    csn: Option<u64>,
}

/// All inputs sent to a topic, by id. Senders share it.
#[derive(Debug, Clone, Default)]
pub struct Inputs(Arc<Mutex<HashMap<u64, Input>>>);

/// Sends inputs with one producer, and records the acks.
#[derive(Debug)]
pub struct Sender {
    producer: Producer,
    inputs: Inputs,
    in_flight: VecDeque<(u64, Input, DeliveryHandle)>,
}

impl Sender {
    /// Sends with this producer.
    #[must_use]
    pub fn new(producer: Producer, inputs: &Inputs) -> Self {
        Self { producer, inputs: inputs.clone(), in_flight: VecDeque::new() }
    }

    /// Sends an input with a unique id; false if the producer has failed.
    pub async fn send(&mut self, id: u64, key: &str, verb: Verb) -> bool {
        let Ok(handle) = self.producer.send(record(key, verb.value(id))).await else {
            return false;
        };
        self.in_flight.push_back((id, Input::new(key, verb), handle));
        if self.in_flight.len() > IN_FLIGHT {
            self.await_ack().await;
        }
        true
    }

    /// Waits for all acks.
    pub async fn finish(mut self) {
        while !self.in_flight.is_empty() {
            self.await_ack().await;
        }
    }

    async fn await_ack(&mut self) {
        let Some((id, mut input, handle)) = self.in_flight.pop_front() else { return };
        match handle.wait().await {
            Ok(ack) => input.acked = Some((ack.partition, ack.offset.0)),
            Err(error) if error.has_no_side_effects() => return,
            Err(_) => {}
        }
        self.inputs.lock().insert(id, input);
    }
}

/// How many inputs were compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    /// Inputs found in the source.
    pub found: usize,
    /// Acknowledged inputs.
    pub acked: usize,
    /// Inputs without an ack.
    pub unknown: usize,
}

impl Inputs {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Input>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks the outcomes of a settled deployment with one source.
    pub async fn check(&self, broker: &Broker, deployment: &str) -> Summary {
        let client = broker.client().await;
        let described = broker.describe(deployment).await;
        let settings = &described.settings;
        let delivery = settings.delivery().expect("the deployment has lanes");
        let mut outcomes = Outcomes {
            deployment: deployment.to_owned(),
            source: described.sources[0].to_string(),
            max_attempts: delivery.max_attempts,
            order: delivery.order,
            inputs: self.lock().clone(),
            newest: HashMap::new(),
            differences: Vec::new(),
        };
        read(&client, &described.sources[0], |found| outcomes.add_input(&found)).await;
        for output in &settings.out {
            read(&client, &output.topic, |found| outcomes.add_output(&found)).await;
        }
        let logmill_model::OnFailure::DeadLetter { dlq } = &delivery.on_failure else {
            panic!("no dead-letter topic")
        };
        read(&client, dlq, |found| outcomes.add_dead_letter(&found)).await;
        let inputs = outcomes.inputs.values();
        let summary = Summary {
            found: inputs.clone().filter(|input| input.found.is_some()).count(),
            acked: inputs.clone().filter(|input| input.acked.is_some()).count(),
            unknown: inputs.filter(|input| input.acked.is_none()).count(),
        };
        eprintln!("{deployment}: {summary:?}");
        let lag = described.lanes.iter().map(|lane| lane.lag).sum();
        let differences = outcomes.finish(&described.counts, lag);
        let shown = &differences[..differences.len().min(DIFFERENCES_MAX)];
        assert!(differences.is_empty(), "{} differences: {shown:#?}", differences.len());
        summary
    }
}

/// A record and where it was found.
#[derive(Debug, Clone)]
struct Found {
    topic: String,
    partition: u32,
    offset: u64,
    csn: u64,
    record: Record,
}

/// Reads a topic to its end, each partition by offset.
async fn read(client: &Client, topic: &TopicName, mut take: impl FnMut(Found)) {
    let options = SubscribeOptions::new(topic.clone()).until_end();
    let mut subscriber = client.subscribe(options).await.unwrap();
    while let Some(batch) = within("the next batch", subscriber.next_batch()).await {
        let batch = batch.unwrap();
        for consumed in batch.records() {
            take(Found {
                topic: topic.to_string(),
                partition: consumed.partition,
                offset: consumed.offset.0,
                csn: batch.envelope.csn.0,
                record: consumed.record,
            });
        }
    }
}

/// The comparison of inputs with their outcomes, which are added in the order of their offsets.
#[derive(Debug, Clone)]
struct Outcomes {
    deployment: String,
    source: String,
    max_attempts: u32,
    order: Order,
    inputs: HashMap<u64, Input>,
    /// The newest input with an outcome, by the outcome's topic and partition and the order group.
    newest: HashMap<(String, u32, u32, String), u64>,
    differences: Vec<String>,
}

impl Input {
    fn new(key: &str, verb: Verb) -> Self {
        let acked = None;
        let found = None;
        let csn = None;
        Self { verb, key: key.to_owned(), acked, found, outputs: 0, dead_letters: 0, csn }
    }

    /// The inputs among which it keeps its order: those of its partition, or of its key there.
    fn group(&self, order: Order) -> (u32, String) {
        let partition = self.found.map_or(0, |(partition, _)| partition);
        (partition, if order == Order::Key { self.key.clone() } else { String::new() })
    }
}

impl Outcomes {
    fn add_input(&mut self, found: &Found) {
        let Some(id) = self.id_of(found) else { return };
        let position = Some((found.partition, found.offset));
        let input = self.inputs.get_mut(&id);
        if input.and_then(|input| std::mem::replace(&mut input.found, position)).is_some() {
            self.differences.push(format!("input {id} was stored twice"));
        }
    }

    fn add_output(&mut self, found: &Found) {
        if let Some(input) = self.outcome_of(found) {
            input.outputs += 1;
        }
    }

    fn add_dead_letter(&mut self, found: &Found) {
        let deployment = self.deployment.clone();
        let source = self.source.clone();
        let max_attempts = self.max_attempts;
        let Some(input) = self.outcome_of(found) else { return };
        input.dead_letters += 1;
        let expected = input.verb.expected(max_attempts).dead_letter;
        let expected = expected.map(|(reason, attempts)| {
            (reason.as_str().to_owned(), attempts, deployment, source, input.found)
        });
        let actual = DeadLetter::from_record(&found.record).map(|letter| {
            let position = (letter.source.partition, letter.source.offset.0);
            (letter.reason, letter.attempts, letter.deployment, letter.source.topic, Some(position))
        });
        // An input that must not have a dead letter is reported by their number.
        if expected.is_some() && actual != expected {
            let text = format!("{} is {actual:?}, expected {expected:?}", found.position());
            self.differences.push(text);
        }
    }

    /// The id of the input whose key and value the record has.
    fn id_of(&mut self, found: &Found) -> Option<u64> {
        let value = String::from_utf8_lossy(found.record.value.as_deref().unwrap_or_default());
        let id = value.split(' ').next().and_then(|id| id.parse().ok());
        let is_same = |input: &Input, id| {
            input.verb.value(id) == value
                && found.record.key.as_deref() == Some(input.key.as_bytes())
        };
        let id = id.filter(|id| self.inputs.get(id).is_some_and(|input| is_same(input, *id)));
        if id.is_none() {
            self.differences.push(format!("{} matches no input: {value}", found.position()));
        }
        id
    }

    /// The input of an output or dead letter, whose order is checked.
    fn outcome_of(&mut self, found: &Found) -> Option<&mut Input> {
        let id = self.id_of(found)?;
        let input = self.inputs.get_mut(&id)?;
        input.csn = Some(found.csn);
        let Some((_, offset)) = input.found else {
            self.differences.push(format!("{} belongs to a lost input", found.position()));
            return None;
        };
        let (partition, key) = input.group(self.order);
        let newest = (found.topic.clone(), found.partition, partition, key);
        let newest = self.newest.entry(newest).or_default();
        if offset < *newest {
            self.differences.push(format!("{} is out of order", found.position()));
        }
        *newest = offset.max(*newest);
        Some(input)
    }

    /// Compares the totals, and returns all differences.
    fn finish(mut self, counts: &Counts, lag: u64) -> Vec<String> {
        let mut total = Counts::default();
        let mut inputs: Vec<_> = self.inputs.iter().collect();
        inputs.sort_by_key(|(_, input)| input.found);
        let mut newest = HashMap::new();
        for (id, input) in inputs {
            if input.acked.is_some() && input.found != input.acked {
                let Input { acked, found, .. } = input;
                self.differences
                    .push(format!("input {id} was acked at {acked:?}, is at {found:?}"));
            }
            if input.found.is_none() {
                continue;
            }
            let expected = input.verb.expected(self.max_attempts).counts;
            total.add(&expected);
            let expected = (expected.outputs, expected.dead_lettered);
            let actual = (input.outputs, input.dead_letters);
            if actual != expected {
                let text =
                    format!("input {id} has {actual:?} outputs and dead letters, not {expected:?}");
                self.differences.push(text);
            }
            // A later input never has its outcome in an earlier commit, in whatever topic.
            if let Some(csn) = input.csn {
                let newest = newest.entry(input.group(self.order)).or_insert(csn);
                if csn < *newest {
                    self.differences.push(format!("input {id} was committed too early"));
                }
                *newest = csn.max(*newest);
            }
        }
        if (total, 0) != (*counts, lag) {
            let text = format!("the counts are {counts:?} with a lag of {lag}, not {total:?}");
            self.differences.push(text);
        }
        self.differences
    }
}

impl Found {
    fn position(&self) -> String {
        format!("{}/{}@{}", self.topic, self.partition, self.offset)
    }
}

#[cfg(test)]
mod tests;
