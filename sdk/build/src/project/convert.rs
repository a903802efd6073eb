//! Converts the declarations of a project file to the settings of a broker, and back for
//! `logmill export`.
//!
//! Most settings need no code here: the groups in `settings.rs` convert themselves by field name.
//! This file handles the keys whose shape differs from the setting that they stand for.

use std::collections::BTreeMap;
use std::path::Path;

use logmill_model::{
    DeadLetterRoute, DeploymentKind, DeploymentName, DeploymentPatch, DeploymentSpec, Exchange,
    ExchangeRef, FanOutSubscriber, FanOutSubscription, GatewayTopic, Grant, Header, ModuleLimits,
    OutputGrant, Quotas, Record, RecordConditions, RecordSelection, Rights, RouteTarget, TokenName,
    TopicName, TopicPattern, TopicPolicy, Unrouted, Update, WebhookSettings,
};

use super::tables::{
    Binding, Cron, Declarations, Deploy, ExchangeName, ExchangeSettings, Gateway,
    ModuleDeclaration, Queue, Subscription, Token, Topic, Webhook,
};
use super::{Module, Source};
use crate::values::{SecretSource, WebhookHeaderValue};

impl From<ExchangeName> for ExchangeRef {
    fn from(ExchangeName { name, virtual_host, only }: ExchangeName) -> Self {
        Self {
            namespace: if virtual_host == "/" { String::new() } else { virtual_host },
            name,
            only,
        }
    }
}

impl From<ExchangeRef> for ExchangeName {
    fn from(ExchangeRef { namespace, name, only }: ExchangeRef) -> Self {
        Self {
            virtual_host: if namespace.is_empty() { "/".to_owned() } else { namespace },
            name,
            only,
        }
    }
}

impl From<ExchangeSettings> for Exchange {
    fn from(settings: ExchangeSettings) -> Self {
        let ExchangeSettings { kind, durable, auto_delete, internal, alternate } = settings;
        Self { kind, durable, auto_delete, internal, alternate: alternate.map(Into::into) }
    }
}

impl From<Exchange> for ExchangeSettings {
    fn from(Exchange { kind, durable, auto_delete, internal, alternate }: Exchange) -> Self {
        Self { kind, durable, auto_delete, internal, alternate: alternate.map(Into::into) }
    }
}

impl From<Gateway> for GatewayTopic {
    fn from(Gateway { name, settings }: Gateway) -> Self {
        Self { name, settings }
    }
}

impl From<GatewayTopic> for Gateway {
    fn from(GatewayTopic { name, settings }: GatewayTopic) -> Self {
        Self { name, settings }
    }
}

impl From<Subscription> for FanOutSubscription {
    fn from(Subscription { subscriber, endpoint, queues, is_raw }: Subscription) -> Self {
        Self::new(FanOutSubscriber { is_raw, ..subscriber }, endpoint, queues)
    }
}

impl From<FanOutSubscription> for Subscription {
    fn from(FanOutSubscription { subscriber, endpoint, queues, .. }: FanOutSubscription) -> Self {
        let is_raw = subscriber.is_raw;
        let subscriber = FanOutSubscriber { is_raw: false, ..subscriber };
        Self { subscriber, endpoint: endpoint.address, queues, is_raw }
    }
}

impl Topic {
    /// Declares a topic with this policy, and without any of the other optional keys. The policy's
    /// `kafka_cleanup` has no key, and is dropped.
    pub fn new(name: TopicName, partitions: u32, policy: &TopicPolicy) -> Self {
        Self {
            name,
            partitions,
            policy: TopicPolicy { kafka_cleanup: None, ..*policy },
            kafka_settings: None,
            labels: None,
            gateway: None,
            exchange: None,
            shard_offset: None,
            spread: None,
            webhook_secret: None,
            webhook_key: None,
        }
    }
}

impl Queue {
    /// Returns the queue's settings, as a patch of the defaults of [`DeploymentSpec::new`].
    pub fn patch(&self) -> DeploymentPatch {
        let selection =
            RecordSelection { expression: self.expression.clone(), filter: self.filter.clone() };
        let mut patch = DeploymentPatch {
            on: Some(self.on.clone()),
            selection: Some(selection),
            on_failure: self.on_failure,
            dlq: self.dlq.clone(),
            route: self.route().map(|route| Update::Set(Box::new(route))),
            ..DeploymentPatch::default()
        };
        self.delivery.copy_to(&mut patch);
        self.settings.copy_to(&mut patch);
        self.messages.copy_to(&mut patch);
        patch.annotated(self.annotations.clone())
    }

