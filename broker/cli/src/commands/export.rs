//! `logmill export`: writes the resources of a broker, or of RabbitMQ's definitions, as a *project
//! file* (`logmill.toml`).
//!
//! A *component* is a module's `.wasm` file, and a *binding* copies records from its source topics
//! to others. A resource's *owner* is the project and environment that created it. Resources that
//! belong to one client's connection, or that hold secrets, are left out, and a note tells the
//! user.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use itertools::Itertools as _;
use logmill_amqp::ConvertedTopic;
use logmill_build::project::{
    Cron, DEFAULT_ENVIRONMENT, Declarations, ExportedDeployment, FILE, Token, Topic,
};
use logmill_build::values::{SecretSource, WebhookHeaderValue};
use logmill_client::{Admin, Error, ErrorCode, ops};
use logmill_engine::clock::Clock;
use logmill_model::internal::needs_controller;
use logmill_model::{
    DeploymentKind, DeploymentPatch, DeploymentSpec, HeaderRole, ModuleLimits, PrivateName,
    ProjectName, StartPosition, Timestamp, TokenDescription, TopicName, World,
};
use logmill_wire::{CronEntry, DeploymentDescription, DeploymentStatus, Mode, TopicDescription};

use crate::commands::apply::Live;
use crate::confirm::ConfirmFlag;
use crate::{Result, Session, terminal};

/// The project name to use if `--project` is absent and no single project owns the resources.
const DEFAULT_PROJECT: &str = "exported";

/// Print the broker's resources as a logmill.toml
///
/// Includes the topics, modules, queues, bindings, webhooks, cron entries and tokens that the client
/// may see, but no records, positions or secrets. `logmill apply` creates them on another broker; for
/// modules, it needs the components that --dir writes. A secret becomes a reference to an environment
/// variable.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  logmill export\n  logmill export --dir shop --project shop\n  logmill export --rabbitmq definitions.json"
)]
pub(crate) struct Args {
    /// Write the file and the components of the modules to this directory
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Name of the project [default: the one that owns resources if there is only one, or "exported"]
    #[arg(long, value_name = "NAME")]
    project: Option<ProjectName>,
    /// Convert the exchanges, queues, bindings and policies in this file of `rabbitmqctl export_definitions`,
    /// instead of reading a broker
    #[arg(long, value_name = "FILE")]
    rabbitmq: Option<PathBuf>,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let mut export = Export::default();
        let (text, components) = match &self.rabbitmq {
            Some(path) => (export.convert(path, self.project.as_ref())?, Vec::new()),
            None => Box::pin(self.read_broker(&session.admin().await?, &mut export)).await?,
        };

        let variables = Vec::from_iter(export.variables.keys());
        if let Some(dir) = &self.dir {
            let mut files = components;
            files.push((dir.join(FILE), text.into_bytes()));
            write(&files, self.confirm)?;
            let paths = Vec::from_iter(files.iter().map(|(path, _)| path));
            let lines = paths.iter().map(|path| format!("wrote {}", path.display())).join("\n");
            let object = serde_json::json!({"files": paths, "variables": variables});
            session.output.show_lines(&object, lines)?;
        } else {
            session.output.json(&serde_json::json!({"toml": text, "variables": variables}))?;
            session.output.verbatim(&text)?;
        }

