//! Runs the steps of a test on the modules of a project, and collects their results by the line of
//! the step.
//!
//! The modules form a pipeline in virtual time: a module's outputs are passed to those that read
//! their topics. A record's *hops* are the number of modules that it has passed through, whose
//! limit breaks loops.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use logmill_build::project::Module;
use logmill_engine::{ModuleTest, TestResponses, TestedRecord, TestedTimer};
use logmill_model::{Failure, Record, Timestamp, TopicName};
use logmill_wire::StateValue;

use super::steps::{Advance, Keys, Step, Steps, Target};
use crate::Result;

/// The maximum number of timers that one line may fire, which stops a timer that sets itself again
/// endlessly.
const TIMERS_MAX: u64 = 10_000;

/// A module under test, and its result for each line.
pub(super) struct Tested {
    pub(super) module: Module,
    pub(super) test: ModuleTest,
    pub(super) results: BTreeMap<u64, LineResult>,
    /// The failures of the module's attempts, each with its line. They are not part of the results,
    /// because their details differ between runs.
    pub(super) failures: Vec<(u64, Failure)>,
    /// The number of records that the module has handled.
    pub(super) records: u64,
    /// The number of timers that have fired in the module.
    pub(super) timers: u64,
    /// The total time that the module took to handle records and timers. Timing begins after its
    /// first record, which also waits for the module's `init`.
    pub(super) time: Duration,
    pub(super) slowest: Duration,
    /// Peak memory usage of the instance, in bytes.
    pub(super) memory: u64,
}

/// The effects of a line on one module.
#[derive(Default, PartialEq)]
pub(super) struct LineResult {
    /// The attempts and outputs of all records that the module handled for the line.
    pub(super) records: TestedRecord,
    pub(super) timers: Vec<TestedTimer>,
    /// The module's state values that the line has read, if it is a `read_state` step.
    pub(super) state: Option<Vec<StateValue>>,
}

/// Whether a test keeps a module's WebAssembly instance between calls.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Instances {
    /// One instance handles all calls, as it usually does in a broker.
    Reused,
    /// Each call gets a new instance, so nothing in its memory survives.
    Fresh,
}

/// The state of one pass over a test's steps.
struct Run<'a> {
    modules: &'a mut [Tested],
    instances: Instances,
    /// The responses that `respond` steps have prepared for the modules' HTTP calls.
    responses: TestResponses,
    /// The virtual processing time.
    now: Timestamp,
    /// The records that have yet to be passed to their readers, each with its topic and hop count.
    queue: VecDeque<(TopicName, Record, u8)>,
    /// The number of the current line.
    line: u64,
    /// The number of timers that the current line has fired.
    timers: u64,
}

/// Runs the steps on `modules` for as long as `continues` returns true for their line number.
/// Returns the number of the last line that ran.
pub(super) fn run(
    modules: &mut [Tested],
    steps: &Steps,
    instances: Instances,
    continues: impl Fn(u64) -> bool,
) -> Result<u64> {
    if let Some(topic) = &steps.input_topic {
        ensure!(
            modules.iter().any(|module| module.test.reads(topic)),
            "no module reads {topic}, the topic of the input; correct `input` or `on` in logmill.toml"
        );
        for module in modules.iter_mut() {
            module.test.merge_sources();
        }
    }
    let responses = TestResponses::default();
    for module in modules.iter_mut() {
        module.test.set_responses(responses.clone());
    }

    let queue = VecDeque::new();
    let now = ModuleTest::START;
    let mut run = Run { modules, instances, responses, now, queue, line: 0, timers: 0 };
    for (line, step) in steps.lines.iter().take_while(|(line, _)| continues(*line)) {
        run.line = *line;
        run.timers = 0;
        run.step(step).with_context(|| format!("{}, line {line}", steps.file.display()))?;
    }

    // The run with fresh instances may end early, and so leave responses unused.
    if instances == Instances::Reused
        && let Some((line, name)) = run.responses.first_unused()
    {
        bail!(
            "{}, line {line}: no later call is named {name:?}; `respond` takes the name of an `http.fetch`, and precedes the record that makes the call",
            steps.file.display()
        );
    }
    Ok(run.line)
}

