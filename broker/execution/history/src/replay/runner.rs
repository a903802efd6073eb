//! Runs one version of a module in one lane, on a private copy of the state. Nothing is written to
//! the log.
//!
//! The runner gets *steps*: the lane's [events](super::events), such as attempts and advances of
//! the clocks. These supply the order and the time, so **no real time needs to pass, and results
//! are deterministic**. Besides the outcome of its own attempt, a step may yield the outcomes of
//! *new timers*, which the version fires although the lane did not.
//!
//! As in a lane, the module pulls one attempt after the other in a *batch call*, which avoids the
//! cost of entering it for each record. For each batch call, a [`Runner`] borrows an instance of
//! the module, and lends it a [`CallDriver`]. The driver buffers the outcomes, and the runner hands
//! them out in the order of the steps.

mod call_driver;
mod state;
mod unread;

use std::any::Any;
use std::sync::Arc;

use logmill_model::{PartitionId, Timer, Timestamp, TopicName};
use logmill_runtime::lanes::call::{Call, Consumer, borrow};
use logmill_runtime::lanes::spec::LaneSpec;
use logmill_runtime::lanes::stream::StreamContext;
use logmill_runtime::modules::handler::Handler;
use logmill_state::internal::ReplayedVersion;
use logmill_state::store::LaneState;
use parking_lot::Mutex;

use super::claims::ReplayClaims;
use super::compare::{ReplayedOutcome, timer_identity};
use super::events::Step;
use super::job::Job;
use super::module_test::TestResponses;
use super::refetch::Responses;
use super::version::Version;
use super::{Result, consumer_of, plan, rejected};
use crate::Error;
use call_driver::CallDriver;

pub(super) use call_driver::{EarlierAttempts, Purpose};
pub(super) use state::{PrivateState, add_keys};
pub(super) use unread::{NameSampler, UntouchedNames};

/// The pool of a version's idle module instances. The lanes of a replay share it, since starting an
/// instance can take seconds. It grows to the number of batch calls that have run at once.
pub(super) type SharedInstances = Arc<Mutex<Vec<Box<dyn Handler>>>>;

/// One version of a module in one lane, with its private state.
pub(super) struct Runner {
    pub(super) consumer: Arc<Consumer>,
    instances: SharedInstances,
    /// The memory of the instance after the last batch call, in bytes. 0 if that call has lost the
    /// instance.
    memory_bytes: u64,
    /// The driver that supplies the module's attempts and collects their outcomes. It is `None`
    /// during a batch call, which takes ownership of it.
    driver: Option<Box<CallDriver>>,
}

impl Runner {
    /// Creates a runner with empty state. `job` has the replay and the version's fetched HTTP
    /// responses. It is `None` in a module test, whose state stays in memory.
    pub(super) fn new(
        consumer: Consumer,
        claims: ReplayClaims,
        job: Option<(&Job, &Arc<Responses>)>,
    ) -> Self {
        let consumer = Arc::new(consumer);
        let driver = CallDriver::new(Arc::clone(&consumer), claims, job);
        Self {
            consumer,
            instances: Arc::default(),
            memory_bytes: 0,
            driver: Some(Box::new(driver)),
        }
    }

    /// Creates the runner of a version for the lane whose source partition is `lane`.
    pub(super) fn for_lane(job: &Job, version: &Version, lane: PartitionId) -> Result<Self> {
        let Version { replayed, guest, instances, claims: shared_claims, responses } = version;
        let ReplayedVersion { number, version, .. } = replayed;
        let catalog = job.db.views.catalog();
        let partitions = plan::inputs_of(&catalog, &version.settings, lane)
            .ok_or_else(|| rejected("its source topic was deleted"))?;

        let name = &job.record.name;
        let mut inputs = Vec::new();
        for (topic, partition) in partitions {
            let topic_id = catalog.topic(topic).map(|record| record.identity());
            let input =
                LaneSpec::new(name, *number, version, topic, topic_id, partition, &guest.log);
            inputs.push(input.expect("a consumer has lanes"));
        }

        let stream = version.settings.stream().map(|spec| StreamContext::new(spec, &catalog));
        let (_, settings) = consumer_of(version)?;
        let consumer = Consumer::new(inputs, stream, version, settings, guest);
        let claims =
            ReplayClaims::new(Arc::clone(shared_claims), move |topic| catalog.display_topic(topic));
        let runner = Self::new(consumer, claims, Some((job, responses)));
        Ok(Self { instances: Arc::clone(instances), ..runner })
    }

    fn driver(&mut self) -> &mut CallDriver {
        self.driver.as_mut().expect("no batch call is running")
    }

    /// Returns the version's private state and claims.
    pub(super) fn state(&mut self) -> &mut PrivateState {
        &mut self.driver().state
    }

    /// Returns the earliest due time of any timer or expiring entry, first in processing time and
    /// then in event time. Valid only while nothing is due.
    pub(super) fn next_due_times(&self) -> [Option<Timestamp>; 2] {
        let driver = self.driver.as_ref().expect("no batch call is running");
        driver.state.store.state.due.next_times()
    }

    /// Drops the idle instances, so that the next call starts a new one.
    pub(super) fn drop_instance(&mut self) {
        self.instances.lock().clear();
        self.memory_bytes = 0;
    }