        session.output.flush()?;
        for (variable, secret) in &export.variables {
            terminal::note(&format!("set the variable {variable} to {secret}"));
        }
        for note in &export.notes {
            terminal::note(note);
        }
        Ok(())
    }

    /// Reads the broker's resources, and returns the text of their project file. With `--dir`, also
    /// returns the path and content of each module's component.
    async fn read_broker(
        &self,
        admin: &Admin,
        export: &mut Export,
    ) -> Result<(String, Vec<(PathBuf, Vec<u8>)>)> {
        let mut live = Box::pin(Live::read(admin)).await?;
        if !Box::pin(is_administrator(admin)).await? {
            export.omit(
                "the resources that this token may not see or manage; only the export of an administrator is complete",
            );
        }
        if remove_private(&mut live) {
            export.omit("private queues, and their topics and bindings");
        }
        if remove_temporary(&mut live) {
            export.omit("exclusive and auto-delete queues and exchanges, and their bindings");
        }
        if remove_subscriptions(&mut live) {
            export.omit("the HTTP subscriptions of SNS topics, which hold secrets; subscribe their endpoints again");
        }
        // Only the webhooks of push subscriptions have a request format.
        let has_format = |deployment: &mut DeploymentDescription| {
            deployment.settings.webhook().is_some_and(|target| target.format.is_some())
        };
        if live.deployments.extract_if(.., has_format).count() > 0 {
            export.omit("push subscriptions; create them again with their client");
        }

        let text = export.file(&live, self.project.clone(), Clock::machine().now())?;
        let mut components = Vec::new();
        for module in &live.deployments {
            let Some(digest) = module.digest else { continue };
            let Some(dir) = &self.dir else {
                let note = "the components of the modules are not included; --dir writes them too";
                export.notes.push(note.to_owned());
                break;
            };
            let component = Box::pin(admin.download(module.name.clone(), digest)).await?;
            components.push((dir.join(component_path(module)), component.to_vec()));
        }
        Ok((text, components))
    }
}

/// Whether the client is an administrator. The broker silently filters lists for other clients, so
/// this finds out with a dry run of revoking a token, which changes nothing and is denied to them.
async fn is_administrator(admin: &Admin) -> Result<bool> {
    let revoke = ops::TokenRevoke { name: DEFAULT_PROJECT.parse()?, owner: None };
    match admin.apply(vec![revoke.into()], Mode::DryRun).await {
        Ok(_) => Ok(true),
        // The broker authorizes a request before it can reject it for another reason.
        Err(Error::Rejected { code, .. }) => Ok(code != ErrorCode::Forbidden),
        Err(error) => Err(error.into()),
    }
}

/// Removes the private queues, whose names show that they belong to one client, with their topics
/// and bindings. Returns whether there were any.
fn remove_private(live: &mut Live) -> bool {
    let is_private = |name: &str| PrivateName::parse(name).is_some();
    let before = live.deployments.len();
    live.deployments.retain(|deployment| !is_private(deployment.name.as_str()));
    let topics = live.topics.iter().filter(|topic| is_private(topic.name.as_str()));
    let topics: Vec<_> = topics.map(|topic| topic.name.clone()).collect();
    for topic in &topics {
        remove_with_bindings(live, topic, Bindings::ToAndFrom);
    }
    live.deployments.len() < before || !topics.is_empty()
}

/// Removes the exclusive and auto-delete queues and topics, with the resources that depend on them.
/// Returns whether there were any.
fn remove_temporary(live: &mut Live) -> bool {
    let count = |live: &Live| live.deployments.len() + live.topics.len();
    let before = count(live);
    let temporary =
        live.deployments.extract_if(.., |queue| queue.settings.queue_lifetime().is_temporary());
    let own: Vec<_> = temporary.flat_map(|queue| queue.own_topics).collect();
    for topic in &own {
        remove_with_bindings(live, topic, Bindings::To);
    }

    // An auto-delete topic that a project has declared is exported.
    let auto_delete =
        live.topics.iter().filter(|topic| topic.is_auto_delete() && topic.owner.is_none());
    let auto_delete: Vec<_> = auto_delete.map(|topic| topic.name.clone()).collect();
    for topic in &auto_delete {
        remove_with_bindings(live, topic, Bindings::ToAndFrom);
    }
    count(live) < before
}

/// The bindings that are left out of the export together with a topic.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Bindings {
    /// Leaves out the bindings whose only destination is a topic that is not exported.
    To,
    /// Leaves out the bindings whose only destination or only source is a topic that is not
    /// exported.
    ToAndFrom,
}

/// Removes a topic together with these `bindings`, unless any other deployment uses it.
fn remove_with_bindings(live: &mut Live, topic: &TopicName, bindings: Bindings) {
    let uses = |user: &DeploymentDescription| user.settings.topics().any(|used| used == topic);
    let is_dependent = |user: &DeploymentDescription| {
        let leads_to =
            !user.sources.contains(topic) && user.settings.outputs().all(|output| output == topic);
        let leads_from =
            bindings == Bindings::ToAndFrom && user.sources.iter().all(|source| source == topic);
        user.world == World::Binding && (leads_to || leads_from)
    };
    if live.deployments.iter().all(|user| !uses(user) || is_dependent(user)) {
        live.deployments.retain(|user| !uses(user));
        live.topics.retain(|other| other.name != *topic);
    }
}

