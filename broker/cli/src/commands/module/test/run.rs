//! Runs the steps of a test on the modules of a project, and collects their results by line.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use logmill_build::project::Module;
use logmill_engine::{ModuleTest, TestResponses, TestedRecord, TestedTimer};
use logmill_model::{Failure, Record, Timestamp, TopicName};
use logmill_wire::StateValue;

use super::steps::{Advance, Keys, Step, Steps, Target};
use crate::Result;

/// Maximum timers that one line may fire.
const TIMERS_MAX: u64 = 10_000;

/// A module under test, and its result for each line.
pub(super) struct Tested {
    pub(super) module: Module,
    pub(super) test: ModuleTest,
    pub(super) results: BTreeMap<u64, LineResult>,
    /// Why attempts failed, each with its line. Not part of the results, because details differ between runs.
    pub(super) failures: Vec<(u64, Failure)>,
    pub(super) records: u64,
    pub(super) timers: u64,
    pub(super) time: Duration,
    pub(super) slowest: Duration,
    /// Peak memory usage of the instance, in bytes.
    pub(super) memory: u64,
}

/// The effects of a line on one module.
#[derive(Default, PartialEq)]
pub(super) struct LineResult {
    /// The attempts and outputs of all records that it handled.
    pub(super) records: TestedRecord,
    pub(super) timers: Vec<TestedTimer>,
    /// The values that the line has read.
    pub(super) state: Option<Vec<StateValue>>,
}

struct Run<'a> {
    modules: &'a mut [Tested],
    is_fresh: bool,
    responses: TestResponses,
    now: Timestamp,
    /// The records that have yet to be passed to their readers, each with its hop count.
    queue: VecDeque<(TopicName, Record, u8)>,
    /// The current line, and the timers that it has fired.
    line: u64,
    timers: u64,
}

