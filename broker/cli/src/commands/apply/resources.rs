//! The resources that a project declares, as requests, and those that a broker has.

use std::fmt;
use std::path::Path;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use itertools::Itertools;
use logmill_build::project::{self as file, Declarations, FILE, Location, ModuleDeclaration};
use logmill_build::values::{SecretSource, WebhookHeaderValue};
use logmill_client::Admin;
use logmill_model::internal::needs_controller;
use logmill_model::{
    EnvironmentName, ForeignName, KafkaSettings, Owner, PlacementRequest, ProjectName,
    RecordConditions, Secret, TokenDescription, TopicLabels, TopicName, World,
};
use logmill_wire::{
    Change, CreateWebhook, CronEntry, DeployRequest, DeploymentDescription, TopicDescription,
    TopicSpec, ops,
};

use crate::commands::webhook::header;
use crate::{Result, project, secret_source, terminal};

/// The kind of a resource: the name of its table in a project file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    Topic,
    Module,
    Queue,
    Binding,
    Webhook,
    Cron,
    Token,
}

impl From<World> for Kind {
    fn from(world: World) -> Self {
        match world {
            World::Consumer | World::Router | World::Filter => Self::Module,
            World::Queue => Self::Queue,
            World::Binding => Self::Binding,
            World::Webhook => Self::Webhook,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Topic => "topic",
            Self::Module => "module",
            Self::Queue => "queue",
            Self::Binding => "binding",
            Self::Webhook => "webhook",
            Self::Cron => "cron",
            Self::Token => "token",
        })
    }
}

/// Applies the `shard_offset` of the project.
fn inherit(change: &mut Change, shard_offset: Option<u16>) {
    match change {
        Change::TopicDefine(topic) if !needs_controller(&topic.topic, &topic.policy) => {
            topic.placement.shard_offset = topic.placement.shard_offset.or(shard_offset);
        }
        Change::ModuleDeploy(deploy) => deploy.0.shard_offset = shard_offset,
        Change::WebhookDefine(webhook) => webhook.shard_offset = shard_offset,
        _ => {}
    }
}

/// A declared resource. It is displayed with its place in the file, as the context of errors.
pub(super) struct Resource {
    pub(super) kind: Kind,
    pub(super) name: String,
    /// `FILE:LINE:COLUMN`.
    place: String,
    /// Its whole specification, without its owner.
    change: Change,
    /// The key `paused` of a deployment.
    pub(super) paused: Option<bool>,
    /// Its keys and values in the file, without secrets.
    pub(super) keys: Vec<(String, serde_json::Value)>,
    /// The component of a module.
    component: Option<Bytes>,
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} {}", self.place, self.kind, self.name)
    }
}

impl Resource {
    /// The change that brings it to its declaration.
    pub(super) fn change(&self, owner: Option<Owner>) -> Change {
        let mut change = self.change.clone();
        match &mut change {
            Change::TopicDefine(topic) => topic.owner = owner,
            Change::ModuleDeploy(deploy) => deploy.0.owner = owner,
            Change::WebhookDefine(webhook) => webhook.owner = owner,
            Change::CronDefine(entry) => entry.owner = owner,
            Change::TokenDefine(token) => token.owner = owner,
            _ => {}
        }
        change
    }

    /// The request of a module, queue or binding.
    pub(super) fn deploy(&self) -> Option<&DeployRequest> {
        match &self.change {
            Change::ModuleDeploy(deploy) => Some(&deploy.0),
            _ => None,
        }
    }

    /// Uploads the component of a module.
    pub(super) async fn upload(&self, admin: &Admin) -> Result<()> {
        if let Some(component) = self.component.clone() {
            let _progress = terminal::spinner(format!("compiling {self}"));
            admin.upload(component).await.with_context(|| self.to_string())?;
        }
        Ok(())
    }
}

/// A project in one environment.
pub(super) struct Desired {
    /// None if the file names no project.
    pub(super) owner: Option<Owner>,
    /// Topics, modules, queues, bindings, webhooks, cron entries and tokens, each in the order of the file.
    pub(super) resources: Vec<Resource>,
}

/// A change, and the key `paused` and the component of a deployment.
type Converted = (Change, Option<bool>, Option<Bytes>);