/// Removes the bindings, webhooks and topics that make up the HTTP subscriptions of SNS topics.
/// Returns whether there were any.
fn remove_subscriptions(live: &mut Live) -> bool {
    let is_part = |DeploymentDescription { settings, .. }: &mut DeploymentDescription| {
        settings.webhook_subscriber().is_some()
            || (settings.subscription().is_some() && !settings.needs_queue())
    };
    let removed: Vec<_> = live.deployments.extract_if(.., is_part).collect();
    for webhook in removed.iter().filter(|deployment| deployment.world == World::Webhook) {
        let dlq = webhook.name.dead_letter_topic();
        live.topics.retain(|topic| topic.name != dlq && !webhook.settings.on.contains(&topic.name));
    }
    !removed.is_empty()
}

/// Writes each file's content to its path. If any of them exist, writes nothing until the user has
/// confirmed overwriting them.
fn write(files: &[(PathBuf, Vec<u8>)], confirm: ConfirmFlag) -> Result<()> {
    let existing = files.iter().filter(|(path, _)| path.symlink_metadata().is_ok());
    let existing = existing.map(|(path, _)| path.display()).join(", ");
    if !existing.is_empty() {
        confirm.require(&format!("overwrite {existing}"))?;
    }

    for (path, bytes) in files {
        let failed = || format!("cannot write {}", path.display());
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir).with_context(failed)?;
        }
        std::fs::write(path, bytes).with_context(failed)?;
    }
    Ok(())
}

fn component_path(module: &DeploymentDescription) -> PathBuf {
    Path::new("modules").join(format!("{}.wasm", module.name))
}

/// Collects the declarations of a project file, and what the user must be told about it.
#[derive(Default)]
struct Export {
    declarations: Declarations,
    /// The environment variables that the file uses in place of secrets, each with a description of
    /// its secret.
    variables: BTreeMap<String, String>,
    /// The notes for the user, such as what the file does not reproduce.
    notes: Vec<String>,
}

impl Export {
    /// Declares all `live` resources, and returns the text of the project file. Without a
    /// `project`, it uses the name of the only project that owns any.
    fn file(
        &mut self,
        live: &Live,
        project: Option<ProjectName>,
        now: Timestamp,
    ) -> Result<String> {
        let common = live.owners().map(|owner| &owner.project).all_equal_value().ok();
        let project = project.or_else(|| common.cloned());
        let name = project.as_ref().map_or(DEFAULT_PROJECT, ProjectName::as_str);
        self.declarations.project = Some(name.to_owned());

        let topics = live.topics.iter();
        for topic in topics.filter(|topic| !is_shadow(topic, live) && !is_timers(topic, live)) {
            self.add_topic(topic);
        }
        for deployment in &live.deployments {
            self.add_deployment(deployment)?;
        }
        if live.deployments.iter().any(|queue| !queue.own_topics.is_empty()) {
            self.omit(
                "that queues own their topics; on another broker, deleting a queue keeps them",
            );
        }
        for entry in &live.crons {
            self.add_cron(entry);
        }
        for token in &live.tokens {
            self.add_token(token, now);
        }

        let mut text = self.declarations.to_toml();
        // Only the environment that owns a resource can change it, so the file declares each such
        // environment.
        let owners = live.owners().filter(|owner| Some(&owner.project) == project.as_ref());
        let environments = owners.map(|owner| owner.environment.as_str()).sorted().dedup();
        for name in environments.filter(|name| *name != DEFAULT_ENVIRONMENT) {
            let why = format!(
                "environment {name} owns resources of this broker; `logmill apply --env {name}` keeps that owner"
            );
            text.push_str(&format!("\n# The {why}.\n[env.{name:?}]\n"));
            self.notes.push(format!("the {why}"));
        }
        self.check(&text);
        Ok(text)
    }

