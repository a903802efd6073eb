//! The two sides that `logmill apply` compares: the resources that a project declares
//! ([`Desired`]), and those that a broker has ([`Live`]).
//!
//! A *project file* is a `logmill.toml`. An *owner* is the project and environment that created a
//! resource. A *deployment* is a module, queue, binding or webhook, and a *component* is a module's
//! `.wasm` file.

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

/// The kind of a resource. It displays as the name of its table in a project file.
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

/// Gives a change the project's `shard_offset`, which selects the shard of a new topic's first
/// partition in a cluster. A topic that declares its own shard offset keeps it, and one that must
/// be in shard 0 inherits none.
fn inherit_shard_offset(change: &mut Change, shard_offset: Option<u16>) {
    match change {
        Change::TopicDefine(topic) if !needs_controller(&topic.topic, &topic.policy) => {
            topic.placement.shard_offset = topic.placement.shard_offset.or(shard_offset);
        }
        Change::ModuleDeploy(deploy) => deploy.0.shard_offset = shard_offset,
        Change::WebhookDefine(webhook) => webhook.shard_offset = shard_offset,
        _ => {}
    }
}

/// A resource that the project file declares. It displays with its position in that file, for use
/// in errors.
pub(super) struct Resource {
    pub(super) kind: Kind,
    pub(super) name: String,
    /// The position of the declaration, as `FILE:LINE:COLUMN`.
    place: String,
    /// The change that defines the whole resource, without its owner.
    change: Change,
    /// The value of a deployment's key `paused`, or `None` if the file omits it.
    pub(super) paused: Option<bool>,
    /// The keys and values that the file declares for the resource, without secrets.
    pub(super) keys: Vec<(String, serde_json::Value)>,
    /// The built component if the resource is a module.
    component: Option<Bytes>,
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} {}", self.place, self.kind, self.name)
    }
}

impl Resource {
    /// Returns the change that makes the broker's resource match this declaration, on behalf of
    /// `owner`.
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

    /// Returns the deploy request if the resource is a module, queue or binding.
    pub(super) fn deploy(&self) -> Option<&DeployRequest> {
        match &self.change {
            Change::ModuleDeploy(deploy) => Some(&deploy.0),
            _ => None,
        }
    }

    /// Uploads the resource's component, which the broker compiles. Does nothing unless it is a
    /// module.
    pub(super) async fn upload(&self, admin: &Admin) -> Result<()> {
        if let Some(component) = self.component.clone() {
            let _progress = terminal::spinner(format!("compiling {self}"));
            admin.upload(component).await.with_context(|| self.to_string())?;
        }
        Ok(())
    }
}

/// The resources that a project declares for one environment.
pub(super) struct Desired {
    /// The project and environment, or `None` if the file names no project.
    pub(super) owner: Option<Owner>,
    /// The declared topics, modules, queues, bindings, webhooks, cron entries and tokens, in that
    /// order of kinds.
    pub(super) resources: Vec<Resource>,
}

/// The parts of a [`Resource`] that depend on its kind.
struct Definition {
    change: Change,
    paused: Option<bool>,
    component: Option<Bytes>,
}

impl From<Change> for Definition {
    fn from(change: Change) -> Self {
        Self { change, paused: None, component: None }
    }
}

impl Desired {
    /// Converts the declarations of the project in `dir` to changes. This reads its secrets and
    /// builds its modules.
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
        let mut add = |kind: Kind, name: &str, location: Location, defined: Result<Definition>| {
            let place = format!("{}:{location}", dir.join(FILE).display());
            let context = || format!("{place}: {kind} {name}");
            let Definition { mut change, paused, component } = defined.with_context(context)?;
            inherit_shard_offset(&mut change, declared.shard_offset);
            let name = name.to_owned();
            let keys = all_keys.remove(&format!("{kind} {name}")).unwrap_or_default();
            resources.push(Resource { kind, name, place, change, paused, keys, component });
            anyhow::Ok(())
        };