    /// Returns the route for failed records that the `route_*` keys describe, if they name a target.
    fn route(&self) -> Option<DeadLetterRoute> {
        let target = match (&self.route_to, &self.route_exchange) {
            (Some(topic), _) => RouteTarget::Topic(topic.clone()),
            (None, Some(exchange)) => ExchangeRef::from(exchange.clone()).into(),
            (None, None) => return None,
        };
        Some(DeadLetterRoute {
            target,
            key: self.route_key.clone(),
            queue_alias: self.route_alias.clone(),
        })
    }

    /// Declares a queue that exists on a broker.
    fn exported(deployment: ExportedDeployment<'_>) -> Self {
        let spec = deployment.spec;
        let patch = deployment.patch();
        let RecordSelection { expression, filter } = spec.selection();

        let route = spec.dead_letter_route();
        let (route_to, route_exchange) = match route.map(|route| route.target.clone()) {
            None => (None, None),
            Some(RouteTarget::Topic(topic)) => (Some(topic), None),
            Some(RouteTarget::Exchange(exchange)) => (None, Some(exchange.into())),
            Some(RouteTarget::QueueByKey { namespace }) => {
                (None, Some(ExchangeRef::new(&namespace, "").into()))
            }
        };

        Self {
            name: deployment.name.clone(),
            on: spec.on.clone(),
            expression,
            filter,
            delivery: (&patch).into(),
            settings: (&patch).into(),
            messages: (&patch).into(),
            on_failure: patch.on_failure,
            dlq: patch.dlq,
            route_to,
            route_exchange,
            route_key: route.and_then(|route| route.key.clone()),
            route_alias: route.and_then(|route| route.queue_alias.clone()),
            paused: deployment.paused_key(),
            annotations: spec.annotations.clone(),
        }
    }
}

impl Binding {
    /// Returns all of the binding's settings, as a patch.
    pub fn patch(&self) -> DeploymentPatch {
        let mut conditions = RecordConditions::default();
        self.conditions.copy_to(&mut conditions);

        let out = self.out.iter().map(|topic| OutputGrant { alias: None, topic: topic.clone() });
        let alternate = self.alternate.clone().map(Unrouted::Alternate);
        let patch = DeploymentPatch {
            on: Some(self.on.clone()),
            out: Some(out.collect()),
            queue: self.queue.clone(),
            subscription: self.subscription.clone().map(|declared| Box::new(declared.into())),
            unrouted: alternate.or_else(|| self.unrouted.clone()),
            conditions: Some(conditions),
            dlq: self.dlq.clone(),
            ..DeploymentPatch::default()
        };
        patch.annotated(self.annotations.clone())
    }

    /// Declares a binding that exists on a broker, and has these `conditions`.
    fn exported(deployment: ExportedDeployment<'_>, conditions: &RecordConditions) -> Self {
        let spec = deployment.spec;
        Self {
            name: deployment.name.clone(),
            on: spec.on.clone(),
            out: spec.out.iter().map(|grant| grant.topic.clone()).collect(),
            conditions: conditions.into(),
            dlq: spec.dlq().filter(|dlq| **dlq != deployment.name.dead_letter_topic()).cloned(),
            unrouted: deployment.unrouted_key(),
            alternate: deployment.alternate_key(),
            paused: deployment.paused_key(),
            queue: deployment.patch().queue,
            annotations: spec.annotations.clone(),
            subscription: spec.subscription().cloned().map(Into::into),
        }
    }
}

impl Webhook {
    /// Declares a webhook that exists on a broker, and sends to `target`.
    fn exported(deployment: ExportedDeployment<'_>, target: &WebhookSettings) -> Self {
        let mut headers = Vec::new();
        for (name, text) in target.headers.iter().cloned() {
            headers.push((name, WebhookHeaderValue { text, secret: None }));
        }
        for header in &target.secret_headers {
            let secret = Some((deployment.secret)(&header.name));
            headers.push((header.name.clone(), WebhookHeaderValue { text: String::new(), secret }));
        }

        let patch = deployment.patch();
        Self {
            name: deployment.name.clone(),
            on: deployment.spec.on.clone(),
            url: target.url.clone(),
            headers,
            filter: target.filter.clone(),
            expression: target.expression.clone(),
            delivery: (&patch).into(),
            limits: (&patch).into(),
            allow_private: target.allow_private,
            paused: deployment.paused_key(),
        }
    }
}