    /// Converts the file of RabbitMQ's definitions at `path`, and returns the text of the project
    /// file.
    fn convert(&mut self, path: &Path, project: Option<&ProjectName>) -> Result<String> {
        let json = std::fs::read(path).and_then(logmill_model::decode_text);
        let json = json.with_context(|| format!("cannot read {}", path.display()))?;
        let topology = logmill_amqp::convert_definitions(&json).with_context(|| {
            format!("{} is not a file of `rabbitmqctl export_definitions`", path.display())
        })?;
        self.declarations.project =
            Some(project.map_or(DEFAULT_PROJECT, ProjectName::as_str).into());

        for ConvertedTopic { name, policy, exchange, labels } in topology.topics {
            let exchange = exchange.map(Into::into);
            let labels = (!labels.is_empty()).then_some(labels);
            // AMQP clients use only shard 0.
            let spread = (!needs_controller(&name, &policy)).then_some(false);
            let topic = Topic { exchange, labels, spread, ..Topic::new(name, 1, &policy) };
            self.declarations.topics.push(topic.into());
        }
        for (name, spec) in &topology.deployments {
            self.declarations.add_deployment(ExportedDeployment {
                name,
                spec,
                limits: ModuleLimits::default(),
                paused: false,
                component: Path::new(""),
                secret: &|_| unreachable!("only webhooks have secrets"),
            });
        }
        for what in &topology.omitted {
            self.omit(what);
        }
        let text = self.declarations.to_toml();
        self.check(&text);
        Ok(text)
    }

    /// Adds a note if `text` is not a valid project file.
    fn check(&mut self, text: &str) {
        if let Err(error) = Declarations::parse(text, Path::new(""), DEFAULT_ENVIRONMENT, &|_| None)
        {
            self.notes.push(format!("correct the file before you apply it: {error}"));
        }
    }

    fn add_topic(&mut self, topic: &TopicDescription) {
        let TopicDescription { name, policy, placement, .. } = topic;
        if policy.kafka_cleanup.is_some() {
            self.omit(&format!("the Kafka cleanup policy of topic {name}, apart from `compact` and the retention limits that are in effect"));
        }
        let kafka_settings =
            (!topic.kafka_settings.0.is_empty()).then(|| topic.kafka_settings.clone());
        let labels = (!topic.labels.0.is_empty()).then(|| topic.labels.0.clone());
        let webhook_secret = topic.webhook.map(|scheme| {
            (scheme, self.variable(name.as_str(), format!("the webhook secret of topic {name}")))
        });

        let shard_offset = (placement.shard_offset > 0).then_some(placement.shard_offset);
        // The broker confines some topics to one shard by itself, so the file need not say that.
        let is_derived = policy.dedupes_topic_wide() || needs_controller(name, policy);
        let spread = (!placement.spread && !is_derived).then_some(false);
        let declared = Topic::new(name.clone(), topic.partitions.len() as u32, policy);
        self.declarations.topics.push(
            Topic {
                kafka_settings,
                labels,
                gateway: topic.gateway.clone().map(Into::into),
                exchange: topic.exchange.clone().map(Into::into),
                shard_offset,
                spread,
                webhook_secret,
                webhook_key: topic.webhook_key.clone(),
                ..declared
            }
            .into(),
        );
    }

