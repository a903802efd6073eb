//! Runs a project for `logmill dev`: applies it, *feeds* its sample input to its topic, and shows
//! what its modules do.
//!
//! A mistake in the project does not end the command. It is reported, and the project is applied again
//! once a file changes.

use std::collections::HashSet;
use std::fs::File;
use std::path::PathBuf;

use anyhow::Context as _;
use logmill_build::project::Declarations;
use logmill_build::{Built, Project};
use logmill_client::{Client, Error, ErrorCode};
use logmill_engine::clock::Clock;
use logmill_model::{DeploymentName, EnvironmentName, Timestamp, counted};
use logmill_task::TaskSet;
use logmill_wire::BrokerStatus;
use tokio::sync::mpsc;

use super::screen::Screen;
use super::sources::{self, Event};
use super::watch::Scope;
use crate::commands::apply;
use crate::commands::module::test::variables::{self, Finding};
use crate::commands::produce::{Sent, send_all};
use crate::error::message;
use crate::input::Records;
use crate::project::{Builds, ProjectInput};
use crate::{Output, Result, Session, terminal};

/// The maximum number of events that wait for the main loop.
const EVENTS_MAX: usize = 64;

/// A project that is being developed.
pub(super) struct Development {
    pub(super) dir: PathBuf,
    pub(super) environment: EnvironmentName,
    /// Whether changes that destroy data are applied. If false, they are an error.
    pub(super) may_destroy: bool,
}

impl Development {
    /// Fails if the directory has no project file, so that a wrong path starts nothing. A mistake
    /// within that file is reported once the broker runs.
    pub(super) fn require_file(&self) -> Result<()> {
        match Declarations::load(&self.dir, self.environment.as_str()) {
            Err(error @ logmill_build::Error::NoProjectFile { .. }) => Err(error.into()),
            _ => Ok(()),
        }
    }
}

/// The state of the main loop.
struct Running {
    project: Development,
    client: Client,
    /// When the command started. Earlier attempts, in the data of `--data`, are not shown.
    started: Timestamp,
    scope: Scope,
    screen: Screen,
    /// The modules that the project file declared when it was last valid.
    modules: Vec<DeploymentName>,
    /// The sample input that the project file declared when it was last applied.
    input: Option<ProjectInput>,
    /// Whether the input has been fed. Only the first time is automatic.
    is_fed: bool,
    /// The modules that have a task in `followers`.
    followed: HashSet<DeploymentName>,
    /// For each deployed module, the task that reports its log and its attempts. A task returns the
    /// module's name and the error that has ended it.
    followers: TaskSet<(DeploymentName, Result<()>)>,
    /// The search for results that depend on variables. It has at most one task, since that cannot be
    /// interrupted.
    check: TaskSet<Result<Vec<Finding>>>,
    /// The applied project and its components, while their check has not begun.
    unchecked: Option<(Project, Vec<Built>)>,
    events: mpsc::Sender<Event>,
}

/// Applies the project, feeds it and shows what its modules do. Returns only if the broker or stdout
/// fails.
pub(super) async fn run(session: &mut Session, project: Development) -> Result<()> {
    let client = session.client().await?;
    // Watching starts before the first build, so that an edit during that build is noticed.
    let (scope, watched) = Scope::new(project.dir.canonicalize()?);
    let (sender, mut events) = mpsc::channel(EVENTS_MAX);
    let mut running = Running {
        project,
        client: client.clone(),
        started: Clock::machine().now(),
        scope,
        screen: Screen::new(),
        modules: Vec::new(),
        input: None,
        is_fed: false,
        followed: HashSet::new(),
        followers: TaskSet::new("dev"),
        check: TaskSet::new("dev"),
        unchecked: None,
        events: sender.clone(),
    };
    Box::pin(running.apply(session)).await?;

    let mut tasks = TaskSet::new("dev");
    tasks.spawn(sources::poll_status(client.admin(), sender.clone()));
    tasks.spawn(sources::watch_files(watched, sender.clone()));
    drop(logmill_task::blocking(move || sources::read_keys(&sender)));

    loop {
        if events.is_empty() {
            session.output.flush()?;
        }
        if running.check.is_empty()
            && let Some((project, components)) = running.unchecked.take()
        {
            running.check.spawn(variables::find(project, components));
        }
        tokio::select! {
            Some(found) = running.check.join_next() => running.show_findings(&mut session.output, found?)?,
            Some(event) = events.recv() => Box::pin(running.handle(session, event)).await?,
            Some(ended) = running.followers.join_next() => {
                let (name, result) = ended?;
                running.stop_following(&name, result)?;
            }
            // These tasks end only if they fail.
            Some(failed) = tasks.join_next() => return failed?,
        }
    }
}

impl Running {
    async fn handle(&mut self, session: &mut Session, event: Event) -> Result<()> {
        let output = &mut session.output;
        match event {
            Event::Logged(name, lines) => self.screen.show_log(output, &name, &lines),
            Event::Decided(name, decisions) => {
                self.screen.show_decisions(output, &name, &decisions)
            }
            Event::Status(status) => self.show_status(output, &status),
            Event::Changed => self.apply(session).await,
            Event::Feed => {
                self.feed(output).await?;
                output.flush()?;
                self.screen.repeat_error();
                Ok(())
            }
        }
    }

