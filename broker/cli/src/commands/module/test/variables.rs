//! Finds results that depend on a module's variables, for `logmill module test` and `logmill dev`.
//!
//! The first lines of a test run once on a single WebAssembly instance, and once with a *fresh*
//! instance for every call. A different result shows that the module keeps data in its instance's
//! memory, which a broker may discard at any time.

use std::cell::Cell;
use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use logmill_build::{Built, Project};
use serde::Serialize;

use super::prepare;
use super::run::{Instances, Tested, run};
use super::steps::Steps;
use crate::{Result, code_cache};

/// The number of initial lines that are always run with fresh instances.
const LINES_MIN: u64 = 5;
/// The most initial lines that are run with fresh instances. Fewer are if that takes longer than
/// [`TIME_MAX`].
const LINES_MAX: u64 = 100;
/// The time after which a run stops, once it has done [`LINES_MIN`] lines. A fresh instance of an
/// interpreter is slow, since it has to load its program.
const TIME_MAX: Duration = Duration::from_secs(1);

/// The first line of a file for which a module's result depends on its variables.
#[derive(Debug, Serialize)]
pub(crate) struct Finding {
    deployment: String,
    file: PathBuf,
    nondeterministic_line: u64,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { deployment, file, nondeterministic_line: line } = self;
        write!(
            f,
            "{deployment} is not deterministic: a fresh instance returns a different result on line {line} of {}; keep data in module state instead of in variables",
            file.display()
        )
    }
}

/// Returns the test of whether a run that starts now continues with a line.
pub(super) fn budget() -> impl Fn(u64) -> bool {
    let started = Instant::now();
    move |line| line <= LINES_MIN || (line <= LINES_MAX && started.elapsed() < TIME_MAX)
}

/// Compares the results of a reused instance with those of fresh ones, up to the line `last`.
pub(super) fn compare(used: &Tested, fresh: &Tested, steps: &Steps, last: u64) -> Option<Finding> {
    let lines = used.results.range(..=last).chain(fresh.results.range(..=last));
    let differs = |line: &u64| used.results.get(line) != fresh.results.get(line);
    Some(Finding {
        nondeterministic_line: lines.map(|(line, _)| *line).filter(differs).min()?,
        deployment: used.module.name.clone(),
        file: steps.file.clone(),
    })
}

/// Runs the start of a project's sample input and of its test file, and returns at most one finding
/// for each module. `components` has the build of each of the project's modules, in order.
pub(crate) async fn find(project: Project, components: Vec<Built>) -> Result<Vec<Finding>> {
    // Each file is checked even if the other has a mistake, which feeding or testing it reports.
    let files = [Steps::read_input(&project, LINES_MAX).await, Steps::read_test(&project)];
    let files = Vec::from_iter(files.into_iter().flatten().flatten());
    if files.is_empty() || components.is_empty() {
        return Ok(Vec::new());
    }

    let work = move || {
        let runtime = code_cache::runtime()?;
        let mut modules = Vec::new();
        for (module, component) in project.modules.into_iter().zip(components) {
            modules.push((module, runtime.compile(&component.content)?));
        }

        let mut findings = Vec::<Finding>::new();
        for steps in &files {
            let mut used = modules.iter().map(prepare).collect::<Result<Vec<_>>>()?;
            let mut fresh = modules.iter().map(prepare).collect::<Result<Vec<_>>>()?;
            let last = run_start(&mut used, steps, Instances::Reused, LINES_MAX);
            let last = run_start(&mut fresh, steps, Instances::Fresh, last);
            for (used, fresh) in used.iter().zip(&fresh) {
                if findings.iter().all(|finding| finding.deployment != used.module.name) {
                    findings.extend(compare(used, fresh, steps, last));
                }
            }
        }
        Ok(findings)
    };
    logmill_task::blocking(work).await?
}

/// Runs the lines up to `last` that the [`budget`] allows, and returns the last that it has begun.
/// A step that fails only ends the run, as does an HTTP call for which the file has no response.
fn run_start(modules: &mut [Tested], steps: &Steps, instances: Instances, last: u64) -> u64 {
    let (allows, begun) = (budget(), Cell::new(0));
    let continues = |line| {
        let begins = line <= last && allows(line);
        if begins {
            begun.set(line);
        }
        begins
    };
    drop(run(modules, steps, instances, continues));
    begun.get()
}
