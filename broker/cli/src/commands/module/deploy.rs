//! `logmill module deploy`: deploys the modules of a directory, or a single *component* (a built
//! `.wasm` file).
//!
//! A *project file* is a `logmill.toml`, and a module's *world* is its kind: consumer, router or
//! filter. With `--check-last`, the new version is first *replayed*: it runs on recent records
//! without effects, and its outcomes are compared with the active version's.

mod settings;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::bail;
use logmill_build::Built;
use logmill_build::project::Module;
use logmill_client::{Admin, Error, ErrorCode};
use logmill_model::{DeploymentName, StartPosition, TopicName, counted};
use logmill_wire::{
    DeployRequest, Deployed, Impact, ReplayBaseline, ReplayDescription, ReplayRequest, ReplayState,
    SettingChange, ops,
};

use crate::commands::replay;
use crate::confirm::ConfirmFlag;
use crate::error::exit_code;
use crate::project::{self, EnvironmentFlag};
use crate::terminal::{self, escaped};
use crate::{Failure, Result, Session, usage};

pub(crate) use settings::Flags;

/// The number of characters of a setting's value that are shown before it is truncated.
const VALUE_CHARS_MAX: usize = 60;

/// Deploy a module or a new version of it
///
/// Settings come from flags, then logmill.toml, then the previous version, then the defaults.
/// A setting that is removed from logmill.toml returns to its default.
/// --config and --remove-config change single values; --on and --out replace the whole list. Deploying the
/// same module with the same settings creates no new version. A new version resumes a paused deployment,
/// unless it is deployed with --paused. To also create the topics, queues and other resources of
/// logmill.toml, use `logmill apply`. An option for consumers also applies to stream modules.
#[derive(Debug, clap::Args)]
#[command(
    override_usage = "logmill module deploy [OPTIONS] [NAME] <DIR|FILE.wasm>",
    after_help = "Example:\n  logmill module deploy examples/github-triage\n  \
        logmill module deploy triage triage.wasm --on issues --out alerts --max-attempts 3"
)]
pub(crate) struct Args {
    /// Deployment name [default: the module's name], then a module directory or a component
    #[arg(num_args = 0..=2, value_name = "NAME] [DIR|FILE.wasm")]
    words: Vec<String>,
    #[command(flatten)]
    environment: EnvironmentFlag,
    #[command(flatten)]
    flags: Flags,
}

/// The command's arguments, with its positional words resolved to a deployment name and a path.
struct Plan {
    name: Option<String>,
    path: PathBuf,
    flags: Flags,
}

impl Args {
    fn plan(mut self) -> Result<Plan> {
        let mut words = self.words;
        if took_path(&words, &self.flags.on) {
            words.extend(self.flags.on.pop());
        }
        let Some(path) = words.pop() else {
            return Err(usage("nothing to deploy; give a module directory or a .wasm file"));
        };
        Ok(Plan { name: words.pop(), path: path.into(), flags: self.flags })
    }

    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let environment = self.environment.clone();
        let plan = self.plan()?;
        let project = project::load_environment(&plan.path, environment.name()?.as_str())?;
        let path = plan.path.display();
        if environment.env.is_some()
            && !project.modules.iter().all(|module| module.has_project_file)
        {
            return Err(usage(format!("{path} has no logmill.toml; remove --env")));
        }

        if project.has_other_resources {
            terminal::note(&format!(
                "this deploys only modules; `logmill apply {path}` also creates the other resources of logmill.toml"
            ));
        }
        deploy_all(session, select(project.modules, &plan)?, &plan.flags).await
    }
}

/// Builds and deploys modules, and prints the results.
async fn deploy_all(session: &mut Session, modules: Vec<Module>, flags: &Flags) -> Result<()> {
    // Connect first, since a first build takes long.
    let admin = session.admin().await?;
    // Build all before deploying the first, so that an error leaves nothing half deployed.
    let mut ready = Vec::with_capacity(modules.len());
    let mut builds = project::Builds::default();
    for module in modules {
        let component = builds.component(&module).await?;
        check_fit(flags, &module, &component)?;
        ready.push((module, component));
    }

    let all: Vec<_> = ready.iter().map(|(module, _)| module.name.clone()).collect();
    for (index, (module, component)) in ready.into_iter().enumerate() {
        let request = request(&admin, &module, component, flags).await?;
        let has_note = request.note.is_some();
        let inherits_hosts = module.has_project_file && request.patch.allow_http.is_none();
        let deployed = match flags.check_last {
            Some(last_ms) => {
                check_last(session, &admin, &request, last_ms, flags.yes).await?;
                deploy_unconfirmed(&admin, request).await?
            }
            None => deploy_confirmed(&admin, request, ConfirmFlag { yes: flags.yes })
                .await
                .map_err(|error| with_following(error, &all[index + 1..]))?,
        };
        session.output.show_lines(&deployed, summary(&deployed, "deployed"))?;
        if has_note && deployed.previous_version == Some(deployed.version) {
            terminal::note("the note was not saved, since there is no new version");
        }
        if inherits_hosts && deployed.previous_version.is_some() {
            report_inherited_hosts(&admin, &deployed.name).await?;
        }
    }
    Ok(())
}

