//! `logmill module test`: runs modules on the input of their project, without a broker.
//!
//! Each *line* of the input or test file is a step, and its *result* is what a module did for it.
//! The results are compared with those in the module's file of expected results. The first lines
//! are then run again, to find results that depend on [variables].

mod run;
mod steps;
pub(crate) mod variables;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use itertools::Itertools as _;
use logmill_build::project::Module;
use logmill_engine::{ModuleTest, TestedRecord, TestedTimer};
use logmill_model::{FailureReason, HttpCall, HttpHeaderValue, TimeDomain, Timestamp, counted};
use logmill_wire::{BytesJson, StateJson, TracedVerdict};
use serde::Serialize;
use serde_json::{Value, json};

use super::deploy::Flags;
use crate::quantity::format_bytes;
use crate::record_json::OutputJson;
use crate::{Failure, Output, Result, Session, code_cache, project, terminal, usage};
use run::{Instances, LineResult, Tested};
use steps::Steps;

/// The maximum number of differing results that are shown per module, and likewise of failures.
const SHOWN_MAX: usize = 10;

/// Run a directory's modules on its input, and compare the results with the expected ones
///
/// Uses the real engine, but no broker. Time is virtual, so backoffs are instant. A test file, which
/// `test` in logmill.toml names, can also have records of several topics, advance the clocks,
/// respond to HTTP requests, and read the state. Prints the cost per record. Exits with 3 if a result
/// differs, or if a fresh instance returns a different result than one that has already processed records.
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

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let project = project::load(&self.dir)?;
        let Some(steps) = Steps::read(&project).await? else {
            return Err(usage(format!(
                "{} has no test input; add a line such as `input = {{ file = \"input.ndjson\", topic = \"SOURCE\" }}` to its logmill.toml",
                self.dir.display()
            )));
        };

        let mut modules = Vec::new();
        let mut builds = project::Builds::default();
        for module in project.modules {
            let component = builds.component(&module).await?;
            modules.push((module, component.content));
        }

        let work = move || -> Result<_> {
            let _progress = terminal::spinner("compiling and testing");
            let runtime = code_cache::runtime()?;
            let modules = modules
                .into_iter()
                .map(|(module, bytes)| Ok((module, runtime.compile(&bytes)?)))
                .collect::<Result<Vec<_>>>()?;
            let mut used = modules.iter().map(prepare).collect::<Result<Vec<_>>>()?;
            let mut fresh = modules.iter().map(prepare).collect::<Result<Vec<_>>>()?;
            let outcome = run::run(&mut used, &steps, Instances::Reused, |_| true)
                .and_then(|_| run::run(&mut fresh, &steps, Instances::Fresh, variables::budget()));
            Ok((used, fresh, steps, outcome))
        };
        let (used, fresh, steps, outcome) =
            logmill_task::blocking(work).await.context("the test was canceled")??;

        if outcome.is_err() || self.update {
            for tested in &used {
                show_failures(&mut session.output, tested, |_| true)?;
            }
        }
        let last_fresh = outcome?;

        let mut failed = Vec::new();
        for (used, fresh) in used.into_iter().zip(fresh) {
            let name = used.module.name.clone();
            let differences = check(&mut session.output, &used, self.update)?;
            if differences > 0 {
                failed.push(format!("{} of {name} differ", counted(differences as u64, "result")));
            }
            let finding = variables::compare(&used, &fresh, &steps, last_fresh);
            failed.extend(finding.as_ref().map(ToString::to_string));
        }
        if failed.is_empty() { Ok(()) } else { Err(Failure::Negative(failed.join("; ")).into()) }
    }
}

/// Sets up the test of a compiled module, with the settings of its project file.
fn prepare((module, compiled): &(Module, logmill_wasm::Module)) -> Result<Tested> {
    let request = Flags::default().request(module, compiled.description().digest)?;
    Ok(Tested::new(module.clone(), ModuleTest::new(&request, compiled.clone())?))
}

/// Compares a module's results with the expected ones, and prints the differences and the cost per
/// call. With `update`, overwrites the expected results instead. Returns the number of lines that
/// differ.
fn check(output: &mut Output, tested: &Tested, update: bool) -> Result<usize> {
    let Tested { module, results, records, timers, time, slowest, memory, .. } = tested;
    let limits = tested.test.limits();
    let deadline = Duration::from_millis(limits.deadline_ms);
    let used = format!("{} of {}", format_bytes(*memory), format_bytes(limits.memory_bytes));
    let name = &module.name;
    let found = results.iter().map(|(line, result)| (*line, ExpectedLine::new(*line, result)));
    let found: BTreeMap<u64, ExpectedLine<'_>> = found.collect();

    // The first call is not timed, since it includes the module's `init`.
    let timed_calls = (records + timers).saturating_sub(1);
    let each = time.checked_div(u32::try_from(timed_calls).unwrap_or(u32::MAX));
    let each = each.unwrap_or_default();
    let cost = format!("{each:.1?} each, at most {slowest:.1?} of {deadline:?}, memory {used}");
    let mut report = json!({
        "name": name, "records": records, "timers": timers, "us": each.as_micros() as u64,
        "slowest_us": slowest.as_micros() as u64, "memory_bytes": memory,
    });
    let mut records = counted(*records, "record");
    if *timers > 0 {
        records = format!("{records}, {}", counted(*timers, "timer"));
    }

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
    show_failures(output, tested, |line| differ.binary_search(&&line).is_ok())?;

    report["differences"] = differ.len().into();
    let same = found.iter().filter(|(line, result)| expected.get(line) == Some(result));
    let same = counted(same.count() as u64, "result");
    output.show(&report, format_args!("{name}: {records}, {same} as expected, {cost}"))?;
    Ok(differ.len())
}

