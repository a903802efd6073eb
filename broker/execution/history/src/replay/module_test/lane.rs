//! A consumer or stream module under test, with one partition per source.

use std::ops::Bound;
use std::sync::Arc;

use logmill_catalog::settings::rejected;
use logmill_model::limits::ENTRY_KEY_BYTES_MAX;
use logmill_model::{
    ConsumerSpec, DeploymentName, EncodedRecord, Envelope, Offset, PartitionId, Record, TopicId,
    TopicName,
};
use logmill_runtime::lanes::call::{Call, Consumer};
use logmill_runtime::lanes::spec::LaneSpec;
use logmill_runtime::lanes::stream::StreamContext;
use logmill_runtime::modules::handler::Guest;
use logmill_state::delivery::InputOffset;
use logmill_state::internal::{StateKey, VersionRecord};
use logmill_state::store::{DiskReads, LaneState};
use logmill_wire::StateValue;

use super::requests::Requests;
use super::{TestedRecord, TestedTimer};
use crate::Error;
use crate::replay::clocks::LaneClocks;
use crate::replay::runner::Runner;
use crate::replay::store::{ReplayStore, Source};
use crate::state_value::{decode_value, lane_label};

/// The most keys and bytes of the state that are read at once.
const PAGE_KEYS: usize = 1024;
const PAGE_BYTES: usize = 1 << 20;

pub(super) struct TestLane {
    pub(super) runner: Runner,
    pub(super) requests: Requests,
    /// Set for a stream module.
    pub(super) clocks: Option<LaneClocks>,
    /// By input. Unless it is a stream module, a consumer has a state for each partition.
    states: Vec<Arc<LaneState>>,
    /// The index of the state that the runner has.
    state: usize,
    next_timer: Offset,
}

impl TestLane {
    pub(super) fn new(
        name: &DeploymentName,
        version: &VersionRecord,
        spec: &ConsumerSpec,
        guest: &Guest,
    ) -> Self {
        let stream = version.settings.stream();
        let topics = stream.map(|stream| &stream.timers).into_iter().chain(&version.settings.on);
        let mut ids = (TopicId::FIRST_USER..).map(TopicId);
        let mut inputs = Vec::new();
        let mut sources = Vec::new();
        for (topic, id) in topics.zip(&mut ids) {
            let partition = PartitionId::new(id, 0);
            let input = LaneSpec::new(name, 1, version, topic, None, partition, &guest.log);
            inputs.push(input.expect("a consumer has lanes"));
            sources.push(Source { topic: topic.clone(), partition });
        }
        let context = stream.map(|stream| StreamContext {
            spec: stream.clone(),
            tables: stream.tables.iter().cloned().zip(ids).collect(),
            partitioners: None,
        });
        let states: Vec<_> = inputs.iter().map(|_| LaneState::in_memory()).collect();
        let store =
            ReplayStore::new(Arc::clone(&states[0]), sources, None, spec.idempotency_window_ms);
        let runner = Runner::new(Consumer::new(inputs, context, version, spec, guest), store);
        let mut clocks = LaneClocks::new(&runner.consumer, &[]);
        if let Some(clocks) = &mut clocks {
            clocks.advance(version.created_ts);
        }
        let requests = Requests::default();
        Self { runner, requests, clocks, states, state: 0, next_timer: Offset::ZERO }
    }

    /// Sets or deletes a row, if the topic is a table.
    pub(super) fn copy_row(&self, topic: &TopicName, record: &Record) -> Result<(), Error> {
        let mut tables = self.runner.consumer.stream.iter().flat_map(|stream| stream.tables.iter());
        let Some((_, table)) = tables.find(|(name, _)| name == topic) else { return Ok(()) };
        let Some(key) = record.key.as_ref().filter(|key| key.len() <= ENTRY_KEY_BYTES_MAX) else {
            return Err(Error::InvalidParameter(format!(
                "a record of table {topic} needs a key of at most {ENTRY_KEY_BYTES_MAX} bytes"
            )));
        };
        let row = StateKey::row(*table, key).into();
        Ok(self.runner.store.change(row, record.value.clone()).map_err(rejected)?)
    }

    /// Handles a record of the source with this index, as one of `topic`.
    pub(super) fn handle(
        &mut self,
        source: usize,
        topic: &TopicName,
        envelope: &Envelope,
        record: Record,
    ) -> Result<TestedRecord, Error> {
        if self.clocks.is_none() && self.state != source {
            self.states[self.state] = self.runner.store.state().map_err(rejected)?;
            self.runner.store.replace_state(Arc::clone(&self.states[source]));
            self.state = source;
        }
        let input = source + usize::from(self.clocks.is_some());
        let at = InputOffset { input, offset: envelope.base_offset };
        let consumer = &mut self.runner.consumer;
        consumer.inputs[input].topic.clone_from(topic);
        let call = Call::new(at, envelope, EncodedRecord::new(&record), envelope.append_ts);
        let clocks = self.clocks.as_ref().map(LaneClocks::current);
        let mut call = consumer.with_clocks(call, clocks.unwrap_or_default());
        let result = self.finish(&mut call)?;
        if let Some(clocks) = &mut self.clocks {
            clocks.note_read(&call);
            clocks.advance(clocks.current().processing);
        }
        Ok(result)
    }

    pub(super) fn fire_timer(&mut self) -> Result<Option<TestedTimer>, Error> {
        let Some(clocks) = self.clocks.as_ref().map(LaneClocks::current) else {
            return Ok(None);
        };
        let Some(timer) = self.runner.next_timer(clocks).map_err(rejected)? else {
            return Ok(None);
        };
        let offset = self.next_timer;
        self.next_timer = offset.next();
        let mut call = self.runner.consumer.fire(timer.clone(), offset, clocks, clocks.processing);
        Ok(Some(TestedTimer { timer, result: self.finish(&mut call)? }))
    }

    /// The plain keys and entries of each input, in order.
    pub(super) fn values(&self) -> Result<Vec<StateValue>, Error> {
        // Applies the pending changes.
        self.runner.store.state().map_err(rejected)?;
        let end = Bound::Excluded(StateKey::MODULE_END);
        let mut values = Vec::new();
        for (input, state) in self.runner.consumer.inputs.iter().zip(&self.states) {
            let stream = self.runner.consumer.stream.as_ref().map(|stream| &stream.spec);
            let lane = lane_label(stream, &input.topic, input.source.index);
            let scan = |start: Bound<&[u8]>| {
                state.scan((start, end), PAGE_KEYS, PAGE_BYTES, &mut DiskReads::default())
            };
            let mut page = scan(Bound::Unbounded)?;
            while let Some((last, _)) = page.last() {
                for (key, value) in &page {
                    values.push(decode_value(&lane, key, value.clone())?);
                }
                page = scan(Bound::Excluded(&last[..]))?;
            }
        }
        Ok(values)
    }

    fn finish(&mut self, call: &mut Call) -> Result<TestedRecord, Error> {
        let handled = self.runner.finish(call, &Some).map_err(rejected)?;
        self.requests.add(&self.runner.consumer, call, &handled.outputs);
        Ok(handled.into())
    }
}
