//! `logmill plan` and `logmill apply`: bring a broker to the state that a project's `logmill.toml`
//! declares.
//!
//! `resources` turns the file into changes, and the broker checks them all in one dry run. `steps`
//! keeps those with an effect, `report` shows them, and `execute` applies them in one request. A
//! *step* creates, changes or deletes one resource, and a *plan* is the list of steps. To *prune*
//! is to delete the resources that the project owns but no longer declares.

mod execute;
mod report;
mod resources;
mod steps;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use itertools::Itertools as _;
use logmill_build::project::{Declarations, FILE};
use logmill_client::Admin;
use logmill_engine::clock::Clock;
use logmill_model::{EnvironmentName, World};
use logmill_wire::{Mode, ReplayState, ops};

use crate::commands::module::deploy::dry_run;
use crate::commands::replay;
use crate::confirm::ConfirmFlag;
use crate::project::{Builds, EnvironmentFlag};
use crate::quantity::parse_ms;
use crate::{Failure, Result, Session, terminal};
use resources::Desired;
use steps::{Changes, Options, Proposal, Step};

pub(crate) use resources::Live;

/// Show what `logmill apply` would change
///
/// Builds the project's modules, and compares each resource in its logmill.toml with the broker.
/// Changes nothing. Exits with 3 if there is anything to change.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill plan\n  logmill plan shop --env prod --check-last 1h")]
pub(crate) struct PlanArgs {
    #[command(flatten)]
    flags: Flags,
    /// Also check that a new cluster of this many shards would accept the project
    #[arg(long, value_name = "N")]
    shards: Option<u16>,
}

/// Create and change the resources that a project declares
///
/// Shows the plan, then applies it. Nothing changes unless the broker accepts the whole project and the
/// destructive steps are confirmed. Resources are changed in place, so they keep their records, positions
/// and secrets. A key that logmill.toml omits returns to its default, with a few exceptions such as
/// `paused` and `labels`. If interrupted, run it again.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill apply\n  logmill apply shop --env prod --prune --yes")]
pub(crate) struct Args {
    #[command(flatten)]
    flags: Flags,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

#[derive(Debug, clap::Args)]
struct Flags {
    /// Directory with a logmill.toml
    #[arg(default_value = ".")]
    dir: PathBuf,
    #[command(flatten)]
    environment: EnvironmentFlag,
    /// Delete the resources that this project and environment created and no longer declare
    #[arg(long)]
    prune: bool,
    /// Dry-run each changed consumer on the records of this period, e.g. 1h, and try it on the current
    /// state. Applying a change of outcomes needs confirmation
    #[arg(long, value_name = "D", value_parser = parse_ms)]
    check_last: Option<u64>,
}

impl Flags {
    /// Reads the project file, connects to the broker, and builds the project's modules.
    async fn load(&self, session: &mut Session) -> Result<(Admin, Desired)> {
        let environment = self.environment.name()?;
        let declarations = Declarations::load(&self.dir, environment.as_str())?;
        if declarations.project.is_none() {
            bail!(
                "{} has no `project`, which identifies the resources that it owns; add `project = \"NAME\"` as its first line",
                self.dir.join(FILE).display()
            );
        }
        // Connect first, since a first build takes long.
        let admin = session.admin().await?;
        let mut builds = Builds::default();
        let desired =
            Box::pin(Desired::load(&self.dir, &declarations, environment, &mut builds)).await?;
        Ok((admin, desired))
    }

    fn options(&self) -> Options {
        Options { prune: self.prune, check_last_ms: self.check_last, ..Options::default() }
    }
}

impl PlanArgs {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let (admin, desired) = self.flags.load(session).await?;
        let uploads = self.flags.check_last.is_some() || self.shards.is_some();
        let options = Options { uploads, shards: self.shards, ..self.flags.options() };
        let changes = Box::pin(plan(&admin, &desired, options)).await?;
        for step in &changes.steps {
            session.output.json(&report::step_json(step))?;
        }
        session.output.json(&report::summary_json(&changes))?;
        report::show_plan(&mut session.output, &changes)?;
        if changes.steps.is_empty() {
            return Ok(());
        }
        session.output.flush()?;
        Err(Failure::NegativeShown.into())
    }
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        // Elsewhere a closed stdout is a success, but here it leaves steps undone.
        match Box::pin(self.apply(session)).await {
            Err(error) if matches!(error.downcast_ref(), Some(Failure::StdoutClosed)) => {
                Err(anyhow!("stdout was closed before all steps were applied; apply again"))
            }
            result => result,
        }
    }

    async fn apply(self, session: &mut Session) -> Result<()> {
        let (admin, desired) = self.flags.load(session).await?;
        let options = Options { uploads: true, ..self.flags.options() };
        let changes = Box::pin(plan(&admin, &desired, options)).await?;

        let output = &mut session.output;
        report::show_plan(output, &changes)?;
        if let Some(consequences) = consequences(&changes) {
            self.confirm.require(&consequences)?;
        }

        if !changes.steps.is_empty() {
            output.text("")?;
            Box::pin(execute::run(output, &admin, &changes.steps)).await?;
            output.text(report::applied(&changes))?;
        }
        output.json(&report::summary_json(&changes))
    }
}