    /// Applies the project, and feeds its input unless that has happened before. Reports a mistake in
    /// the project instead of returning it.
    async fn apply(&mut self, session: &mut Session) -> Result<()> {
        let started = Scope::now();
        let mut builds = Builds::default();
        let result = Box::pin(self.build_and_deploy(session, &mut builds)).await;
        self.scope.update(builds.inputs, started, result.is_ok());

        let output = &mut session.output;
        output.flush()?;
        if let Err(error) = result {
            self.screen.set_error(describe(error)?);
            return Ok(());
        }
        self.screen.clear_error();
        if self.is_fed {
            output.text("type r and Enter to feed the input again")
        } else {
            self.feed(output).await
        }
    }

    /// Reads the project file, checks its input, builds its modules, and applies it.
    async fn build_and_deploy(&mut self, session: &mut Session, builds: &mut Builds) -> Result<()> {
        let Development { dir, environment, may_destroy } = &self.project;
        let declarations = Declarations::load(dir, environment.as_str())?;
        self.modules = declarations.modules.iter().map(|module| module.name.clone()).collect();

        let project = Project::new(dir, &declarations);
        let input = project.input.as_ref().map(ProjectInput::new).transpose()?;
        if let Some(ProjectInput { file, .. }) = &input {
            builds.inputs.paths.insert(std::path::absolute(file)?);
            File::open(file)
                .with_context(|| format!("cannot read the input {}", file.display()))?;
        }

        let environment = environment.clone();
        apply::develop(session, dir, &declarations, environment, *may_destroy, builds).await?;
        self.input = input;

        let mut components = Vec::new();
        for module in &project.modules {
            components.push(builds.component(module).await?);
        }
        self.unchecked = Some((project, components));
        Ok(())
    }

    /// Shows the results that depend on variables, unless a later version has been applied meanwhile.
    fn show_findings(&self, output: &mut Output, found: Result<Vec<Finding>>) -> Result<()> {
        match found {
            _ if self.unchecked.is_some() => {}
            Ok(findings) => {
                findings.iter().try_for_each(|finding| output.show(finding, finding))?
            }
            Err(error) => terminal::note(&format!(
                "cannot check whether the results depend on variables: {}",
                describe(error)?
            )),
        }
        Ok(())
    }

    /// Feeds the project's sample input, if it has one. Reports a mistake in that input instead of
    /// returning it.
    async fn feed(&mut self, output: &mut Output) -> Result<()> {
        let Some(input) = &self.input else { return Ok(()) };
        // A feed that fails may have produced some records, so it is not repeated unasked.
        self.is_fed = true;
        if let Err(error) = produce(output, &self.client, input).await {
            terminal::note(&format!("error: {}", describe(error)?));
            terminal::note("correct the input, then type r and Enter to feed it again");
        }
        Ok(())
    }

    /// Shows what has changed about the project's modules, and starts to follow new ones.
    fn show_status(&mut self, output: &mut Output, status: &BrokerStatus) -> Result<()> {
        self.screen.show_summary(output)?;
        let problems = status.problems();
        for deployment in &status.deployments {
            if self.modules.contains(&deployment.name) {
                self.screen.show_module(output, deployment, &problems)?;
                self.follow(&deployment.name);
            }
        }
        Ok(())
    }

    /// Starts the task that reports a module's log and attempts, unless it is running.
    fn follow(&mut self, name: &DeploymentName) {
        if !self.followed.insert(name.clone()) {
            return;
        }
        let admin = self.client.admin();
        let log = sources::follow_log(admin.clone(), name.clone(), self.events.clone());
        let decisions =
            sources::follow_decisions(admin, name.clone(), self.started, self.events.clone());
        let name = name.clone();
        self.followers.spawn(async move {
            let ended = tokio::try_join!(Box::pin(log), Box::pin(decisions));
            (name, ended.map(|_| ()))
        });
    }

    /// Handles the end of a module's task. It is no error if the user has deleted the module, which
    /// is followed again once it is back.
    fn stop_following(&mut self, name: &DeploymentName, result: Result<()>) -> Result<()> {
        self.followed.remove(name);
        let Err(error) = result else { return Ok(()) };
        match error.downcast_ref().and_then(Error::code) {
            Some(ErrorCode::UnknownDeployment | ErrorCode::UnknownTopic) => Ok(()),
            _ => Err(error),
        }
    }
}

/// Produces all records of a sample input, and reports their number.
async fn produce(output: &mut Output, client: &Client, input: &ProjectInput) -> Result<()> {
    let ProjectInput { topic, file, mapping } = input;
    let records = Records::open(file, mapping.clone())?;
    let producer = client.producer(topic.clone()).await?;
    let Sent { records, misses, .. } = send_all(&producer, None, records, &mut |_| {}).await?;

    let missing = misses.pointers();
    output.json(&serde_json::json!({"topic": topic, "records": records, "missing": missing}))?;
    misses.sentences().try_for_each(|line| output.text(line))?;
    let records = counted(records, "record");
    output.text(format_args!("fed {records} to {topic}; type r and Enter to feed them again"))
}

/// Returns the message of an error that the command survives. An error without one, such as a closed
/// stdout, ends the command.
fn describe(error: anyhow::Error) -> Result<String> {
    message(&error).ok_or(error)
}
