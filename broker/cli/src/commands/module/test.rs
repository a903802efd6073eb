//! `logmill module test`: runs modules on the input of their project, without a broker.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use logmill_build::project::Module;
use logmill_engine::{ModuleTest, TestedRecord};
use logmill_model::{Record, TopicName};
use logmill_wasm::{Runtime, Settings};
use logmill_wire::TracedVerdict;
use serde::Serialize;
use serde_json::{Value, json};

use super::deploy::Flags;
use crate::input::{Line, Records};
use crate::project::{self, ProjectInput};
use crate::quantity::{counted, format_bytes};
use crate::record_json::OutputJson;
use crate::{Failure, Output, Result, Session, usage};

/// Maximum differences shown per module.
const SHOWN_MAX: usize = 10;
/// Maximum input lines that are also processed by a fresh instance, to check determinism.
const FRESH_MAX: u64 = 100;

/// Run a directory's modules on its input, and compare the results with the expected ones
///
/// Uses the real engine, but no broker. Time is virtual, so backoffs are instant. Prints the cost
/// per record. Exits with 3 if a result differs, or if a fresh instance returns a different result
/// than one that has already processed records.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  logmill module test greeter\n  logmill module test greeter --update"
)]
pub(crate) struct Args {
    /// Module directory
    dir: PathBuf,
    /// Overwrite the expected results with the actual ones
    #[arg(long)]
    update: bool,
}

/// A module under test, and its result for each input line.
struct Tested {
    module: Module,
    test: ModuleTest,
    results: BTreeMap<u64, TestedRecord>,
    records: u64,
    time: Duration,
    slowest: Duration,
    /// Peak memory usage of the instance, in bytes.
    memory: u64,
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let project = project::load(&self.dir)?;
        let Some(input) = project.input.as_ref().map(ProjectInput::new).transpose()? else {
            return Err(usage(format!(
                "{} has no test input; add a line such as `input = {{ file = \"input.ndjson\", topic = \"in\" }}` to its logmill.toml",
                self.dir.display()
            )));
        };
        let lines = Records::open(&input.file, input.mapping)?.read_all().await;
        let lines = lines.with_context(|| input.file.display().to_string())?;
        let mut modules = Vec::new();
        for module in project.modules {
            let component = project::component(&module).await?;
            modules.push((module, component.bytes));
        }
        let topic = input.topic;
        let work = move || -> Result<_> {
            let runtime = Runtime::new(Settings::default())?;
            let prepare = |(module, bytes): &(Module, Vec<u8>)| prepare(&runtime, module, bytes);
            let mut used = modules.iter().map(prepare).collect::<Result<Vec<_>>>()?;
            if !used.iter().any(|tested| tested.test.on().contains(&topic)) {
                bail!(
                    "no module reads {topic}, the topic of the input; correct `input` or `on` in logmill.toml"
                );
            }
            lines.iter().try_for_each(|line| handle(&mut used, &topic, line, false))?;
            let mut fresh = modules.iter().map(prepare).collect::<Result<Vec<_>>>()?;
            let mut few = lines.iter().take_while(|line| line.number <= FRESH_MAX);
            few.try_for_each(|line| handle(&mut fresh, &topic, line, true))?;
            Ok((used, fresh))
        };
        let (used, fresh) =
            tokio::task::spawn_blocking(work).await.context("the test was canceled")??;
        let mut failed = Vec::new();
        for (used, fresh) in used.into_iter().zip(fresh) {
            let name = used.module.name.clone();
            let differences = check(&mut session.output, &used, self.update)?;
            if differences > 0 {
                failed.push(format!("{} of {name} differ", counted(differences as u64, "result")));
            }
            let same =
                |(line, result): (&u64, &TestedRecord)| fresh.results.get(line) == Some(result);
            if let Some((line, _)) = used.results.range(..=FRESH_MAX).find(|entry| !same(*entry)) {
                failed.push(format!(
                    "{name} is not deterministic: a fresh instance returns a different result on line {line}; keep data in module state instead of instance memory"
                ));
            }
        }
        match failed.is_empty() {
            true => Ok(()),
            false => Err(Failure::Negative(failed.join("; ")).into()),
        }
    }
}

fn prepare(runtime: &Runtime, module: &Module, bytes: &[u8]) -> Result<Tested> {
    let compiled = runtime.compile(bytes)?;
    let request = Flags::default().request(module, compiled.description().digest)?;
    let test = ModuleTest::new(&request, compiled)?;
    let (results, time) = Default::default();
    Ok(Tested { module: module.clone(), test, results, records: 0, time, slowest: time, memory: 0 })
}

/// Passes a line through all modules that read its topic, then through those that read their
/// outputs.
fn handle(modules: &mut [Tested], topic: &TopicName, line: &Line, is_fresh: bool) -> Result<()> {
    let mut next = VecDeque::from([(topic.clone(), line.record.clone(), 0)]);
    while let Some((topic, record, hops)) = next.pop_front() {
        for module in modules.iter_mut().filter(|tested| tested.test.on().contains(&topic)) {
            if is_fresh {
                module.test.restart();
            }
            let result = module.handle(&topic, record.clone(), hops)?;
            let outputs = result.outputs.iter().filter(|(.., hops)| *hops <= ModuleTest::HOPS_MAX);
            next.extend(outputs.cloned());
            let all = module.results.entry(line.number).or_default();
            all.attempts.extend(result.attempts);
            all.outputs.extend(result.outputs);
        }
    }
    Ok(())
}