/// If `error` reports a missing `--yes`, adds a warning that this flag would also confirm the
/// destructive effects of deploying the modules that are `following`. Returns any other error
/// unchanged.
fn with_following(error: anyhow::Error, following: &[String]) -> anyhow::Error {
    let is_declined = matches!(error.downcast_ref(), Some(Failure::Declined));
    if following.is_empty() || is_declined || exit_code(&error) != 2 {
        return error;
    }
    let following = following.join(", ");
    usage(format!("{error}; that also confirms any losses of the modules that follow: {following}"))
}

/// Prints a note if the deployment may still send HTTP requests to hosts that it inherited from its
/// previous version, and that the project file does not show.
async fn report_inherited_hosts(admin: &Admin, name: &DeploymentName) -> Result<()> {
    let hosts = admin.deployment(name.clone()).await?.settings.http().hosts.join(", ");
    if !hosts.is_empty() {
        terminal::note(&format!(
            "{name} keeps its HTTP access to {hosts}; `allow_http = []` in logmill.toml removes it"
        ));
    }
    Ok(())
}

/// Deploys, prompting for confirmation if the broker requires it.
pub(crate) async fn deploy_confirmed(
    admin: &Admin,
    request: DeployRequest,
    confirm: ConfirmFlag,
) -> Result<Deployed> {
    confirm.deploy(admin, ops::ModuleDeploy(Box::new(request))).await
}

/// Deploys after `--check-last`, and fails if the broker requires a confirmation. With that flag,
/// `--yes` accepts changed outcomes, so it cannot also confirm a destructive effect that the user
/// has not seen.
async fn deploy_unconfirmed(admin: &Admin, request: DeployRequest) -> Result<Deployed> {
    match admin.deploy(request).await {
        Err(Error::Rejected { code: ErrorCode::ConfirmationRequired, impacts, .. }) => {
            let consequence = Impact::join(&impacts);
            Err(usage(format!(
                "this would {consequence}; to confirm, deploy with --yes and without --check-last"
            )))
        }
        result => Ok(result?),
    }
}

/// Whether `--on`, which consumes all words up to the next flag, also consumed the module's path as
/// its last value. `words` are the positional arguments that it left.
fn took_path(words: &[String], on: &[String]) -> bool {
    let Some(last) = on.last() else { return false };
    match words {
        [] => is_module(last),
        // The word may be a deployment name that happens to match a module's directory.
        [word] if is_module(word) => !Path::new(word).is_file() && on.len() > 1 && is_module(last),
        [_] => is_module(last),
        _ => false,
    }
}

/// Whether `word` is the path of a `.wasm` file, or of a directory with a project file or a Rust
/// crate.
fn is_module(word: &str) -> bool {
    let path = Path::new(word);
    let is_component = path.extension().is_some_and(|extension| extension == "wasm");
    (is_component && path.is_file())
        || path.join(logmill_build::project::FILE).is_file()
        || path.join("Cargo.toml").is_file()
}

/// Returns the modules to deploy. A name on the command line renames a project's only module, or
/// else selects one of several. Without a name, flags are an error if there are several.
fn select(mut modules: Vec<Module>, plan: &Plan) -> Result<Vec<Module>> {
    let names = || modules.iter().map(|module| module.name.as_str()).collect::<Vec<_>>().join(", ");
    match &plan.name {
        Some(name) if modules.len() == 1 => modules[0].name.clone_from(name),
        Some(name) => {
            let unknown =
                format!("{} has no module {name}; it has {}", plan.path.display(), names());
            modules.retain(|module| module.name == *name);
            if modules.is_empty() {
                return Err(usage(unknown));
            }
        }
        None if modules.len() > 1 && !plan.flags.is_empty() => {
            return Err(usage(format!(
                "{} has several modules; name the one that the flags are for: {}",
                plan.path.display(),
                names()
            )));
        }
        None => {}
    }
    Ok(modules)
}

/// Rejects flags that do not apply to the module's world. If the component exports several worlds
/// and none is chosen, the broker decides.
fn check_fit(flags: &Flags, module: &Module, component: &Built) -> Result<()> {
    let name = module.name.parse().map_err(usage)?;
    match (flags.world.or(module.world), component.worlds.as_slice()) {
        (Some(world), _) | (None, &[world]) => flags.check_fit(&name, world),
        (None, _) => Ok(()),
    }
}