impl Run<'_> {
    fn step(&mut self, step: &Step) -> Result<()> {
        match step {
            Step::Record { topic, record, create_ts } => {
                ensure!(
                    self.modules.iter().any(|module| module.test.reads(topic)),
                    "no module reads {topic}; correct the topic, or `on` or `tables` in logmill.toml"
                );
                let record = Record { create_ts: create_ts.unwrap_or(self.now), ..record.clone() };
                self.queue.push_back((topic.clone(), record, 0));
            }
            Step::Advance(Advance { time, watermark }) => {
                if let Some(target) = time {
                    self.advance_time(*target)?;
                }
                if let Some(target) = watermark {
                    self.advance_watermark(*target)?;
                }
            }
            Step::Respond(response) => self.responses.add(self.line, response.clone()),
            Step::ReadState(keys) => self.read_state(keys)?,
        }
        self.settle()
    }

    /// Advances the processing time to `target`. It stops at each time at which a timer becomes due
    /// and fires that, as if the time really passed.
    fn advance_time(&mut self, target: Target) -> Result<()> {
        let until = target.time(self.now);
        ensure!(until >= self.now, "time cannot go back from {}", self.now.to_rfc3339());
        while self.now < until {
            let wakeups = self.modules.iter().filter_map(|module| module.test.next_wakeup());
            let now = wakeups.fold(until, Ord::min);
            self.now = now;
            for module in self.modules.iter_mut() {
                module.test.advance_time(now);
            }
            self.settle()?;
        }
        Ok(())
    }

    /// Advances the watermark of each module that has its own, in the order of the project file.
    /// Modules that take theirs from an upstream module follow in [`settle`](Self::settle).
    fn advance_watermark(&mut self, target: Target) -> Result<()> {
        let mut watermarks = Vec::new();
        for (index, upstream) in self.upstream_watermarks().into_iter().enumerate() {
            if upstream.is_none()
                && let Some(watermark) = self.modules[index].test.watermark()
            {
                watermarks.push((index, watermark));
            }
        }
        let Some(lowest) = watermarks.iter().map(|(_, watermark)| *watermark).min() else {
            bail!("no module has a watermark of its own; set `event_time`, or use `advance_time`");
        };
        ensure!(
            target.time(lowest) >= lowest,
            "the watermark cannot go back from {}",
            lowest.to_rfc3339()
        );

        // A module's origin is the time from which a duration advances its watermark.
        let origins: Vec<_> =
            self.modules.iter().map(|module| module.test.watermark_origin()).collect();
        let has_origin = watermarks.iter().any(|(index, _)| origins[*index].is_some());
        for (index, _) in watermarks {
            let Tested { module, test, records, .. } = &mut self.modules[index];
            // The module's first records may be the outputs that this step has just caused.
            let origin = origins[index].or_else(|| test.watermark_origin());
            let to = match (target, origin) {
                (Target::To(time), _) => time,
                (Target::By(ms), Some(origin)) => origin.plus_ms(ms),
                (Target::By(_), None) if has_origin && *records == 0 => continue,
                (Target::By(_), None) => bail!(
                    "cannot advance the watermark of {} by a duration, because no record has moved it; give a time instead, or begin with `advance_time` if the event times are ahead of the processing time",
                    module.name
                ),
            };
            test.advance_watermark(to);
            self.settle()?;
        }
        Ok(())
    }

    /// Returns, for each module, the watermark that its upstream modules give it, or `None` if it
    /// follows none.
    fn upstream_watermarks(&self) -> Vec<Option<Timestamp>> {
        let tests: Vec<_> = self.modules.iter().map(|module| &module.test).collect();
        tests.iter().map(|test| test.upstream_watermark(&tests)).collect()
    }

    /// Adds the state values with these keys to the current line's result of each module that has
    /// state.
    fn read_state(&mut self, keys: &Keys) -> Result<()> {
        let mut has_state = false;
        for module in self.modules.iter_mut() {
            let Some(mut values) = module.test.state()? else { continue };
            values.retain(|value| keys.contains(&value.key));
            module.results.entry(self.line).or_default().state = Some(values);
            has_state = true;
        }
        ensure!(has_state, "no module has state; only consumers and stream modules do");
        Ok(())
    }

    /// Runs the modules until nothing is left to do: no queued record, no due timer, and no
    /// watermark to pass downstream. Due timers precede the next record, and a watermark follows
    /// the records that were written before it.
    fn settle(&mut self) -> Result<()> {
        loop {
            self.fire_timers()?;
            if let Some((topic, record, hops)) = self.queue.pop_front() {
                self.deliver(&topic, &record, hops)?;
                continue;
            }

            // Advancing one watermark may fire timers, so only one advances per round.
            let upstream = self.upstream_watermarks();
            let mut followers = self.modules.iter_mut().zip(upstream);
            let has_advanced = followers
                .any(|(module, to)| to.is_some_and(|to| module.test.advance_watermark(to)));
            if !has_advanced {
                return Ok(());
            }
        }
    }

    /// Passes a record to each module that reads its topic, and queues their outputs.
    fn deliver(&mut self, topic: &TopicName, record: &Record, hops: u8) -> Result<()> {
        for module in self.modules.iter_mut().filter(|module| module.test.reads(topic)) {
            let handle = |test: &mut ModuleTest| Ok(test.handle(topic, record.clone(), hops)?);
            let Some(mut result) = module.call(self.instances, handle)? else { continue };
            module.take_failures(self.line, &mut result);
            module.records += 1;
            self.queue.extend(passed_on(&result));
            let all = &mut module.results.entry(self.line).or_default().records;
            all.attempts.extend(result.attempts);
            all.outputs.extend(result.outputs);
        }
        Ok(())
    }

    /// Fires all due timers of all modules, and queues their outputs.
    fn fire_timers(&mut self) -> Result<()> {
        for module in self.modules.iter_mut() {
            while let Some(mut fired) =
                module.call(self.instances, |test| Ok(test.fire_timer()?))?
            {
                module.take_failures(self.line, &mut fired.result);
                self.timers += 1;
                ensure!(
                    self.timers <= TIMERS_MAX,
                    "more than {TIMERS_MAX} timers fired, the last being {:?} of {}; advance the clock in smaller steps, or check for a timer that sets itself again endlessly",
                    logmill_model::format_entry_name(&fired.timer.entry.name),
                    module.module.name
                );
                module.timers += 1;
                self.queue.extend(passed_on(&fired.result));
                module.results.entry(self.line).or_default().timers.push(fired);
            }
        }
        Ok(())
    }
}