impl Cron {
    /// Returns the record that the cron entry produces.
    pub fn record(&self) -> Record {
        let Self { key, value, headers, .. } = self.clone();
        let headers = headers.into_iter();
        let headers = headers.map(|(name, value)| Header::new(Header::typed_name(&name), value));
        Record {
            key: key.map(Into::into),
            value: Some(value.into()),
            headers: headers.collect(),
            ..Record::default()
        }
    }
}

impl Token {
    /// Declares a token with these rights that never expires and has no access key. Each right in
    /// `rights.allow` becomes a grant on the topics that match `rights.topic`, ahead of those in
    /// `rights.grants`.
    pub fn new(name: TokenName, rights: &Rights) -> Self {
        let allowed =
            rights.allow.iter().map(|right| Grant::on_topics(*right, rights.topic.clone()));
        Self {
            name,
            grants: allowed.chain(rights.grants.iter().cloned()).collect(),
            read_state: Vec::new(),
            max_bytes_per_second: rights.quotas.bytes_per_second,
            max_deployments: rights.quotas.deployments,
            max_module_memory: rights.quotas.module_memory_bytes,
            expires_ms: None,
            aws: false,
        }
    }

    /// Returns the token's grants and quotas.
    pub fn rights(&self) -> Rights {
        let quotas = Quotas {
            bytes_per_second: self.max_bytes_per_second,
            deployments: self.max_deployments,
            module_memory_bytes: self.max_module_memory,
        };
        Rights { grants: self.grants.clone(), quotas, ..Rights::new([], TopicPattern::all()) }
    }
}

impl ModuleDeclaration {
    /// Returns the module to build and deploy, with its paths joined to `dir`, the directory of the
    /// project file.
    pub fn module(&self, dir: &Path) -> Module {
        let source = match (self.build.clone(), self.component.as_ref().map(|file| dir.join(file)))
        {
            (_, None) => self.entry.clone().map_or(Source::Cargo, Source::Entry),
            (None, Some(component)) => Source::Component(component),
            (Some(command), Some(component)) => Source::Command { command, component },
        };
        // Joining an empty path would add a slash.
        let path = self.path.as_ref().filter(|path| !path.as_os_str().is_empty());
        Module {
            name: self.name.to_string(),
            world: self.world,
            dir: path.map_or_else(|| dir.to_owned(), |path| dir.join(path)),
            source,
            deploy: self.deploy.patch(),
            paused: self.deploy.paused.unwrap_or(false),
            shard_offset: None,
            has_project_file: true,
            expect: self.expect.as_ref().map(|expect| dir.join(&expect.file)),
        }
    }

    /// Declares a module that exists on a broker. The declaration names a finished component, and no build.
    fn exported(deployment: ExportedDeployment<'_>) -> Self {
        Self {
            name: deployment.name.clone(),
            world: Some(deployment.spec.world()),
            path: None,
            entry: None,
            build: None,
            component: Some(deployment.component.to_owned()),
            deploy: Deploy::exported(deployment),
            expect: None,
        }
    }
}

impl Deploy {
    /// Returns the settings in a module's `deploy` table, as a patch. Configuration and secrets are
    /// sorted by name.
    pub fn patch(&self) -> DeploymentPatch {
        let deploy = self.clone();
        let mut patch = DeploymentPatch {
            on: deploy.on,
            out: deploy.out,
            config: deploy.config.map(Vec::from_iter),
            unrouted: deploy.alternate.map(Unrouted::Alternate).or(deploy.unrouted),
            allow_http: deploy.allow_http,
            allow_private: deploy.allow_private,
            secrets: deploy.secrets.map(Vec::from_iter),
            http_repeat: deploy.http_repeat.map(Vec::from_iter),
            ..DeploymentPatch::default()
        };
        self.consumer.copy_to(&mut patch);
        self.stream.copy_to(&mut patch);
        self.http.copy_to(&mut patch);
        self.limits.copy_to(&mut patch);
        patch
    }