/// Uploads and deploys a component with the settings of the flags and the project file. It does not
/// prompt, so a destructive change fails.
pub(crate) async fn deploy(
    admin: &Admin,
    module: &Module,
    component: Built,
    flags: &Flags,
) -> Result<Deployed> {
    Ok(admin.deploy(request(admin, module, component, flags).await?).await?)
}

/// Uploads a component, and returns the request to deploy it.
async fn request(
    admin: &Admin,
    module: &Module,
    component: Built,
    flags: &Flags,
) -> Result<DeployRequest> {
    let progress = terminal::spinner(format!("compiling {}", module.name));
    let uploaded = admin.upload(component.content.into()).await?;
    drop(progress);
    let mut request = flags.request(module, uploaded.digest)?;

    // `from` stays in the file, but applies only to new sources. The broker rejects it otherwise.
    if module.deploy.from.is_some() {
        match admin.deployment(request.name.clone()).await {
            Ok(active) => {
                let from = request.patch.start_in_added_sources(Some(&active.settings));
                request.patch.from = flags.consumer.from.or(from);
            }
            Err(Error::Rejected { code: ErrorCode::UnknownDeployment, .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(request)
}

/// Replays the records of the last `last_ms` milliseconds with the version in `request`, whose
/// module must be uploaded, and compares its outcomes with the active version's. Returns `None` for
/// a new deployment.
pub(crate) async fn dry_run(
    admin: &Admin,
    request: &DeployRequest,
    last_ms: u64,
) -> Result<Option<ReplayDescription>> {
    let name = &request.name;
    let active = match admin.deployment(name.clone()).await {
        Err(Error::Rejected { code: ErrorCode::UnknownDeployment, .. }) => return Ok(None),
        deployment => deployment?.active_version,
    };

    // Compare with a replay of the active version, since the recorded outcomes may come from an
    // earlier one.
    let compare = ReplayBaseline::Version(active);
    let deploy = Some(Box::new(request.clone()));
    let dry_run = ReplayRequest::new(name.clone(), StartPosition::Ago(last_ms));
    let replay = admin.replay(ReplayRequest { deploy, compare, ..dry_run }).await?.replay;
    let Some(replay) = replay::wait(admin, replay).await? else {
        bail!("canceled; {name} was not deployed");
    };
    Ok(Some(replay))
}

/// Replays recent records with the new version, and prints the result. Fails if any outcome
/// changes, or if retention has removed the records, unless `yes` is set. A failed replay is always
/// an error.
async fn check_last(
    session: &mut Session,
    admin: &Admin,
    request: &DeployRequest,
    last_ms: u64,
    yes: bool,
) -> Result<()> {
    let name = &request.name;
    let Some(replay) = dry_run(admin, request, last_ms).await? else { return Ok(()) };
    if !session.output.is_json() {
        replay::show(&mut session.output, &replay, replay::EXAMPLES_SHOWN)?;
    }

    let mut checked = replay::check(&replay);
    if checked.is_ok() && replay.is_all_removed() {
        let why = "nothing was compared, because retention removed the latest records";
        checked = Err(Failure::Negative(why.to_owned()).into());
    }
    match checked {
        Err(error) if !yes || replay.state == ReplayState::Failed => {
            Err(error.context(format!("{name} was not deployed; --yes deploys it anyway")))
        }
        _ => Ok(()),
    }
}

/// Describes a deployed version for the user, with its changed settings, created topics and start
/// offsets. `done` is the past-tense verb, such as "deployed".
pub(crate) fn summary(deployed: &Deployed, done: &str) -> String {
    summary_with_arrow(deployed, done, "->")
}

/// Describes a deployed version like [`summary`], with `arrow` between the old and the new value of
/// each setting.
pub(crate) fn summary_with_arrow(deployed: &Deployed, done: &str, arrow: &str) -> String {
    let Deployed { name, version, digest, start, created, previous_version, changed, is_stream } =
        deployed;
    let module = digest.map(|digest| format!(" ({:.12})", digest.to_string()));
    let label = format!("{name} version {version}{}", module.unwrap_or_default());
    let mut text = match previous_version {
        Some(previous) if previous == version && changed.is_empty() => {
            return format!("nothing changed: {label} is already deployed");
        }
        Some(previous) if previous == version => format!("kept {label}"),
        _ => format!("{done} {label}"),
    };

    text.push_str(&changes_with_arrow(changed, arrow));
    for topic in created {
        text.push_str(&format!("\n  created topic {topic}"));
    }

    let mut skipped = BTreeMap::<&TopicName, u64>::new();
    for at in start {
        text.push_str(&format!("\n  {}/{} from offset {}", at.topic, at.partition, at.offset));
        if at.parked > 0 {
            text.push_str(&format!(
                ", and {} awaiting retry",
                counted(at.parked, "earlier record")
            ));
        }
        *skipped.entry(&at.topic).or_default() += at.skipped;
    }

    let has_several = skipped.len() > 1;
    for (topic, records) in skipped.into_iter().filter(|(_, records)| *records > 0) {
        let reset = if *is_stream {
            format!(
                "`logmill module reset {name} --to earliest --forget-state`, which deletes its state and reprocesses all sources"
            )
        } else if has_several {
            format!("`logmill module reset {name} --to earliest --topic {topic}`")
        } else {
            format!("`logmill module reset {name} --to earliest`")
        };
        let skipped = if records == 1 { "record" } else { "records" };
        text.push_str(&format!(
            "\n  skips {records} earlier {skipped} of {topic}; to handle them too: {reset}"
        ));
        if previous_version.is_some() {
            text.push_str(" (this repeats any that an earlier version has handled)");
        }
    }
    text
}

/// Formats changed settings for appending to a summary. Each gets an indented line, preceded by a
/// line break.
pub(crate) fn format_changes(changed: &[SettingChange]) -> String {
    changes_with_arrow(changed, "->")
}

fn changes_with_arrow(changed: &[SettingChange], arrow: &str) -> String {
    let mut text = String::new();
    for SettingChange { setting, before, after } in changed {
        let before = format_value(before.as_deref());
        let after = format_value(after.as_deref());
        text.push_str(&format!("\n  {}: {before} {arrow} {after}", escaped(setting)));
    }
    text
}

/// Formats a setting's value for one line of output, truncated if it is long. `None` becomes
/// `(none)`.
pub(super) fn format_value(value: Option<&str>) -> String {
    let Some(value) = value else { return "(none)".to_owned() };
    match value.char_indices().nth(VALUE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", escaped(&value[..end])),
        None => escaped(value).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_args::parse;

    #[test]
    fn a_new_version_is_shown_with_its_changes() {
        let change = |setting: &str, before: Option<&str>, after: Option<&str>| SettingChange {
            setting: setting.to_owned(),
            before: before.map(str::to_owned),
            after: after.map(str::to_owned),
        };
        let deployed = |version, previous_version, changed| Deployed {
            name: "m".parse().unwrap(),
            version,
            digest: Some(logmill_model::ModuleDigest([0xab; 32])),
            start: Vec::new(),
            created: Vec::new(),
            previous_version,
            changed,
            is_stream: false,
        };
        let long = "x".repeat(61);
        let cut = format!("{}…", "x".repeat(60));
        for (deployed, expected) in [
            (deployed(1, None, vec![]), "deployed m version 1 (abababababab)".to_owned()),
            (
                deployed(
                    3,
                    Some(2),
                    vec![
                        change("config.tag", Some("e\nu"), Some(&long)),
                        change("config.region", Some("north"), None),
                    ],
                ),
                format!(
                    "deployed m version 3 (abababababab)\n  config.tag: e\\nu -> {cut}\n  \
                     config.region: north -> (none)"
                ),
            ),
            (
                deployed(2, Some(2), vec![]),
                "nothing changed: m version 2 (abababababab) is already deployed".to_owned(),
            ),
            (
                deployed(2, Some(2), vec![change("state", Some("running"), Some("paused"))]),
                "kept m version 2 (abababababab)\n  state: running -> paused".to_owned(),
            ),
        ] {
            assert_eq!(summary(&deployed, "deployed"), expected);
        }
    }

    #[test]
    fn module_path_is_found_in_any_argument_position() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("m.wasm");
        let dir = dir.path().join("m");
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("logmill.toml"), "").unwrap();
        std::fs::write(&file, "").unwrap();
        let dir = dir.to_str().unwrap();
        let file = file.to_str().unwrap();
        let a = &["a"][..];
        let b = &["a", "b"][..];
        for (line, name, path, on) in [
            (format!("{dir} --on a b"), None, dir, b),
            (format!("n {dir} --on a --on b"), Some("n"), dir, b),
            (format!("--on a b {dir}"), None, dir, b),
            (format!("n --on a {dir}"), Some("n"), dir, a),
            (format!("--on a {file}"), None, file, a),
            (format!("n --on a b {file}"), Some("n"), file, b),
            (format!("{file} --on a b"), None, file, b),
            (format!("{dir} --on a {dir}"), Some(dir), dir, a),
            ("n none --on a".to_owned(), Some("n"), "none", a),
        ] {
            let plan = parse::<Args>(&line).unwrap().plan().unwrap();
            assert_eq!(
                (plan.name.as_deref(), plan.path.as_path()),
                (name, Path::new(path)),
                "{line}"
            );
            assert_eq!(plan.flags.on, on, "{line}");
        }
    }
}