/// Returns the outputs in `result` that are passed on to their readers. Those just one beyond the
/// hop limit are included, so that a consumer turns them into dead letters.
fn passed_on(result: &TestedRecord) -> impl Iterator<Item = (TopicName, Record, u8)> {
    result.outputs.iter().filter(|(.., hops)| *hops <= ModuleTest::HOPS_MAX + 1).cloned()
}

impl Tested {
    pub(super) fn new(module: Module, test: ModuleTest) -> Self {
        Self {
            module,
            test,
            results: BTreeMap::new(),
            failures: Vec::new(),
            records: 0,
            timers: 0,
            time: Duration::ZERO,
            slowest: Duration::ZERO,
            memory: 0,
        }
    }

    /// Moves the failures out of `result`, so that they are not compared, and keeps them for
    /// display.
    fn take_failures(&mut self, line: u64, result: &mut TestedRecord) {
        let mut failures = std::mem::take(&mut result.failures);
        failures.dedup();
        self.failures.extend(failures.into_iter().map(|failure| (line, failure)));
    }

    /// Runs `work`, which calls the module, and records its time and memory. `work` returns `None`
    /// if there was nothing to call the module for.
    fn call<T>(
        &mut self,
        instances: Instances,
        work: impl FnOnce(&mut ModuleTest) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        if instances == Instances::Fresh {
            self.test.restart();
        }
        let started = Instant::now();
        let result = work(&mut self.test)?;
        let time = started.elapsed();
        self.memory = self.memory.max(self.test.memory_bytes());
        // The first record is not timed, because it also waits for the module's `init`.
        if result.is_some() && self.records > 0 {
            self.time += time;
            self.slowest = self.slowest.max(time);
        }
        Ok(result)
    }
}