impl Tested {
    fn handle(&mut self, topic: &TopicName, record: Record, hops: u8) -> Result<TestedRecord> {
        let started = Instant::now();
        let result = self.test.handle(topic, record, hops)?;
        let time = started.elapsed();
        self.records += 1;
        self.memory = self.memory.max(self.test.memory_bytes());
        // The first record also waits for `init`.
        if self.records > 1 {
            self.time += time;
            self.slowest = self.slowest.max(time);
        }
        Ok(result)
    }
}

/// Compares the results of a module with the expected ones, or stores them. Returns how many lines differ.
fn check(output: &mut Output, tested: &Tested, update: bool) -> Result<usize> {
    let Tested { module, results, records, time, slowest, memory, .. } = tested;
    let limits = tested.test.limits();
    let deadline = Duration::from_millis(limits.deadline_ms);
    let used = format!("{} of {}", format_bytes(*memory), format_bytes(limits.memory_bytes));
    let name = &module.name;
    let found = results.iter().map(|(line, result)| (*line, ExpectedLine::new(*line, result)));
    let found: BTreeMap<u64, ExpectedLine<'_>> = found.collect();
    let each = time.checked_div(u32::try_from(records.saturating_sub(1)).unwrap_or(u32::MAX));
    let each = each.unwrap_or_default();
    let cost = format!("{each:.1?} each, at most {slowest:.1?} of {deadline:?}, memory {used}");
    let mut report = json!({
        "name": name, "records": records, "us": each.as_micros() as u64,
        "slowest_us": slowest.as_micros() as u64, "memory_bytes": memory,
    });
    let records = counted(*records, "record");
    let Some(path) = &module.expect else {
        let hint = "to check its results, add `[expect]` with `file = \"expected.ndjson\"` to logmill.toml, and run this with --update";
        output.show(&report, format_args!("{name}: {records}, {cost}; {hint}"))?;
        return Ok(0);
    };
    if update {
        let lines = found.values().map(serde_json::to_string).collect::<Result<Vec<_>, _>>()?;
        let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
        output.text(format_args!("{name}: wrote {}", path.display()))?;
        return Ok(0);
    }
    let found = found.into_iter().map(|(line, result)| Ok((line, serde_json::to_value(result)?)));
    let found = found.collect::<Result<BTreeMap<_, Value>>>()?;
    let expected = expected(path)?;
    let lines = found.keys().chain(expected.keys()).collect::<std::collections::BTreeSet<_>>();
    let differ: Vec<_> =
        lines.into_iter().filter(|line| found.get(*line) != expected.get(*line)).collect();
    for line in differ.iter().take(SHOWN_MAX) {
        let shown = |result: Option<&Value>| {
            result.map_or_else(|| "no result".to_owned(), Value::to_string)
        };
        output.text(format_args!("{name}, line {line}:"))?;
        output.text(format_args!("  - {}", shown(expected.get(*line))))?;
        output.text(format_args!("  + {}", shown(found.get(*line))))?;
    }
    report["differences"] = differ.len().into();
    let same = found.iter().filter(|(line, result)| expected.get(line) == Some(result));
    let same = counted(same.count() as u64, "result");
    output.show(&report, format_args!("{name}: {records}, {same} as expected, {cost}"))?;
    Ok(differ.len())
}

fn expected(path: &Path) -> Result<BTreeMap<u64, Value>> {
    let text = std::fs::read(path).and_then(logmill_model::decode_text).with_context(|| {
        format!("cannot read {}; create it with `logmill module test DIR --update`", path.display())
    })?;
    let mut lines = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines()) {
        let bad = || format!("{}, line {number}", path.display());
        let value: Value = serde_json::from_str(line).with_context(bad)?;
        let Some(input_line) = value["line"].as_u64() else { bail!("{} has no `line`", bad()) };
        lines.insert(input_line, value);
    }
    Ok(lines)
}

/// A line of the file of expected results.
#[derive(Serialize)]
struct ExpectedLine<'a> {
    line: u64,
    attempts: Vec<ExpectedAttempt<'a>>,
    outputs: Vec<OutputJson<'a>>,
}

#[derive(Serialize)]
struct ExpectedAttempt<'a> {
    verdict: TracedVerdict,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    after_ms: Option<u64>,
}

impl<'a> ExpectedLine<'a> {
    fn new(line: u64, TestedRecord { attempts, outputs }: &'a TestedRecord) -> Self {
        let attempts = attempts.iter().map(|attempt| ExpectedAttempt {
            verdict: attempt.verdict,
            reason: attempt.reason.as_deref(),
            after_ms: attempt.after_ms,
        });
        let outputs = outputs.iter().map(|(topic, record, _)| OutputJson::new(topic, record));
        Self { line, attempts: attempts.collect(), outputs: outputs.collect() }
    }
}