    /// Declares the settings of a module on a broker that differ from the defaults.
    fn exported(deployment: ExportedDeployment<'_>) -> Self {
        let mut patch = deployment.patch();
        // The default number of lanes depends on the partitions that the sources had at the first deployment.
        patch.lanes = deployment.spec.stream().map(|stream| stream.lanes);

        Self {
            consumer: (&patch).into(),
            stream: (&patch).into(),
            http: (&patch).into(),
            limits: (&patch).into(),
            on: patch.on,
            out: patch.out,
            config: patch.config.map(BTreeMap::from_iter),
            allow_http: patch.allow_http,
            allow_private: patch.allow_private,
            secrets: patch.secrets.map(BTreeMap::from_iter),
            http_repeat: patch.http_repeat.map(BTreeMap::from_iter),
            unrouted: deployment.unrouted_key(),
            alternate: deployment.alternate_key(),
            paused: deployment.paused_key(),
        }
    }
}

/// A deployment on a broker that is being exported, with placeholders for what cannot be read from
/// the broker.
#[derive(Clone, Copy, derive_more::Debug)]
pub struct ExportedDeployment<'a> {
    /// The name of the deployment.
    pub name: &'a DeploymentName,
    /// The settings of the deployment's active version.
    pub spec: &'a DeploymentSpec,
    /// The resource limits of the deployment. Only modules declare them.
    pub limits: ModuleLimits,
    /// Whether to declare the deployment as paused.
    pub paused: bool,
    /// The path to declare as the `component` of a module.
    pub component: &'a Path,
    /// Given the name of a webhook's secret header, returns the variable or file to declare as the
    /// location of its value.
    #[debug(skip)]
    pub secret: &'a dyn Fn(&str) -> SecretSource,
}

impl ExportedDeployment<'_> {
    /// Returns the deployment's settings that differ from the defaults.
    fn patch(&self) -> DeploymentPatch {
        DeploymentPatch::from_spec(self.name, self.spec, self.limits)
    }

    /// Returns the value of the key `paused`. A running deployment omits the key, since `false` would undo a later pause.
    fn paused_key(&self) -> Option<bool> {
        self.paused.then_some(true)
    }

    /// Returns the value of the key `unrouted`, the policy for records that no binding or router
    /// copies. It is `None` unless they are refused: `keep` is the default, and an alternate topic
    /// is written as the key `alternate`.
    fn unrouted_key(&self) -> Option<Unrouted> {
        match self.spec.unrouted()? {
            Unrouted::Refuse => Some(Unrouted::Refuse),
            Unrouted::Keep | Unrouted::Alternate(_) => None,
        }
    }

    /// Returns the value of the key `alternate`: the topic for records without a route, if there is one.
    fn alternate_key(&self) -> Option<TopicName> {
        self.spec.unrouted()?.alternate().cloned()
    }
}

impl Declarations {
    /// Declares a module, queue, binding or webhook with the settings that differ from the defaults.
    pub fn add_deployment(&mut self, deployment: ExportedDeployment<'_>) {
        let keep = self.chosen_keep(deployment.spec);
        match &deployment.spec.kind {
            DeploymentKind::Queue(_) => self.queues.push(Queue::exported(deployment).into()),
            DeploymentKind::Binding { conditions, .. } => {
                let mut binding = Binding::exported(deployment, conditions);
                binding.unrouted = binding.unrouted.or(keep);
                self.bindings.push(binding.into());
            }
            DeploymentKind::Webhook { target, .. } => {
                self.webhooks.push(Webhook::exported(deployment, target).into());
            }
            DeploymentKind::Consumer(_)
            | DeploymentKind::Router { .. }
            | DeploymentKind::Filter => {
                let mut module = ModuleDeclaration::exported(deployment);
                module.deploy.unrouted = module.deploy.unrouted.or(keep);
                self.modules.push(module.into());
            }
        }
    }

    /// Returns the policy `keep` if the deployment has it on a declared route-only topic that is no
    /// AMQP exchange or SNS topic. A broker has no default there, so the file must state it.
    fn chosen_keep(&self, spec: &DeploymentSpec) -> Option<Unrouted> {
        let needs_choice = self.topics.iter().any(|topic| {
            topic.policy.route_only
                && topic.exchange.is_none()
                && topic.gateway.is_none()
                && spec.on.contains(&topic.name)
        });
        spec.unrouted().filter(|policy| needs_choice && **policy == Unrouted::Keep).cloned()
    }
}