    /// Replaces the version's private state, and discards its buffered changes.
    pub(super) fn replace_state(&mut self, state: Arc<LaneState>) {
        self.state().replace(state);
    }

    /// Iterates over the results so far of the records and timers that have further recorded
    /// attempts.
    pub(super) fn unfinished(&mut self) -> impl Iterator<Item = Result<EarlierAttempts>> {
        self.driver().unfinished.values(&[])
    }

    /// Restores the results so far of a record or timer that has recorded attempts both before and
    /// after the point from which this replay starts.
    pub(super) fn restore_unfinished(&mut self, attempts: EarlierAttempts) -> Result<()> {
        self.driver().restore_unfinished(attempts)
    }

    /// Changes the topic name that the module sees for the records of an input. A module test uses
    /// this to merge its sources.
    pub(super) fn rename_input(&mut self, input: usize, topic: &TopicName) {
        if self.consumer.inputs[input].topic != *topic {
            Arc::make_mut(&mut self.consumer).inputs[input].topic.clone_from(topic);
            self.driver().consumer = Arc::clone(&self.consumer);
        }
    }

    /// Sets the responses that the module's HTTP calls get in a module test.
    pub(super) fn set_responses(&mut self, responses: TestResponses) {
        self.driver().test_responses = responses;
    }

    /// Returns the memory of the instance after the last batch call, in bytes.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Gives the runner its next steps. All outcomes of the previous steps must have been taken.
    pub(super) fn feed(&mut self, steps: Arc<Vec<Step>>) {
        self.driver().feed(steps);
    }

    /// Runs the module until the next outcome of the step with this index is known. Returns the
    /// timer if that outcome belongs to a new timer. The outcomes of new timers precede the outcome
    /// of the step's own attempt.
    pub(super) fn next_new_timer(&mut self, step: usize) -> Result<Option<&Timer>> {
        while self.is_drained() && !self.driver().has_passed(step) {
            self.make_batch_call()?;
        }
        let next = self.driver().outcomes.front().filter(|next| next.step == step);
        Ok(next.and_then(|next| next.new_timer.as_deref()))
    }

    /// Takes the next outcome if it belongs to this step and to `new_timer`. If `new_timer` is
    /// `None`, takes the outcome of the step's own attempt. Call
    /// [`next_new_timer`](Self::next_new_timer) first.
    pub(super) fn take(
        &mut self,
        step: usize,
        new_timer: Option<&Timer>,
    ) -> Option<ReplayedOutcome> {
        let taken = self.driver().outcomes.pop_front_if(|next| {
            next.step == step
                && next.new_timer.as_deref().map(timer_identity) == new_timer.map(timer_identity)
        });
        taken.map(|taken| taken.outcome)
    }

    /// Whether a completed step is an attempt at a timer that has another value in this version
    /// than it had in the lane.
    pub(super) fn has_changed_timer(&mut self, step: usize) -> bool {
        self.driver().changed_timers.binary_search(&step).is_ok()
    }

    /// Whether a completed step is an attempt at a timer that the lane fired, but that this version
    /// has not set.
    pub(super) fn is_timer_absent(&mut self, step: usize) -> bool {
        self.driver().absent_timers.binary_search(&step).is_ok()
    }

    /// Whether all outcomes of the last batch call have been taken.
    pub(super) fn is_drained(&mut self) -> bool {
        self.driver().outcomes.is_empty()
    }

    /// Makes a call that belongs to no step, as in a module test, and returns its outcome.
    pub(super) fn call(&mut self, call: Call, purpose: Purpose) -> Result<ReplayedOutcome> {
        self.driver().start_without_step(call, purpose);
        loop {
            if let Err(error) = self.make_batch_call() {
                self.driver().abandon_call();
                return Err(error);
            }
            if let Some(next) = self.driver().outcomes.pop_front() {
                return Ok(next.outcome);
            }
        }
    }

    /// Makes one batch call, unless the remaining steps need no call of the module.
    fn make_batch_call(&mut self) -> Result<()> {
        if !self.driver().begin_batch()? {
            return Ok(());
        }

        let mut handler = self.instances.lock().pop();
        let result = self.call_instance(&mut handler);
        self.memory_bytes = handler.as_ref().map_or(0, |instance| instance.memory_bytes());
        self.instances.lock().extend(handler);
        result
    }

    /// Makes the batch call that the driver has prepared, in the module instance `handler`. Starts
    /// an instance if that is `None`, and sets it to `None` if the instance cannot be used again.
    fn call_instance(&mut self, handler: &mut Option<Box<dyn Handler>>) -> Result<()> {
        let driver = self.driver.as_mut().expect("no batch call is running");
        let instance = self.consumer.instance(handler, driver.call()).map_err(Error::blocked)?;

        let lent = self.driver.take().expect("it was just used");
        let (returned, unsettled) = instance.handle_batch(lent);
        let returned = (returned as Box<dyn Any>).downcast().expect("it is the same driver");
        let driver: &mut CallDriver = self.driver.insert(returned);
        handler.take_if(|instance| instance.needs_replacement());

        // An attempt that has trapped or was canceled ends the batch call without passing through the driver.
        if let Some(called) = unsettled {
            let result = Consumer::returned(handler, &mut driver.state.store, called)
                .map_err(Error::blocked)?;
            driver.conclude(borrow(&result))?;
        }
        driver.take_error()
    }
}