    /// Declares a deployment. Settings that a project file cannot express are left out with a note,
    /// and secret headers become variables.
    fn add_deployment(&mut self, deployment: &DeploymentDescription) -> Result<()> {
        let DeploymentDescription { name, world, .. } = deployment;
        let mut spec = deployment.settings.clone();
        let mut limits = deployment.limits;
        let default = DeploymentSpec::new(name, *world);
        if let Some((delivery, default)) = deployment.settings.delivery().zip(default.delivery()) {
            if !world.has_module() && delivery.max_parked != default.max_parked {
                self.omit(&format!("the maximum number of parked records of {world} {name}"));
            }
            if *world == World::Webhook && delivery.on_failure != default.on_failure {
                self.omit(&format!("the dead-letter topic of webhook {name}"));
            }
            // An offset means nothing on another broker.
            if matches!(delivery.from, StartPosition::Offset(_)) {
                self.omit(&format!("the start offset of {world} {name}"));
                let from = Some(default.from);
                DeploymentPatch { from, ..DeploymentPatch::default() }.apply(
                    name,
                    &mut spec,
                    &mut limits,
                )?;
            }
        }

        if let DeploymentKind::Webhook { target, .. } = &mut spec.kind {
            // Any client may have set a header to a text such as `env:NAME`, and `apply` would then
            // send a local secret in its place.
            let names_source = |(_, value): &mut (String, String)| {
                !value.parse::<WebhookHeaderValue>().is_ok_and(|value| value.secret.is_none())
            };
            for (header, _) in target.headers.extract_if(.., names_source) {
                self.omit(&format!(
                    "header {header} of webhook {name}, whose value would read as the source of a secret"
                ));
            }
            self.notes.push(format!(
                "the file has the whole URL and the plain headers of webhook {name}; check that they hold no credentials"
            ));
        }

        let mut secrets = BTreeMap::new();
        for header in spec.webhook().into_iter().flat_map(|target| &target.secret_headers) {
            let header = header.name.as_str();
            let secret = format!("the whole value of header {header} of webhook {name}");
            secrets.insert(header, self.variable(&format!("{name}_{header}"), secret));
        }
        self.declarations.add_deployment(ExportedDeployment {
            name,
            spec: &spec,
            limits,
            paused: deployment.state == DeploymentStatus::Paused,
            component: &component_path(deployment),
            secret: &|header| secrets[header].clone(),
        });
        Ok(())
    }

    fn add_cron(&mut self, entry: &CronEntry) {
        let CronEntry { name, topic, expression, timezone, record, .. } = entry.clone();
        if record.value.is_none() {
            self.omit(&format!("that the record of cron entry {name} is a tombstone"));
        }
        if record.headers.iter().any(|header| header.role != HeaderRole::Native) {
            self.omit(&format!("that headers of cron entry {name} are plain data"));
        }
        let headers = record.headers.into_iter();
        let cron = Cron {
            name,
            schedule: expression,
            out: topic,
            key: record.key.map(|key| key.to_vec()),
            value: record.value.unwrap_or_default().to_vec(),
            headers: headers.map(|header| (header.name, header.value.to_vec())).collect(),
            timezone,
            missed: entry.missed.filter(|missed| *missed != logmill_model::MissedRuns::All),
        };
        self.declarations.crons.push(cron.into());
    }

    fn add_token(&mut self, token: &TokenDescription, now: Timestamp) {
        let TokenDescription { name, rights, created_ts, expires_ts, aws, .. } = token;
        if expires_ts.is_some_and(|expires| expires <= now) {
            self.omit(&format!("token {name}, which has expired"));
            return;
        }
        let expires_ms = expires_ts.map(|expires| expires.0.saturating_sub(created_ts.0));
        let declared = Token { expires_ms, aws: *aws, ..Token::new(name.clone(), rights) };
        self.declarations.tokens.push(declared.into());
    }

    /// Adds a note that `what` is not exported.
    fn omit(&mut self, what: &str) {
        self.notes.push(format!("not exported: {what}"));
    }

    /// Registers an unused environment variable for a secret, named after `name`, and returns the
    /// reference to it. `secret` describes the secret for the user.
    fn variable(&mut self, name: &str, secret: String) -> SecretSource {
        let name = name.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
        let mut variable = format!("SECRET_{}", name.to_ascii_uppercase());
        while self.variables.contains_key(&variable) {
            variable.push('_');
        }
        self.variables.insert(variable.clone(), secret);
        SecretSource::Variable(variable)
    }
}

/// Whether the topic is one that a stream module creates by itself for its timers, and so needs no
/// declaration.
fn is_timers(topic: &TopicDescription, live: &Live) -> bool {
    live.deployments.iter().any(|deployment| deployment.settings.timers() == Some(&topic.name))
}

/// Whether the topic only holds the trial outputs of a replay: it is named `TOPIC.replay-ID`, and
/// nothing owns or uses it.
fn is_shadow(topic: &TopicDescription, live: &Live) -> bool {
    let deployments = live.deployments.iter().flat_map(|deployment| deployment.settings.topics());
    let mut used = deployments.chain(live.crons.iter().map(|entry| &entry.topic));
    topic.name.shadowed_topic().is_some()
        && topic.owner.is_none()
        && !used.any(|name| *name == topic.name)
}