        // Exchanges come first: one cannot be created while the topic of its plain name serves as one.
        let is_ordinary = |topic: &TopicName| ForeignName::strip_exchange_prefix(topic).is_none();
        for topic in declared.topics.iter().sorted_by_key(|topic| is_ordinary(&topic.name)) {
            add(Kind::Topic, topic.name.as_str(), topic.location, define_topic(dir, topic))?;
        }
        for module in &declared.modules {
            let definition = define_module(dir, module, builds).await;
            add(Kind::Module, module.name.as_str(), module.location, definition)?;
        }
        for queue in &declared.queues {
            let request = DeployRequest::queue(queue.name.clone(), None, queue.patch());
            let definition = define_deployment(request, queue.paused, None);
            add(Kind::Queue, queue.name.as_str(), queue.location, Ok(definition))?;
        }
        for binding in &declared.bindings {
            let definition = define_binding(binding);
            add(Kind::Binding, binding.name.as_str(), binding.location, Ok(definition))?;
        }
        for webhook in &declared.webhooks {
            let definition = define_webhook(dir, webhook);
            add(Kind::Webhook, webhook.name.as_str(), webhook.location, definition)?;
        }
        for cron in &declared.crons {
            add(Kind::Cron, cron.name.as_str(), cron.location, Ok(define_cron(cron)))?;
        }
        for token in &declared.tokens {
            add(Kind::Token, token.name.as_str(), token.location, Ok(define_token(token)))?;
        }
        Ok(Self { owner, resources })
    }
}

fn define_topic(dir: &Path, topic: &file::Topic) -> Result<Definition> {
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
    Ok(Change::TopicDefine(Box::new(request)).into())
}

/// Builds a declared module, and returns its definition.
async fn define_module(
    dir: &Path,
    declared: &ModuleDeclaration,
    builds: &mut project::Builds,
) -> Result<Definition> {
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
    Ok(define_deployment(request, declared.deploy.paused, Some(component.content.into())))
}

fn define_binding(binding: &file::Binding) -> Definition {
    let name = binding.name.clone();
    let empty = DeployRequest::binding(name, RecordConditions::default(), Default::default());
    define_deployment(DeployRequest { patch: binding.patch(), ..empty }, binding.paused, None)
}

/// Defines a module, queue or binding completely, so that undeclared settings get their defaults.
fn define_deployment(
    request: DeployRequest,
    paused: Option<bool>,
    component: Option<Bytes>,
) -> Definition {
    let request = DeployRequest { complete: true, paused: paused == Some(true), ..request };
    Definition { change: ops::ModuleDeploy(Box::new(request)).into(), paused, component }
}

fn define_webhook(dir: &Path, webhook: &file::Webhook) -> Result<Definition> {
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
    let change = Change::WebhookDefine(Box::new(request));
    Ok(Definition { change, paused: webhook.paused, component: None })
}

fn define_cron(cron: &file::Cron) -> Definition {
    let entry = CronEntry {
        name: cron.name.clone(),
        topic: cron.out.clone(),
        expression: cron.schedule.clone(),
        timezone: cron.timezone.clone(),
        record: cron.record(),
        missed: cron.missed,
        owner: None,
    };
    Change::CronDefine(Box::new(entry)).into()
}

fn define_token(token: &file::Token) -> Definition {
    let request = ops::TokenCreate {
        name: token.name.clone(),
        rights: token.rights(),
        read_state: token.read_state.clone(),
        ttl_ms: token.expires_ms,
        aws: token.aws,
        replace: false,
        owner: None,
    };
    Change::TokenDefine(Box::new(request)).into()
}

/// Resolves the path of a secret's file relative to the project's directory. A variable stays as it
/// is.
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
    /// Lists the resources of all shards. This needs no particular right, since each list has only
    /// what the token may see.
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

    /// Returns the kind, name and owner of each resource. Topics follow the cron entries and
    /// deployments that may use them.
    pub(super) fn resources(&self) -> impl Iterator<Item = (Kind, &str, Option<&Owner>)> {
        let Self { topics, deployments, crons, tokens, .. } = self;
        let crons = crons.iter().map(|cron| (Kind::Cron, cron.name.as_str(), &cron.owner));
        let deployments = deployments.iter().map(|deployment| {
            (Kind::from(deployment.world), deployment.name.as_str(), &deployment.owner)
        });
        let topics = topics.iter().map(|topic| (Kind::Topic, topic.name.as_str(), &topic.owner));
        let tokens = tokens.iter().map(|token| (Kind::Token, token.name.as_str(), &token.owner));
        let all = crons.chain(deployments).chain(topics).chain(tokens);
        all.map(|(kind, name, owner)| (kind, name, owner.as_ref()))
    }
}