impl Desired {
    /// Reads the secrets and builds the modules of the project in `dir`.
    pub(super) async fn load(
        dir: &Path,
        declared: &Declarations,
        environment: EnvironmentName,
        builds: &mut project::Builds,
    ) -> Result<Self> {
        let project = declared.project.as_deref().map(str::parse::<ProjectName>).transpose()?;
        let owner = project.map(|project| Owner { project, environment });
        let mut resources = Vec::new();
        let mut all_keys = declared.settings();
        let mut add = |kind: Kind, name: &str, location: Location, converted: Result<Converted>| {
            let place = format!("{}:{location}", dir.join(FILE).display());
            let context = || format!("{place}: {kind} {name}");
            let (mut change, paused, component) = converted.with_context(context)?;
            inherit(&mut change, declared.shard_offset);
            let name = name.to_owned();
            let keys = all_keys.remove(&format!("{kind} {name}")).unwrap_or_default();
            resources.push(Resource { kind, name, place, change, paused, keys, component });
            anyhow::Ok(())
        };
        // An exchange cannot be created while the topic of its plain name serves as one.
        let is_ordinary = |topic: &TopicName| ForeignName::strip_exchange_prefix(topic).is_none();
        for each in declared.topics.iter().sorted_by_key(|topic| is_ordinary(&topic.name)) {
            add(Kind::Topic, each.name.as_str(), each.location, topic(dir, each))?;
        }
        for each in &declared.modules {
            let converted = module(dir, each, builds).await;
            add(Kind::Module, each.name.as_str(), each.location, converted)?;
        }
        for each in &declared.queues {
            let request = DeployRequest::queue(each.name.clone(), None, each.patch());
            let converted = deployment(request, each.paused, None);
            add(Kind::Queue, each.name.as_str(), each.location, Ok(converted))?;
        }
        for each in &declared.bindings {
            add(Kind::Binding, each.name.as_str(), each.location, Ok(binding(each)))?;
        }
        for each in &declared.webhooks {
            add(Kind::Webhook, each.name.as_str(), each.location, webhook(dir, each))?;
        }
        for each in &declared.crons {
            add(Kind::Cron, each.name.as_str(), each.location, Ok(cron(each)))?;
        }
        for each in &declared.tokens {
            add(Kind::Token, each.name.as_str(), each.location, Ok(token(each)))?;
        }
        Ok(Self { owner, resources })
    }
}

fn topic(dir: &Path, topic: &file::Topic) -> Result<Converted> {
    let webhook = match &topic.webhook_secret {
        Some((scheme, source)) => {
            let secret = secret_source::read(&in_project(dir, source), "the webhook sender")?;
            Some((*scheme, Secret::new(secret)))
        }
        None => None,
    };
    let request = TopicSpec {
        topic: topic.name.clone(),
        partitions: topic.partitions,
        policy: topic.policy,
        exchange: topic.exchange.clone().map(Into::into),
        kafka_settings: topic
            .kafka_settings
            .as_ref()
            .map(KafkaSettings::as_change)
            .unwrap_or_default(),
        labels: topic.labels.clone().map(|all| TopicLabels(all).into_change()).unwrap_or_default(),
        gateway: topic.gateway.clone().map(Into::into),
        placement: PlacementRequest { shard_offset: topic.shard_offset, spread: topic.spread },
        webhook,
        webhook_key: topic.webhook_key.clone(),
        owner: None,
    };
    Ok((Change::TopicDefine(Box::new(request)), None, None))
}

async fn module(
    dir: &Path,
    declared: &ModuleDeclaration,
    builds: &mut project::Builds,
) -> Result<Converted> {
    let module = declared.module(dir);
    let component = builds.component(&module).await?;
    let world = match (module.world, component.worlds.as_slice()) {
        (Some(world), _) | (None, &[world]) => world,
        (None, []) => bail!("its component is not a module; `logmill module check` shows why"),
        (None, _) => bail!("its component exports several worlds; choose one with `world`"),
    };
    let request = DeployRequest {
        world: Some(world),
        declared: Some(module.deploy.names()),
        patch: module.deploy,
        ..DeployRequest::new(declared.name.clone(), component.digest.parse()?)
    };
    Ok(deployment(request, declared.deploy.paused, Some(component.content.into())))
}

fn binding(binding: &file::Binding) -> Converted {
    let name = binding.name.clone();
    let empty = DeployRequest::binding(name, RecordConditions::default(), Default::default());
    deployment(DeployRequest { patch: binding.patch(), ..empty }, binding.paused, None)
}