/// Prints why attempts failed on the lines that `is_selected` accepts. Each cause appears once, and
/// traps and errors precede the retries and rejections that the module chose.
fn show_failures(
    output: &mut Output,
    tested: &Tested,
    is_selected: impl Fn(u64) -> bool,
) -> Result<()> {
    let name = &tested.module.name;
    let selected = tested.failures.iter().filter(|(line, _)| is_selected(*line));
    let mut failures: Vec<_> = selected.unique_by(|(_, failure)| failure.to_string()).collect();
    failures.sort_by_key(|(_, failure)| {
        matches!(failure.reason, FailureReason::Rejected | FailureReason::Retry)
    });
    for (line, failure) in failures.iter().take(SHOWN_MAX) {
        let (event, text) = match failure.reason {
            FailureReason::Rejected => {
                ("the module returned the verdict dead-letter", failure.detail.clone())
            }
            FailureReason::Retry => {
                ("the module returned the verdict retry", failure.detail.clone())
            }
            _ => ("an attempt failed", failure.to_string()),
        };
        output.text(format_args!("{name}, line {line}: {event}:"))?;
        output.indented(|output| output.lines(&text))?;
    }
    match failures.len().saturating_sub(SHOWN_MAX) {
        0 => Ok(()),
        more => {
            output.text(format_args!("{name}: {} not shown", counted(more as u64, "more failure")))
        }
    }
}

/// Reads the file of expected results, by the number of the input line that each belongs to.
fn expected(path: &Path) -> Result<BTreeMap<u64, Value>> {
    let text = std::fs::read(path).and_then(logmill_model::decode_text).with_context(|| {
        format!("cannot read {}; create it with `logmill module test DIR --update`", path.display())
    })?;
    let mut lines = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()) {
        let bad = || format!("{}, line {number}", path.display());
        let value: Value = serde_json::from_str(line).with_context(bad)?;
        let Some(input_line) = value["line"].as_u64() else { bail!("{} has no `line`", bad()) };
        if lines.insert(input_line, value).is_some() {
            bail!("{} is a second result for line {input_line}", bad());
        }
    }
    Ok(lines)
}

/// The result of one input line, in the JSON form of the file of expected results.
#[derive(Serialize)]
struct ExpectedLine<'a> {
    line: u64,
    #[serde(flatten)]
    records: ExpectedResult<'a>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    timers: Vec<ExpectedTimer<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<Vec<StateJson<'a>>>,
}

#[derive(Serialize)]
struct ExpectedTimer<'a> {
    key: BytesJson,
    name: &'a str,
    clock: TimeDomain,
    due_ts: Timestamp,
    #[serde(flatten)]
    result: ExpectedResult<'a>,
}

#[derive(Serialize)]
struct ExpectedResult<'a> {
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
    #[serde(skip_serializing_if = "Vec::is_empty")]
    calls: Vec<ExpectedCall<'a>>,
}

#[derive(Serialize)]
struct ExpectedCall<'a> {
    name: &'a str,
    method: &'a str,
    url: &'a str,
    headers: Vec<(&'a str, Value)>,
    body: BytesJson,
    safe: bool,
}

impl<'a> From<&'a HttpCall> for ExpectedCall<'a> {
    fn from(HttpCall { name, request, is_safe }: &'a HttpCall) -> Self {
        let headers = request.headers.iter().map(|(header, value)| {
            let value = match value {
                HttpHeaderValue::Text(text) => json!(BytesJson(text.clone())),
                HttpHeaderValue::Secret { prefix, name } => {
                    json!({"secret": name, "prefix": prefix})
                }
            };
            (header.as_str(), value)
        });
        Self {
            name,
            method: &request.method,
            url: &request.url,
            headers: headers.collect(),
            body: BytesJson(request.body.clone()),
            safe: *is_safe,
        }
    }
}

impl<'a> ExpectedLine<'a> {
    fn new(line: u64, LineResult { records, timers, state }: &'a LineResult) -> Self {
        let timers = timers.iter().map(|TestedTimer { timer, result }| ExpectedTimer {
            key: BytesJson(timer.key.clone()),
            name: &timer.entry.name,
            clock: timer.domain,
            due_ts: timer.at,
            result: result.into(),
        });
        let state = state.as_ref().map(|values| values.iter().map(StateJson::exact).collect());
        Self { line, records: records.into(), timers: timers.collect(), state }
    }
}

impl<'a> From<&'a TestedRecord> for ExpectedResult<'a> {
    fn from(TestedRecord { attempts, outputs, .. }: &'a TestedRecord) -> Self {
        let attempts = attempts.iter().map(|attempt| ExpectedAttempt {
            verdict: attempt.verdict,
            reason: attempt.reason.as_deref(),
            after_ms: attempt.after_ms,
            calls: attempt.calls.iter().map(ExpectedCall::from).collect(),
        });
        let outputs = outputs.iter().map(|(topic, record, _)| OutputJson::new(topic, record));
        Self { attempts: attempts.collect(), outputs: outputs.collect() }
    }
}