/// Applies a project to the broker of `logmill dev`, without showing a plan or prompting. Fails if
/// a step is destructive, unless `may_destroy` is set.
pub(crate) async fn develop(
    session: &mut Session,
    dir: &Path,
    declarations: &Declarations,
    environment: EnvironmentName,
    may_destroy: bool,
    builds: &mut Builds,
) -> Result<()> {
    let admin = session.admin().await?;
    let desired = Box::pin(Desired::load(dir, declarations, environment, builds)).await?;
    let options = Options { resumes_changed_modules: true, ..Options::default() };
    // An upload makes the broker compile, which can take a minute. Most mistakes are found without it.
    Box::pin(validate(&admin, &desired, options)).await?;
    let changes = Box::pin(plan(&admin, &desired, Options { uploads: true, ..options })).await?;
    match consequences(&changes) {
        Some(what) if may_destroy => terminal::note(&format!("this will {what}")),
        Some(what) => bail!("this would {what}; `logmill dev --yes` allows that"),
        None if changes.steps.is_empty() => session.output.text("nothing changed")?,
        None => {}
    }
    Box::pin(execute::run(&mut session.output, &admin, &changes.steps)).await
}

/// Returns all effects of the plan that need confirmation, as one phrase that starts with a verb,
/// or `None` if there are none.
fn consequences(changes: &Changes<'_>) -> Option<String> {
    let all = changes.steps.iter().flat_map(Step::consequences).join(", and ");
    (!all.is_empty()).then_some(all)
}

/// Returns the steps that would change anything, as [`validate`] does, and prints the plan's notes on
/// stderr.
async fn plan<'a>(admin: &Admin, desired: &'a Desired, options: Options) -> Result<Changes<'a>> {
    let changes = Box::pin(validate(admin, desired, options)).await?;
    for note in &changes.notes {
        terminal::note(&terminal::escaped(note));
    }
    Ok(changes)
}

/// Has the broker validate all declared resources in a dry run, and returns the steps that would
/// change anything.
async fn validate<'a>(
    admin: &Admin,
    desired: &'a Desired,
    options: Options,
) -> Result<Changes<'a>> {
    let live = Live::read(admin).await?;
    let Proposal { declared: mut proposed, deletions: mut undeclared } =
        steps::propose(desired, &live, options, Clock::machine().now())?;
    if options.uploads {
        execute::upload(admin, &proposed).await?;
    }
    if let Some(count) = options.shards {
        let changes = proposed.iter().map(|step| step.change.clone()).collect();
        let checked = admin
            .call(ops::CatalogApply { changes, mode: Mode::DryRun, shards: Some(count) })
            .await;
        checked
            .map_err(|error| steps::locate(&proposed, error))
            .with_context(|| format!("with --shards {count}"))?;
    }

    if options.prune {
        proposed.append(&mut undeclared);
    }
    let reports = match admin.apply(steps::changes(&proposed), Mode::DryRun).await {
        Ok(reports) => reports,
        Err(error) => {
            let may_prune = !undeclared.is_empty() && !error.is_retryable();
            let error = steps::locate(&proposed, error);
            // If the plan is valid with the deletions, an undeclared resource is in its way.
            proposed.append(&mut undeclared);
            if may_prune && admin.apply(steps::changes(&proposed), Mode::DryRun).await.is_ok() {
                bail!("{error:#}; the cause is no longer declared, so add --prune");
            }
            return Err(error);
        }
    };

    let mut changes = steps::decide(proposed, reports, undeclared)?;
    // The client's own token changes last, because it may lose the rights that the other steps need.
    changes.steps.sort_by_key(|step| execute::is_own_token(admin, step));
    if let Some(last_ms) = options.check_last_ms {
        replay_changed_consumers(admin, &mut changes.steps, last_ms).await?;
    }
    Ok(changes)
}

/// Dry-runs each consumer that a step changes on the records of the last `last_ms` milliseconds,
/// and stores the result in that step. Fails if a replay does not complete.
async fn replay_changed_consumers(
    admin: &Admin,
    steps: &mut [Step<'_>],
    last_ms: u64,
) -> Result<()> {
    for step in steps {
        let Some(resource) = step.resource else { continue };
        let Some(request) = resource.deploy() else { continue };
        // The setting `state` only says whether the deployment is paused.
        let is_changed = step.plan.changed.iter().any(|change| change.setting != "state");
        if request.world != Some(World::Consumer) || !is_changed {
            continue;
        }

        let replayed = Box::pin(dry_run(admin, request, last_ms)).await;
        step.replay = replayed.with_context(|| resource.to_string())?;
        if let Some(found) = &step.replay
            && found.state != ReplayState::Done
        {
            replay::check(found).with_context(|| resource.to_string())?;
        }
    }
    Ok(())
}