fn deployment(request: DeployRequest, paused: Option<bool>, component: Option<Bytes>) -> Converted {
    let request = DeployRequest { complete: true, paused: paused == Some(true), ..request };
    (ops::ModuleDeploy(Box::new(request)).into(), paused, component)
}

fn webhook(dir: &Path, webhook: &file::Webhook) -> Result<Converted> {
    let webhook = webhook.clone();
    let headers = webhook.headers.into_iter().map(|(name, value)| {
        let secret = value.secret.map(|source| in_project(dir, &source));
        header::resolve(&name, WebhookHeaderValue { text: value.text, secret })
    });
    let request = CreateWebhook {
        headers: headers.collect::<Result<_>>()?,
        name: webhook.name,
        on: webhook.on,
        url: webhook.url,
        filter: webhook.filter,
        expression: webhook.expression,
        allow_private: webhook.allow_private,
        from: webhook.delivery.from,
        max_attempts: webhook.delivery.max_attempts,
        backoff: webhook.delivery.backoff,
        order: webhook.delivery.order,
        rate: webhook.limits.rate.and_then(Option::from),
        concurrency: webhook.limits.concurrency.and_then(Option::from),
        timeout_ms: webhook.limits.timeout_ms,
        paused: webhook.paused == Some(true),
        shard_offset: None,
        owner: None,
    };
    Ok((Change::WebhookDefine(Box::new(request)), webhook.paused, None))
}

fn cron(cron: &file::Cron) -> Converted {
    let entry = CronEntry {
        name: cron.name.clone(),
        topic: cron.out.clone(),
        expression: cron.schedule.clone(),
        timezone: cron.timezone.clone(),
        record: cron.record(),
        owner: None,
    };
    (Change::CronDefine(Box::new(entry)), None, None)
}

fn token(token: &file::Token) -> Converted {
    let request = ops::TokenCreate {
        name: token.name.clone(),
        rights: token.rights(),
        read_state: token.read_state.clone(),
        ttl_ms: token.expires_ms,
        aws: token.aws,
        replace: false,
        owner: None,
    };
    (Change::TokenDefine(Box::new(request)), None, None)
}

/// Resolves a path relative to the project's directory.
fn in_project(dir: &Path, source: &SecretSource) -> SecretSource {
    match source {
        SecretSource::File(path) => SecretSource::File(dir.join(path)),
        SecretSource::Variable(_) => source.clone(),
    }
}

/// The resources of a broker that the client may see.
#[derive(Debug, Default)]
pub(crate) struct Live {
    pub(crate) topics: Vec<TopicDescription>,
    pub(crate) deployments: Vec<DeploymentDescription>,
    pub(crate) crons: Vec<CronEntry>,
    pub(crate) tokens: Vec<TokenDescription>,
    pub(super) has_several_shards: bool,
}

impl Live {
    /// Reads all shards. Any token may do so.
    pub(crate) async fn read(admin: &Admin) -> Result<Self> {
        Ok(Self {
            topics: Box::pin(admin.topics()).await?,
            deployments: Box::pin(admin.deployments()).await?,
            crons: Box::pin(admin.crons()).await?.into_iter().map(|cron| cron.entry).collect(),
            tokens: admin.tokens().await?,
            has_several_shards: admin.has_several_shards(),
        })
    }

    /// The owner of each resource that has one.
    pub(crate) fn owners(&self) -> impl Iterator<Item = &Owner> {
        self.resources().filter_map(|(_, _, owner)| owner)
    }

    /// The kind, name and owner of each resource. Users precede their topics.
    pub(super) fn resources(&self) -> impl Iterator<Item = (Kind, &str, Option<&Owner>)> {
        let Self { topics, deployments, crons, tokens, .. } = self;
        let crons = crons.iter().map(|each| (Kind::Cron, each.name.as_str(), &each.owner));
        let deployments = deployments
            .iter()
            .map(|each| (Kind::from(each.world), each.name.as_str(), &each.owner));
        let topics = topics.iter().map(|each| (Kind::Topic, each.name.as_str(), &each.owner));
        let tokens = tokens.iter().map(|each| (Kind::Token, each.name.as_str(), &each.owner));
        let all = crons.chain(deployments).chain(topics).chain(tokens);
        all.map(|(kind, name, owner)| (kind, name, owner.as_ref()))
    }
}