/// Runs the steps while `continues` holds for their line, and returns the last line. If `is_fresh`, each call gets a new
/// instance.
pub(super) fn run(
    modules: &mut [Tested],
    steps: &Steps,
    is_fresh: bool,
    continues: impl Fn(u64) -> bool,
) -> Result<u64> {
    if let Some(topic) = &steps.input_topic {
        ensure!(
            modules.iter().any(|module| module.test.reads(topic)),
            "no module reads {topic}, the topic of the input; correct `input` or `on` in logmill.toml"
        );
        modules.iter_mut().for_each(|module| module.test.merge_sources());
    }
    let responses = TestResponses::default();
    for module in modules.iter_mut() {
        module.test.set_responses(responses.clone());
    }

    let queue = VecDeque::new();
    let now = ModuleTest::START;
    let mut run = Run { modules, is_fresh, responses, now, queue, line: 0, timers: 0 };
    for (line, step) in steps.lines.iter().take_while(|(line, _)| continues(*line)) {
        (run.line, run.timers) = (*line, 0);
        run.step(step).with_context(|| format!("{}, line {line}", steps.file.display()))?;
    }
    // The run with fresh instances may end early.
    if !is_fresh && let Some((line, name)) = run.responses.first_unused() {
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
                time.map_or(Ok(()), |target| self.advance_time(target))?;
                watermark.map_or(Ok(()), |target| self.advance_watermark(target))?;
            }
            Step::Respond(response) => self.responses.add(self.line, response.clone()),
            Step::ReadState(keys) => self.read_state(keys)?,
        }
        self.settle()
    }

    /// Stops at each time at which a timer becomes due, as if the time passed.
    fn advance_time(&mut self, target: Target) -> Result<()> {
        let until = target.time(self.now);
        ensure!(until >= self.now, "time cannot go back from {}", self.now.to_rfc3339());
        while self.now < until {
            let wakeups = self.modules.iter().filter_map(|module| module.test.next_wakeup());
            let now = wakeups.fold(until, Ord::min);
            self.now = now;
            self.modules.iter_mut().for_each(|module| module.test.advance_time(now));
            self.settle()?;
        }
        Ok(())
    }

    /// Moves the watermarks that follow no other module, in the order of the project file.
    fn advance_watermark(&mut self, target: Target) -> Result<()> {
        let mut watermarks = Vec::new();
        for (index, upstream) in self.upstream_watermarks().into_iter().enumerate() {
            let own = self.modules[index].test.watermark().filter(|_| upstream.is_none());
            watermarks.extend(own.map(|watermark| (index, watermark)));
        }
        let Some(lowest) = watermarks.iter().map(|(_, watermark)| *watermark).min() else {
            bail!("no module has a watermark of its own; set `event_time`, or use `advance_time`");
        };
        ensure!(
            target.time(lowest) >= lowest,
            "the watermark cannot go back from {}",
            lowest.to_rfc3339()
        );
        let origins: Vec<_> =
            self.modules.iter().map(|module| module.test.watermark_origin()).collect();
        let has_origin = watermarks.iter().any(|(index, _)| origins[*index].is_some());
        for (index, _) in watermarks {
            let Tested { module, test, records, .. } = &mut self.modules[index];
            // Its first records may be the outputs that this step has just caused.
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

    fn upstream_watermarks(&self) -> Vec<Option<Timestamp>> {
        let tests: Vec<_> = self.modules.iter().map(|module| &module.test).collect();
        tests.iter().map(|test| test.upstream_watermark(&tests)).collect()
    }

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

    /// Handles records, their outputs and timers until none is left. Due timers precede the next record, and
    /// a watermark follows the records that were written before it.
    fn settle(&mut self) -> Result<()> {
        loop {
            self.fire_timers()?;
            if let Some((topic, record, hops)) = self.queue.pop_front() {
                self.deliver(&topic, &record, hops)?;
                continue;
            }
            let upstream = self.upstream_watermarks();
            let mut followers = self.modules.iter_mut().zip(upstream);
            if !followers.any(|(module, to)| to.is_some_and(|to| module.test.advance_watermark(to)))
            {
                return Ok(());
            }
        }
    }

    fn deliver(&mut self, topic: &TopicName, record: &Record, hops: u8) -> Result<()> {
        for module in self.modules.iter_mut().filter(|module| module.test.reads(topic)) {
            let handle = |test: &mut ModuleTest| Ok(test.handle(topic, record.clone(), hops)?);
            let Some(mut result) = module.call(self.is_fresh, handle)? else { continue };
            module.take_failures(self.line, &mut result);
            module.records += 1;
            self.queue.extend(passed_on(&result));
            let all = &mut module.results.entry(self.line).or_default().records;
            all.attempts.extend(result.attempts);
            all.outputs.extend(result.outputs);
        }
        Ok(())
    }

    fn fire_timers(&mut self) -> Result<()> {
        for module in self.modules.iter_mut() {
            while let Some(mut fired) = module.call(self.is_fresh, |test| Ok(test.fire_timer()?))? {
                module.take_failures(self.line, &mut fired.result);
                self.timers += 1;
                ensure!(
                    self.timers <= TIMERS_MAX,
                    "more than {TIMERS_MAX} timers fired, the last being {:?} of {}; advance the clock in smaller steps, or check for a timer that sets itself again endlessly",
                    fired.timer.entry.name,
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

/// The outputs that their readers get. A consumer makes a dead letter of one that is just beyond the hop limit.
fn passed_on(result: &TestedRecord) -> impl Iterator<Item = (TopicName, Record, u8)> {
    result.outputs.iter().filter(|(.., hops)| *hops <= ModuleTest::HOPS_MAX + 1).cloned()
}

impl Tested {
    pub(super) fn new(module: Module, test: ModuleTest) -> Self {
        let (results, failures, time) = Default::default();
        Self {
            module,
            test,
            results,
            failures,
            records: 0,
            timers: 0,
            time,
            slowest: time,
            memory: 0,
        }
    }

    fn take_failures(&mut self, line: u64, result: &mut TestedRecord) {
        let mut failures = std::mem::take(&mut result.failures);
        failures.dedup();
        self.failures.extend(failures.into_iter().map(|failure| (line, failure)));
    }

    /// Measures the cost of `work`, which returns `None` if it has not called the module.
    fn call<T>(
        &mut self,
        is_fresh: bool,
        work: impl FnOnce(&mut ModuleTest) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        if is_fresh {
            self.test.restart();
        }
        let started = Instant::now();
        let result = work(&mut self.test)?;
        let time = started.elapsed();
        self.memory = self.memory.max(self.test.memory_bytes());
        // The first record also waits for `init`.
        if result.is_some() && self.records > 0 {
            self.time += time;
            self.slowest = self.slowest.max(time);
        }
        Ok(result)
    }
}
