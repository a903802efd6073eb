//! The simulated lane on which `logmill module test` runs a consumer or a stream module.
//!
//! Each source has one partition, which is one *input* of the lane. A stream module has its timers
//! topic as an additional first input.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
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
use logmill_state::store::LaneState;
use logmill_wire::StateValue;

use super::{TestedRecord, TestedTimer};
use crate::Error;
use crate::replay::Result;
use crate::replay::claims::{ReplayClaims, SharedClaims};
use crate::replay::clocks::LaneClocks;
use crate::replay::parked::HeldKeys;
use crate::replay::runner::{Purpose, Runner};
use crate::spill::entries;
use crate::state_value::{decode_value, lane_label};

/// A lane with in-memory state and simulated clocks, which runs the module under test.
pub(super) struct TestLane {
    pub(super) runner: Runner,
    /// The simulated clocks of a stream module. `None` for any other consumer.
    pub(super) clocks: Option<LaneClocks>,
    /// The state of each input. A stream module uses only the first, and any other consumer has a
    /// separate state for each partition.
    states: Vec<Arc<LaneState>>,
    /// The index of the input whose state the module currently runs on.
    state: usize,
    /// The offset that the next timer to fire gets in the timers topic.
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
        let mut names = HashMap::new();
        for (topic, id) in topics.zip(&mut ids) {
            let partition = PartitionId::new(id, 0);
            let input = LaneSpec::new(name, 1, version, topic, None, partition, &guest.log);
            inputs.push(input.expect("a consumer has lanes"));
            names.insert(id, topic.to_string());
        }

        let context = stream.map(|stream| StreamContext {
            spec: stream.clone(),
            tables: stream.tables.iter().cloned().zip(ids).collect(),
            partitioners: None,
            version_hash: 0,
        });

        let states: Vec<_> = inputs.iter().map(|_| LaneState::in_memory()).collect();
        let claims = ReplayClaims::new(
            Arc::new(SharedClaims::empty(spec.idempotency_window_ms)),
            move |id| names[&id].clone(),
        );
        let mut runner =
            Runner::new(Consumer::new(inputs, context, version, spec, guest), claims, None);
        runner.replace_state(Arc::clone(&states[0]));

        let mut clocks = LaneClocks::new(&runner.consumer, &[]);
        if let Some(clocks) = &mut clocks {
            clocks.advance(version.created_ts);
        }
        Self { runner, clocks, states, state: 0, next_timer: Offset::ZERO }
    }

    /// Sets the table row of a record's key, or deletes it for a tombstone. Does nothing unless
    /// `topic` is one of the module's tables.
    pub(super) fn copy_row(&mut self, topic: &TopicName, record: &Record) -> Result<()> {
        let mut tables = self.runner.consumer.stream.iter().flat_map(|stream| stream.tables.iter());
        let Some((_, table)) = tables.find(|(name, _)| name == topic) else { return Ok(()) };
        let Some(key) = record.key.as_ref().filter(|key| key.len() <= ENTRY_KEY_BYTES_MAX) else {
            return Err(Error::InvalidParameter(format!(
                "a record of table {topic} needs a key of at most {ENTRY_KEY_BYTES_MAX} bytes"
            )));
        };
        let row = StateKey::row(*table, key);
        self.runner.state().change(&row, record.value.as_deref())
    }

    /// Handles a record of the source with this index until it has a final outcome. The module sees
    /// `topic` as the record's topic.
    pub(super) fn handle(
        &mut self,
        source: usize,
        topic: &TopicName,
        envelope: &Envelope,
        record: Record,
    ) -> Result<TestedRecord> {
        if self.clocks.is_none() && self.state != source {
            self.runner.state().replace(Arc::clone(&self.states[source]));
            self.state = source;
        }

        let input = source + usize::from(self.clocks.is_some());
        let at = InputOffset { input, offset: envelope.base_offset };
        self.runner.rename_input(input, topic);
        let consumer = &self.runner.consumer;
        let call = Call::new(at, envelope, EncodedRecord::new(&record), envelope.append_ts);
        let clocks = self.clocks.as_ref().map(LaneClocks::current);
        let call = consumer.with_clocks(call, clocks.unwrap_or_default());
        let result = self.finish(&call)?;

        if let Some(clocks) = &mut self.clocks {
            clocks.note_read(&call);
            clocks.advance(clocks.current().processing);
        }
        Ok(result)
    }

    /// Fires the first timer that is due, and handles it until it has a final outcome. Returns
    /// `None` if no timer is due.
    pub(super) fn fire_timer(&mut self) -> Result<Option<TestedTimer>> {
        let Some(clocks) = self.clocks.as_ref().map(LaneClocks::current) else {
            return Ok(None);
        };
        let Some(timer) = self.runner.state().next_timer(clocks, &HeldKeys::default())? else {
            // The search may have removed expired entries.
            self.runner.state().flush()?;
            return Ok(None);
        };

        let offset = self.next_timer;
        self.next_timer = offset.next();
        let call = self.runner.consumer.fire(timer.clone(), offset, clocks, clocks.processing);
        Ok(Some(TestedTimer { timer, result: self.finish(&call)? }))
    }

    /// Returns the module's state values of each input, in the order of the inputs and keys: those
    /// that belong to the whole lane, and a stream module's entries.
    pub(super) fn values(&self) -> Result<Vec<StateValue>> {
        let mut values = Vec::new();
        for (input, state) in self.runner.consumer.inputs.iter().zip(&self.states) {
            let stream = self.runner.consumer.stream.as_ref().map(|stream| &stream.spec);
            let lane = lane_label(stream, &input.topic, input.source.index);
            for entry in entries(state, Bytes::new(), Bytes::from_static(StateKey::MODULE_END)) {
                let (key, value) = entry?;
                values.push(decode_value(&lane, &key, value)?);
            }
        }
        Ok(values)
    }

    /// Invokes the module with `call`, retries it until it has a final outcome, and applies its
    /// state changes.
    fn finish(&mut self, call: &Call) -> Result<TestedRecord> {
        let handled =
            self.runner.call(call.clone(), Purpose::Single).map_err(|error| match error {
                Error::ReplayRejected(why) => rejected(why).into(),
                error => error,
            })?;
        self.runner.state().flush()?;
        Ok(handled.into())
    }
}
