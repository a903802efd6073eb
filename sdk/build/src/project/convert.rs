//! Converts declarations to the settings of a broker, and those settings back to declarations.

use std::path::Path;

use logmill_model::{
    DeadLetterRoute, DeploymentKind, DeploymentName, DeploymentPatch, DeploymentSpec, Exchange,
    ExchangeRef, FailureAction, Grant, Header, ModuleLimits, OutputGrant, Quotas, Record,
    RecordConditions, RecordSelection, Rights, RouteTarget, SnsSubscriber, SnsSubscription,
    TokenName, TopicName, TopicPattern, TopicPolicy, Unrouted, Update, WebhookSettings,
};

use super::tables::{
    Binding, Cron, Declarations, Deploy, ExchangeName, ExchangeSettings, ModuleDeclaration, Queue,
    Subscription, Token, Topic, Webhook,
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

impl From<Subscription> for SnsSubscription {
    fn from(Subscription { subscriber, endpoint, queues, is_raw }: Subscription) -> Self {
        Self::new(SnsSubscriber { is_raw, ..subscriber }, endpoint, queues)
    }
}

impl From<SnsSubscription> for Subscription {
    fn from(SnsSubscription { subscriber, endpoint, queues, .. }: SnsSubscription) -> Self {
        let is_raw = subscriber.is_raw;
        let subscriber = SnsSubscriber { is_raw: false, ..subscriber };
        Self { subscriber, endpoint: endpoint.address, queues, is_raw }
    }
}

impl Topic {
    /// Declares a topic without Kafka settings, labels, a placement or a webhook secret. The policy's `kafka_cleanup` has no key.
    pub fn new(name: TopicName, partitions: u32, policy: &TopicPolicy) -> Self {
        Self {
            name,
            partitions,
            retention_time_ms: policy.retention_time_ms,
            retention_bytes: policy.retention_bytes,
            compact: policy.compact,
            route_only: policy.route_only,
            on_full: policy.on_full,
            remove_processed: policy.remove_processed,
            allow_discards: policy.allow_discards,
            dedupe_window_ms: policy.dedupe_window_ms,
            dedupe_scope: policy.dedupe_scope,
            ttl_ms: policy.ttl_ms,
            on_expired: policy.on_expired,
            max_record_bytes: policy.max_record_bytes,
            kafka_settings: None,
            labels: None,
            exchange: None,
            shard_offset: None,
            spread: None,
            webhook_secret: None,
            webhook_key: None,
        }
    }

    /// Its whole policy.
    pub fn policy(&self) -> TopicPolicy {
        TopicPolicy {
            retention_time_ms: self.retention_time_ms,
            retention_bytes: self.retention_bytes,
            compact: self.compact,
            route_only: self.route_only,
            on_full: self.on_full,
            remove_processed: self.remove_processed,
            allow_discards: self.allow_discards,
            dedupe_window_ms: self.dedupe_window_ms,
            dedupe_scope: self.dedupe_scope,
            ttl_ms: self.ttl_ms,
            on_expired: self.on_expired,
            max_record_bytes: self.max_record_bytes,
            kafka_cleanup: None,
        }
    }
}

impl Queue {
    /// Its settings, relative to the defaults of [`DeploymentSpec::new`].
    pub fn patch(&self) -> DeploymentPatch {
        let queue = self.clone();
        let exchange = queue.route_exchange.map(|exchange| ExchangeRef::from(exchange).into());
        let target = queue.route_to.map(RouteTarget::Topic).or(exchange);
        let route = target.map(|target| DeadLetterRoute {
            target,
            key: queue.route_key,
            queue_alias: queue.route_alias,
        });
        DeploymentPatch {
            on: Some(queue.on),
            from: queue.from,
            max_attempts: queue.max_attempts,
            backoff: queue.backoff,
            order: queue.order,
            on_failure: queue.on_failure,
            dlq: queue.dlq,
            selection: Some(RecordSelection { expression: queue.expression, filter: queue.filter }),
            route: route.map(|route| Update::Set(route.into())),
            lease_ms: queue.lease_ms,
            rate: queue.rate.map(Update::Set),
            ttl_ms: queue.ttl_ms.map(Update::Set),
            max_priority: queue.max_priority,
            max_length: queue.max_length.map(Update::Set),
            overflow: queue.overflow,
            single_active_consumer: queue.single_active_consumer,
            drop_expired: Some(queue.drop_expired),
            unlimited_leases: Some(queue.unlimited_leases),
            skip_discarded: Some(queue.skip_discarded),
            expires_ms: queue.expires_ms.map(Update::Set),
            delay_ms: Some(queue.delay_ms),
            default_delay_ms: Some(queue.default_delay_ms),
            policy: queue.policy.map(Update::Set),
            max_message_bytes: queue.max_message_bytes,
            dedupe_scope: Some(queue.dedupe_scope),
            ..DeploymentPatch::default().annotated(queue.annotations)
        }
    }
}

impl Binding {
    /// All of its settings.
    pub fn patch(&self) -> DeploymentPatch {
        let Self { on, out, pattern, headers, any, expression, unrouted, alternate, .. } =
            self.clone();
        DeploymentPatch {
            on: Some(on),
            out: Some(out.into_iter().map(|topic| OutputGrant { alias: None, topic }).collect()),
            queue: self.queue.clone(),
            subscription: self.subscription.clone().map(|declared| Box::new(declared.into())),
            unrouted: Some(alternate.map(Unrouted::Alternate).or(unrouted).unwrap_or_default()),
            conditions: Some(RecordConditions {
                key: self.key.clone(),
                filter_policy: self.filter_policy.clone(),
                filter_policy_scope: self.filter_policy_scope,
                set_headers: self.set_headers.clone(),
                pattern,
                headers,
                any,
                expression,
            }),
            ..DeploymentPatch::default().annotated(self.annotations.clone())
        }
    }

    /// Declares an exported binding.
    fn from_spec(
        name: DeploymentName,
        spec: &DeploymentSpec,
        conditions: &RecordConditions,
        deploy: Deploy,
    ) -> Self {
        let Deploy { unrouted, alternate, paused, .. } = deploy;
        let RecordConditions {
            key,
            pattern,
            headers,
            any,
            expression,
            filter_policy,
            filter_policy_scope,
            set_headers,
        } = conditions.clone();
        let out = spec.out.iter().map(|grant| grant.topic.clone()).collect();
        Self {
            name,
            on: spec.on.clone(),
            out,
            key,
            pattern,
            headers,
            any,
            expression,
            filter_policy,
            filter_policy_scope,
            set_headers,
            unrouted,
            alternate,
            paused,
            queue: if let DeploymentKind::Binding { queue, .. } = &spec.kind {
                queue.clone()
            } else {
                None
            },
            annotations: spec.annotations.clone(),
            subscription: spec.subscription().cloned().map(Into::into),
        }
    }
}

impl Cron {
    /// The record that it produces.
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
    /// Declares a token that never expires and has no access key. `allow` becomes the first grants.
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

    /// Its grants and quotas.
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
    /// The module to build, given the directory of the project file.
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
}

impl Deploy {
    /// The settings that it has. Configuration and secrets are sorted by name.
    pub fn patch(&self) -> DeploymentPatch {
        let deploy = self.clone();
        DeploymentPatch {
            on: deploy.on,
            out: deploy.out,
            config: deploy.config.map(Vec::from_iter),
            from: deploy.from,
            max_attempts: deploy.max_attempts,
            backoff: deploy.backoff,
            order: deploy.order,
            max_parked: deploy.max_parked,
            dlq: deploy.dlq,
            idempotency: deploy.idempotency,
            idempotency_window_ms: deploy.idempotency_window_ms,
            idempotency_scope: deploy.idempotency_scope,
            state_history_ms: deploy.state_history_ms,
            lanes: deploy.lanes,
            event_time: deploy.event_time,
            grace_ms: deploy.grace_ms,
            idle_ms: deploy.idle_ms,
            tables: deploy.tables,
            misplaced_keys: deploy.misplaced_keys,
            unrouted: deploy.alternate.map(Unrouted::Alternate).or(deploy.unrouted),
            allow_http: deploy.allow_http,
            allow_private: deploy.allow_private,
            secrets: deploy.secrets.map(Vec::from_iter),
            http_rate: deploy.http_rate.map(Update::Set),
            http_concurrency: deploy.http_concurrency.map(Update::Set),
            http_timeout_ms: deploy.http_timeout_ms,
            http_max_attempts: deploy.http_max_attempts,
            memory_bytes: deploy.memory_bytes,
            deadline_ms: deploy.deadline_ms,
            max_state_bytes: deploy.max_state_bytes,
            ..DeploymentPatch::default()
        }
    }

    /// The settings that differ from the defaults.
    fn from_spec(spec: &DeploymentSpec, default: &DeploymentSpec, limits: ModuleLimits) -> Self {
        let specs = [Some(spec), Some(default)];
        let delivery = [spec.delivery(), default.delivery()];
        let consumer = [spec.consumer(), default.consumer()];
        let stream = [spec.stream(), default.stream()];
        let default_limits = ModuleLimits::default();
        let limits = [Some(&limits), Some(&default_limits)];
        Self {
            on: changed(specs, |spec| spec.on.clone()),
            out: changed(specs, |spec| spec.out.clone()),
            config: changed(specs, |spec| spec.config.iter().cloned().collect()),
            from: changed(delivery, |delivery| delivery.from),
            max_attempts: changed(delivery, |delivery| delivery.max_attempts),
            backoff: changed(delivery, |delivery| delivery.backoff.clone()),
            order: changed(delivery, |delivery| delivery.order),
            max_parked: changed(delivery, |delivery| delivery.max_parked),
            dlq: changed(specs, |spec| spec.dlq().cloned()).flatten(),
            idempotency: changed(consumer, |consumer| consumer.idempotency.clone()),
            idempotency_window_ms: changed(consumer, |consumer| consumer.idempotency_window_ms),
            idempotency_scope: changed(consumer, |consumer| consumer.idempotency_scope),
            state_history_ms: spec.consumer().and_then(|consumer| consumer.state_history_ms),
            // Its default depends on the partitions that the sources had at first.
            lanes: spec.stream().map(|stream| stream.lanes),
            event_time: changed(stream, |stream| stream.event_time.clone()),
            grace_ms: changed(stream, |stream| stream.grace_ms),
            idle_ms: changed(stream, |stream| stream.idle_ms),
            tables: changed(stream, |stream| stream.tables.clone()),
            misplaced_keys: changed(stream, |stream| stream.misplaced_keys),
            allow_http: changed(specs, |spec| spec.http().hosts.clone()),
            allow_private: changed(specs, |spec| spec.http().allow_private),
            secrets: changed(specs, |spec| spec.http().secrets.iter().cloned().collect()),
            http_rate: spec.http_limits().rate,
            http_concurrency: spec.http_limits().concurrency,
            http_timeout_ms: spec.http_limits().timeout_ms,
            http_max_attempts: spec.consumer().and_then(|consumer| consumer.http_max_attempts),
            unrouted: spec.unrouted().filter(|policy| **policy == Unrouted::Refuse).cloned(),
            alternate: spec.unrouted().and_then(Unrouted::alternate).cloned(),
            memory_bytes: changed(limits, |limits| limits.memory_bytes),
            deadline_ms: changed(limits, |limits| limits.deadline_ms),
            max_state_bytes: changed(limits, |limits| limits.max_state_bytes),
            paused: None,
        }
    }
}

/// A setting of the first, if it differs from that of the second.
fn changed<S, T: PartialEq>(both: [Option<&S>; 2], setting: impl Fn(&S) -> T) -> Option<T> {
    let [value, default] = both.map(|settings| settings.map(&setting));
    if value == default { None } else { value }
}

/// A deployment on a broker, with placeholders for what cannot be read from there.
#[derive(Clone, Copy, derive_more::Debug)]
pub struct ExportedDeployment<'a> {
    /// Its name.
    pub name: &'a DeploymentName,
    /// Its settings.
    pub spec: &'a DeploymentSpec,
    /// Its limits. Only modules declare them.
    pub limits: ModuleLimits,
    /// Whether to declare it as paused.
    pub paused: bool,
    /// The `component` of a module.
    pub component: &'a Path,
    /// Returns a source for the webhook's secret header of this name.
    #[debug(skip)]
    pub secret: &'a dyn Fn(&str) -> SecretSource,
}

