//! `logmill module check`: builds and compiles modules without a broker, to find out whether a
//! broker would accept them.

use std::path::PathBuf;

use anyhow::Context as _;
use itertools::Itertools as _;
use logmill_build::Built;
use logmill_model::{World, is_default};
use logmill_wasm::Runtime;
use serde::Serialize;

use crate::project;
use crate::quantity::format_bytes;
use crate::{Failure, Result, Session, code_cache};

/// Check whether the broker would accept a module
///
/// Needs no broker, and checks the component but not the deployment's settings. Exits with 3 if the
/// module would be rejected.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  logmill module check greeter\n  logmill module check greeter.wasm"
)]
pub(crate) struct Args {
    /// Module directory or component
    #[arg(value_name = "DIR|FILE.wasm")]
    path: PathBuf,
}

/// The result of checking one module, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Finding {
    name: String,
    path: PathBuf,
    bytes: u64,
    digest: String,
    accepted: bool,
    /// The reason why a broker would reject the module.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    exports: Vec<World>,
    #[serde(skip_serializing_if = "is_default")]
    is_stream: bool,
    imports: Vec<String>,
    /// The compile time in milliseconds: 0 if the compiled code was cached, and `None` if the
    /// module is rejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    compile_ms: Option<u64>,
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let mut rejection = None;
        let runtime = code_cache::runtime()?;
        let mut builds = project::Builds::default();
        for module in project::load(&self.path)?.modules {
            let component = builds.component(&module).await?;
            let runtime = runtime.clone();
            let work = move || examine(&runtime, module.name, component);
            let finding = logmill_task::blocking(work).await.context("the check was canceled")?;
            session.output.json(&finding)?;
            show(session, &finding)?;

            // All modules are checked, and the first rejection is the command's error.
            let Finding { name, reason, .. } = finding;
            if rejection.is_none()
                && let Some(reason) = reason
            {
                rejection = Some(format!("{name} would be rejected: {reason}"));
            }
        }
        match rejection {
            Some(rejection) => Err(Failure::Negative(rejection).into()),
            None => Ok(()),
        }
    }
}

/// Compiles a built component as a broker would, and describes the result. Blocks the thread.
fn examine(runtime: &Runtime, name: String, component: Built) -> Finding {
    let (module, reason) = match runtime.compile(&component.content) {
        Ok(module) => (Some(module), None),
        Err(error) => (None, Some(error.to_string())),
    };
    let module = module.as_ref().map(|module| module.description());
    Finding {
        name,
        path: component.path,
        bytes: component.bytes,
        digest: component.digest,
        accepted: module.is_some(),
        reason,
        exports: module.map(|module| module.worlds.clone()).unwrap_or_default(),
        is_stream: module.is_some_and(|module| module.is_stream),
        imports: module.map(|module| module.imports.clone()).unwrap_or_default(),
        compile_ms: module.map(|module| module.compile_ms),
    }
}

/// Prints an accepted module's properties as text. Prints nothing for a rejected one.
fn show(session: &mut Session, finding: &Finding) -> Result<()> {
    let Some(compile_ms) = finding.compile_ms else { return Ok(()) };
    let imports =
        if finding.imports.is_empty() { "nothing".to_owned() } else { finding.imports.join(", ") };
    let timers = if finding.is_stream { ", timers (a stream module)" } else { "" };
    let output = &mut session.output;
    output.text(format_args!("{}: {}", finding.name, finding.path.display()))?;
    output.text(format_args!("  size      {}", format_bytes(finding.bytes)))?;
    output.text(format_args!("  digest    {}", finding.digest))?;
    output.text(format_args!("  exports   {}{timers}", finding.exports.iter().join(", ")))?;
    output.text(format_args!("  imports   {imports}"))?;
    match compile_ms {
        0 => output.text("  compiled  earlier (cached)"),
        _ => output.text(format_args!("  compiled  in {compile_ms} ms")),
    }
}