/// The headers of a webhook as they are declared. `secret` returns the source of a secret header.
fn webhook_headers(
    target: &WebhookSettings,
    secret: &dyn Fn(&str) -> SecretSource,
) -> impl Iterator<Item = (String, WebhookHeaderValue)> {
    let plain = target.headers.iter().cloned();
    let plain = plain.map(|(name, text)| (name, WebhookHeaderValue { text, secret: None }));
    let secrets = target.secret_headers.iter().map(|header| {
        let secret = Some(secret(&header.name));
        (header.name.clone(), WebhookHeaderValue { text: String::new(), secret })
    });
    plain.chain(secrets)
}

impl Declarations {
    /// Declares a module, queue, binding or webhook with the settings that differ from the defaults.
    pub fn add_deployment(&mut self, deployment: ExportedDeployment<'_>) {
        let ExportedDeployment { name, spec, limits, component, secret, .. } = deployment;
        let default = spec.defaults(name);
        let paused = deployment.paused.then_some(true);
        let deploy = Deploy { paused, ..Deploy::from_spec(spec, &default, limits) };
        let RecordSelection { expression, filter } = spec.selection();
        let name = name.clone();
        let on = spec.on.clone();
        match &spec.kind {
            DeploymentKind::Queue(queue) => {
                let Deploy { from, max_attempts, backoff, order, dlq, .. } = deploy;
                let lease_ms = changed([Some(queue), default.queue()], |queue| queue.lease_ms);
                let route = spec.dead_letter_route();
                let (route_to, route_exchange) = match route.map(|route| route.target.clone()) {
                    None => (None, None),
                    Some(RouteTarget::Topic(topic)) => (Some(topic), None),
                    Some(RouteTarget::Exchange(exchange)) => (None, Some(exchange.into())),
                    Some(RouteTarget::QueueByKey { namespace }) => {
                        (None, Some(ExchangeRef::new(&namespace, "").into()))
                    }
                };
                let queue = Queue {
                    name,
                    on,
                    expression,
                    filter,
                    from,
                    lease_ms,
                    rate: queue.rate,
                    max_attempts,
                    backoff,
                    order,
                    on_failure: spec.drops_failed().then_some(FailureAction::Drop),
                    dlq,
                    route_to,
                    route_exchange,
                    route_key: route.and_then(|route| route.key.clone()),
                    route_alias: route.and_then(|route| route.queue_alias.clone()),
                    ttl_ms: queue.ttl_ms,
                    max_priority: Some(queue.max_priority).filter(|max| *max > 0),
                    max_length: queue.max_length,
                    overflow: changed([Some(queue), default.queue()], |queue| queue.overflow),
                    single_active_consumer: queue.single_active_consumer.then_some(true),
                    drop_expired: queue.drop_expired,
                    unlimited_leases: queue.unlimited_leases,
                    skip_discarded: queue.skip_discarded,
                    expires_ms: queue.lifetime.expires_ms,
                    paused,
                    delay_ms: queue.delay_ms,
                    default_delay_ms: queue.default_delay_ms,
                    policy: queue.policy.clone(),
                    max_message_bytes: queue.max_message_bytes,
                    dedupe_scope: queue.dedupe_scope,
                    annotations: spec.annotations.clone(),
                };
                self.queues.push(queue.into());
            }
            DeploymentKind::Binding { conditions, .. } => {
                let binding = Binding::from_spec(name, spec, conditions, deploy);
                self.bindings.push(binding.into());
            }
            DeploymentKind::Webhook { target, limits, .. } => {
                let Deploy { from, max_attempts, backoff, order, .. } = deploy;
                let webhook = Webhook {
                    name,
                    on,
                    url: target.url.clone(),
                    headers: webhook_headers(target, secret).collect(),
                    filter,
                    expression,
                    from,
                    max_attempts,
                    backoff,
                    order,
                    rate: limits.rate,
                    concurrency: limits.concurrency,
                    timeout_ms: limits.timeout_ms,
                    allow_private: target.allow_private,
                    paused,
                };
                self.webhooks.push(webhook.into());
            }
            DeploymentKind::Consumer(_)
            | DeploymentKind::Router { .. }
            | DeploymentKind::Filter => {
                let module = ModuleDeclaration {
                    name,
                    world: Some(spec.world()),
                    path: None,
                    entry: None,
                    build: None,
                    component: Some(component.to_owned()),
                    deploy,
                    expect: None,
                };
                self.modules.push(module.into());
            }
        }
    }
}
