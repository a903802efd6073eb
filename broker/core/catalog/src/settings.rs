//! Resolves the settings of a deploy request: the request overrides the previous version, which
//! overrides the defaults. Then checks that the result is within the limits, and fits the module
//! and its *world*, the kind of deployment (such as consumer or queue).
//!
//! A *complete* request is a whole specification, as from a project file, so a setting that it
//! omits gets its default. An *owner* is the project and environment that a resource belongs to.

pub(crate) mod choices;
pub mod placement;
pub(crate) mod previous;
pub(crate) mod route_only;
pub mod routers;
pub(crate) mod stream;

use std::collections::BTreeSet;
use std::fmt::Display;

use logmill_matching::bindings::Binding;
use logmill_model::internal::{TopicRecord, VersionRecord};
use logmill_model::{
    DeadLetterRoute, DeathHistory, DeliverySpec, DeploymentKind, DeploymentName, DeploymentPatch,
    DeploymentSpec, DesiredState, ExchangeRef, HttpGrants, HttpLimits, Idempotency,
    ModuleDescription, ModuleLimits, OnFailure, Order, OutputGrant, Owner, QueuePolicyParser,
    QueueSpec, RouteTarget, StartPosition, TopicName, World, format_duration,
};
use logmill_wire::DeployRequest;

use crate::egress::access::HttpAccess;
use crate::egress::{url, webhook_headers};
use crate::limits::LEASE_MS_RANGE;
use crate::{Catalog, Error, Principal, Role};
use choices::{require_grace, require_unrouted, resolve_idempotency_keys, resolve_repeat_rules};
use previous::{Content, Previous};

/// The pause reason of a deployment that was deployed paused, or paused by an operator.
pub const MANUAL_PAUSE_REASON: &str = "by hand";
/// The maximum number of source topics of a deployment.
const SOURCES_MAX: usize = 64;
/// The maximum number of output topics of a deployment.
const OUTPUTS_MAX: usize = 64;
/// The maximum size of a module's config, in bytes. The same limit applies to a deployment's
/// annotations, queue policy and subscription endpoint together.
const CONFIG_BYTES_MAX: usize = 64 * 1024;
/// The shortest time after which an unused queue may expire, in milliseconds.
const EXPIRES_MS_MIN: u64 = 1000;
/// The valid values for a queue's maximum message size, in bytes: 1 KiB to 1 MiB.
const MESSAGE_BYTES: std::ops::RangeInclusive<u64> = 1 << 10..=1 << 20;
const ATTEMPTS_MAX: u32 = DeliverySpec::ATTEMPTS_MAX;
/// The valid values for a module's memory limit, in bytes: 64 KiB to 4 GiB.
const MEMORY_BYTES: std::ops::RangeInclusive<u64> = 1 << 16..=4 << 30;
/// The valid values for the time limit of one call of a module, in milliseconds.
const DEADLINE_MS: std::ops::RangeInclusive<u64> = 1..=60_000;

/// The result of resolving a deploy request: everything that the deployment would have afterward,
/// validated and authorized.
#[derive(Debug, PartialEq)]
pub struct ResolvedSettings {
    pub settings: DeploymentSpec,
    /// The limits of the module. Memory and deadline are 0 for a deployment without a module.
    pub limits: ModuleLimits,
    /// Whether the deployment runs or is paused after the deploy.
    pub state: DesiredState,
    /// The names of the settings that a project file has set, and that are reset when it no longer
    /// does.
    pub(crate) declared: BTreeSet<String>,
    /// The comparison with the active version, or `None` for a new deployment.
    pub previous: Option<Previous>,
}

/// Returns an [`Error::DeploymentRejected`] with this reason.
pub fn rejected(why: impl Display) -> Error {
    Error::DeploymentRejected(why.to_string())
}

/// Checks that a stream module is not in the middle of a reset, before a change that could start
/// it.
///
/// # Errors
/// [`Error::DeploymentRejected`] if only a part of the module was reset so far.
pub fn require_complete_reset(catalog: &Catalog, name: &DeploymentName) -> Result<(), Error> {
    match catalog.deployment(name).map(|record| &record.state) {
        Some(state @ DesiredState::Resetting) if let Some(reason) = state.pause_reason() => {
            Err(rejected(format!("{name} stays paused, because {reason}")))
        }
        _ => Ok(()),
    }
}

/// Rejects a project's change of a resource that another project or environment owns. `owner` is
/// the resource's owner, and `requested` is the project that makes the request. The check passes if
/// either is `None`.
pub(crate) fn check_owner(
    resource: impl Display,
    owner: Option<&Owner>,
    requested: Option<&Owner>,
) -> Result<(), Error> {
    match owner.zip(requested).filter(|(owner, requested)| owner != requested) {
        None => Ok(()),
        Some((Owner { project, environment }, _)) => Err(Error::InvalidChange(format!(
            "{resource} belongs to environment {environment} of project {project}; change it there, or use another name"
        ))),
    }
}

/// Rejects a project's deletion of a resource that it does not own. `owner` is the resource's
/// owner, and `required` is the project that makes the request. The check passes if the request is
/// not from a project.
pub(crate) fn require_owner(
    resource: impl Display,
    owner: Option<&Owner>,
    required: Option<&Owner>,
) -> Result<(), Error> {
    match required.filter(|required| owner != Some(*required)) {
        None => Ok(()),
        Some(Owner { project, environment }) => Err(Error::InvalidChange(format!(
            "{resource} does not belong to environment {environment} of project {project}, so it was not deleted"
        ))),
    }
}

impl ResolvedSettings {
    /// Resolves the settings of a request, then validates and authorizes them.
    ///
    /// `worlds` are the worlds that the request's module exports, or `None` if it has no module.
    /// `is_stream` tells whether the module also exports `timers`, which makes a consumer a stream
    /// module. `policy_parser` validates the access policy of a queue; without it, a policy is
    /// rejected.
    ///
    /// # Errors
    /// [`Error::DeploymentRejected`] for invalid settings, [`Error::Forbidden`] for a missing
    /// right, and [`Error::InvalidChange`] if the deployment belongs to another project.
    pub fn resolve(
        principal: &Principal,
        request: &DeployRequest,
        worlds: Option<&[World]>,
        is_stream: bool,
        catalog: &Catalog,
        policy_parser: Option<QueuePolicyParser>,
    ) -> Result<Self, Error> {
        let existing = catalog.deployment(&request.name);
        let before = catalog.active_version(&request.name);
        let world = world(request, worlds, existing.map(|record| record.world))?;
        let name = &request.name;
        let active = before.map(|version| &version.settings);

        // Start from the active version or from the defaults, and apply the request.
        let mut defaults = stream::defaults(name, world, is_stream, active)?;
        if let Some(active) = active {
            request.patch.keep_stored_retries(&mut defaults, active);
        }
        let (mut settings, mut limits) = match active.zip(existing) {
            Some((active, record)) if !request.complete => (active.clone(), record.limits),
            _ => (defaults, ModuleLimits::default()),
        };
        let declared = existing.map(|record| record.declared.clone()).unwrap_or_default();
        if request.declared.is_some() {
            DeploymentPatch::reset(&declared, name, &mut settings, &mut limits);
        }
        let declared = declared_after(&declared, request);
        request
            .patch
            .apply(name, &mut settings, &mut limits)
            .map_err(|error| rejected(error.to_string()))?;
        let added_start = request.patch.start_in_added_sources(active);
        if existing.is_some()
            && !request.complete
            && let Some(from) = request.patch.from
            && added_start.is_none()
        {
            return Err(position_is_fixed(name, &settings, from));
        }
        change_config(&mut settings.config, request)?;
        add_binding_dlq(name, &mut settings, active);
        if request.queue_topic.is_some() {
            read_own_topic(name, &mut settings, catalog)?;
        }
        if request.complete
            && let Some(active) = active
        {
            settings.inherit_history(active, added_start);
        }
        stream::resolve_lanes(&mut settings, request, active, catalog)?;
        resolve_repeat_rules(&mut settings, &request.patch, active);

        // Validate the result.
        check(&settings)?;
        require_grace(&settings, &request.patch, active)?;
        resolve_idempotency_keys(&mut settings, active)?;
        if let Some(queue) = settings.queue() {
            check_queue(name, queue, catalog, policy_parser)?;
        }
        if settings.subscription().is_some_and(|subscription| !subscription.fits(name, &settings)) {
            return Err(rejected(
                "the name and topics of a subscription must match its ARN and queues",
            ));
        }

        // Authorize it.
        principal.authorize_version(&settings, active)?;
        principal.authorize_reads(catalog, &settings)?;
        // This reveals a setting of the sources, so it follows their authorization.
        require_unrouted(name, &settings, &request.patch, active, catalog)?;
        let owner = existing.and_then(|record| record.owner.as_ref());
        check_owner(format_args!("{world} {name}"), owner, request.owner.as_ref())?;
        if let Some(consumer) = settings.consumer_mut() {
            approve_hosts(principal, request, &mut consumer.http, active)?;
        }

        if !world.has_module() {
            limits = ModuleLimits { memory_bytes: 0, deadline_ms: 0, ..ModuleLimits::default() };
        }
        let requested = if request.paused {
            DesiredState::Paused { reason: MANUAL_PAUSE_REASON.to_owned() }
        } else {
            DesiredState::Running
        };
        let Some((record, version)) = existing.zip(before) else {
            return Ok(Self { settings, limits, declared, state: requested, previous: None });
        };

        let keeps_pause = request.complete && record.state != DesiredState::Running;
        let requested = if keeps_pause { record.state.clone() } else { requested };
        let after = Content { digest: request.digest, settings: &settings, limits };
        let (previous, state) = Previous::compare(record, version, after, requested);
        Ok(Self { settings, limits, declared, state, previous: Some(previous) })
    }

    /// Resolves the settings of a module that runs without being deployed, on a machine with
    /// `machine_bytes` of memory.
    ///
    /// # Errors
    /// The errors of [`Self::resolve`], [`Error::DeploymentRejected`] for invalid limits, and
    /// [`Error::QuotaExceeded`].
    pub fn resolve_trial(
        principal: &Principal,
        request: &DeployRequest,
        module: &ModuleDescription,
        catalog: &Catalog,
        machine_bytes: u64,
    ) -> Result<Self, Error> {
        let resolved = Self::resolve(
            principal,
            request,
            Some(&module.worlds),
            module.is_stream,
            catalog,
            None,
        )?;
        check_limits(
            &resolved.limits,
            resolved.settings.world(),
            &request.name,
            &resolved.settings.on,
            catalog,
            machine_bytes,
        )?;
        principal.check_quotas(catalog, &request.name, resolved.limits.memory_bytes)?;
        Ok(resolved)
    }

    /// Returns whether the active version already has the same module, settings and limits, so that
    /// the deploy creates no new version.
    pub(crate) fn keeps_version(&self) -> bool {
        self.previous.as_ref().is_some_and(|previous| previous.is_same)
    }
}

/// Gives a binding with an expression its default dead-letter topic, unless it has one. If the
/// `active` version lacks that too, it is added only when a record needs it, so that deploying the
/// same settings again changes nothing.
fn add_binding_dlq(
    name: &DeploymentName,
    settings: &mut DeploymentSpec,
    active: Option<&DeploymentSpec>,
) {
    if active.is_none_or(|active| active.missing_binding_dlq(name).is_none())
        && let Some(topic) = settings.missing_binding_dlq(name)
        && let DeploymentKind::Binding { dlq, .. } = &mut settings.kind
    {
        *dlq = Some(topic);
    }
}

/// Returns the error for a deploy that sets the start position `from` of an existing deployment,
/// although it applies to none of its sources.
fn position_is_fixed(
    name: &DeploymentName,
    settings: &DeploymentSpec,
    from: StartPosition,
) -> Error {
    let reset = match settings.stream() {
        Some(_) => format!("`logmill module reset {name} --to {from} --forget-state`"),
        None => format!("`logmill module reset {name} --to {from}`"),
    };
    rejected(format!(
        "{name} already exists and keeps its position; deploy it without --from, and move it with {reset}"
    ))
}

/// Returns the names of the settings that belong to the project file after a request, given those
/// that did `before`.
///
/// Removing such a setting from the file removes it from the deployment, while settings from flags
/// stay, as in the three-way merge of `kubectl apply`. A removed setting stays in the set, since a
/// rollback can restore its value.
fn declared_after(before: &BTreeSet<String>, request: &DeployRequest) -> BTreeSet<String> {
    let set = request.patch.names();
    let mut declared = before - &set;
    if !request.config_set.is_empty() {
        declared.remove("config");
    }
    declared.extend(request.declared.iter().flat_map(|file| file & &set));
    declared
}

/// Records in `grants` whether an administrator chose the hosts, and rejects secrets or
/// private-network access for hosts that none did. This way, an administrator's secret never goes
/// to an inherited host that another token chose.
fn approve_hosts(
    principal: &Principal,
    request: &DeployRequest,
    grants: &mut HttpGrants,
    active: Option<&DeploymentSpec>,
) -> Result<(), Error> {
    let is_named_by_admin = request.patch.allow_http.is_some() && principal.is_administrator();
    if is_named_by_admin || grants.hosts.is_empty() {
        grants.has_unapproved_hosts = false;
    } else if active.is_none_or(|active| HttpAccess::adds_hosts(grants, active.http())) {
        grants.has_unapproved_hosts = true;
    }
    if grants.has_unapproved_hosts && grants.is_privileged() {
        return Err(rejected(format!(
            "a token without admin rights chose its hosts ({}); name the hosts that may get secrets or private-network access with --allow-http",
            grants.hosts.join(", ")
        )));
    }
    Ok(())
}

/// Chooses the world of the deployment. `exported` are the worlds that its module exports, or
/// `None` if it has no module. `before` is the world of the existing deployment, which cannot
/// change.
fn world(
    request: &DeployRequest,
    exported: Option<&[World]>,
    before: Option<World>,
) -> Result<World, Error> {
    let Some(exported) = exported else {
        let world = request.world.filter(|world| !world.has_module());
        let world = world.ok_or_else(|| rejected("it has no module; upload one first"))?;
        return require_same_world(request, world, before);
    };

    let list = exported.iter().map(|world| world.as_str()).collect::<Vec<_>>().join(", ");
    let world = match (request.world.or(before), exported) {
        (Some(world), _) => world,
        (None, [world]) => *world,
        (None, _) => {
            return Err(rejected(format!(
                "the module exports {list}; choose one with --world, or with `world` in its logmill.toml"
            )));
        }
    };
    if !exported.contains(&world) {
        return Err(rejected(format!("the module exports {list}, not {world}")));
    }
    require_same_world(request, world, before)
}

/// Returns `world`, or an error if the deployment exists with the different world `before`.
fn require_same_world(
    request: &DeployRequest,
    world: World,
    before: Option<World>,
) -> Result<World, Error> {
    match before {
        Some(before) if before != world => {
            let name = &request.name;
            Err(rejected(format!("{name} is a {before}, not a {world}; use another name")))
        }
        _ => Ok(world),
    }
}

/// Sets and unsets the entries of a module's config that the request names, and keeps the others.
fn change_config(config: &mut Vec<(String, String)>, request: &DeployRequest) -> Result<(), Error> {
    for name in &request.config_unset {
        if request.config_set.iter().any(|(set, _)| set == name) {
            return Err(rejected(format!("cannot both set and unset {name}")));
        }
        let Some(at) = config.iter().position(|(known, _)| known == name) else {
            let known: Vec<&str> = config.iter().map(|(known, _)| known.as_str()).collect();
            let known = if known.is_empty() { "nothing".to_owned() } else { known.join(", ") };
            return Err(rejected(format!("cannot unset {name}: its config has {known}")));
        };
        config.remove(at);
    }
    for (name, value) in &request.config_set {
        match config.iter_mut().find(|(known, _)| known == name) {
            Some((_, known)) => known.clone_from(value),
            None => config.push((name.clone(), value.clone())),
        }
    }
    Ok(())
}

/// Checks the module limits of a deployment with the sources `on`, and that an instance of its
/// module needs at most half of the machine's memory, `machine_bytes`. For a router, that applies
/// to the sum over all routers of each source, since those have to run together.
///
/// The limits of other deployments do not matter, since invocations wait for each other when memory
/// is scarce.
pub(crate) fn check_limits(
    limits: &ModuleLimits,
    world: World,
    name: &DeploymentName,
    on: &[TopicName],
    catalog: &Catalog,
    machine_bytes: u64,
) -> Result<(), Error> {
    if !MEMORY_BYTES.contains(&limits.memory_bytes) {
        let bytes = limits.memory_bytes;
        return Err(rejected(format!(
            "memory must be between 64 KiB and 4 GiB, got {bytes} bytes"
        )));
    }
    if !DEADLINE_MS.contains(&limits.deadline_ms) {
        let ms = limits.deadline_ms;
        return Err(rejected(format!("deadline must be between 1ms and 60s, got {ms}ms")));
    }
    let state = limits.max_state_bytes;
    if world != World::Consumer && state != ModuleLimits::default().max_state_bytes {
        return Err(rejected(format!("--max-state applies only to consumers, not to a {world}")));
    }
    if state == 0 {
        return Err(rejected("the state limit must be at least 1 byte"));
    }

    let other_routers = |topic| {
        let others = catalog.users(topic, Role::Router).filter(|(other, _)| *other != name);
        others.filter_map(|(other, _)| Some(catalog.deployment(other)?.limits.memory_bytes)).sum()
    };
    let others: u64 = match world {
        World::Router => on.iter().map(other_routers).max().unwrap_or(0),
        _ => 0,
    };
    if others + limits.memory_bytes > machine_bytes / 2 {
        let who = if others > 0 { "the routers of its topic" } else { "an instance" };
        return Err(rejected(format!(
            "{who} may use {} MiB, but the machine has {} MiB and allows half of that; lower --memory",
            (others + limits.memory_bytes) >> 20,
            machine_bytes >> 20
        )));
    }
    Ok(())
}

/// Validates the settings of any kind of deployment, as far as that needs no catalog.
fn check(settings: &DeploymentSpec) -> Result<(), Error> {
    let DeploymentSpec { on, out, config, .. } = settings;
    if on.is_empty() {
        return Err(rejected("a source topic is required; specify one with --on"));
    }
    if on.len() > SOURCES_MAX || out.len() > OUTPUTS_MAX {
        return Err(rejected(format!(
            "a deployment must have at most {SOURCES_MAX} sources and {OUTPUTS_MAX} outputs"
        )));
    }

    if let Some(delivery) = settings.delivery() {
        check_delivery(delivery, settings)?;
    }
    check_kind(settings)?;
    check_http_limits(settings)?;
    stream::check(settings)?;

    if !config.is_empty() && !settings.world().has_module() {
        return Err(rejected(format!("only modules have a config, unlike a {}", settings.world())));
    }
    let annotations = settings.annotations.iter().flat_map(|(name, value)| [name, value]);
    let policy = settings.queue().and_then(|queue| queue.policy.as_ref());
    let endpoint = settings.subscription().map(|subscription| &subscription.endpoint.address);
    let bytes: usize = annotations.chain(policy).chain(endpoint).map(String::len).sum();
    if bytes > CONFIG_BYTES_MAX {
        return Err(rejected(format!(
            "annotations and policies must be at most {CONFIG_BYTES_MAX} bytes, got {bytes}"
        )));
    }
    let config_bytes: usize = config.iter().map(|(key, value)| key.len() + value.len()).sum();
    if config_bytes > CONFIG_BYTES_MAX {
        return Err(rejected(format!(
            "config must be at most {CONFIG_BYTES_MAX} bytes, got {config_bytes}"
        )));
    }

    if let Some(name) = first_duplicate(on.iter().map(TopicName::as_str)) {
        return Err(rejected(format!("source {name} is specified twice")));
    }
    if let Some(name) = first_duplicate(out.iter().map(OutputGrant::name)) {
        return Err(rejected(format!("output {name} is specified twice")));
    }
    Ok(())
}

/// Checks the settings that only a queue has.
fn check_queue(
    name: &DeploymentName,
    queue: &QueueSpec,
    catalog: &Catalog,
    policy_parser: Option<QueuePolicyParser>,
) -> Result<(), Error> {
    if !LEASE_MS_RANGE.contains(&queue.lease_ms) {
        let lease = format_duration(queue.lease_ms);
        return Err(rejected(format!("lease must be between 1s and 12h, got {lease}")));
    }
    if let Some(ms) = queue.lifetime.expires_ms.filter(|ms| *ms < EXPIRES_MS_MIN) {
        return Err(rejected(format!("expires must be at least 1s, got {}", format_duration(ms))));
    }
    if let Some(bytes) = queue.max_message_bytes.filter(|bytes| !MESSAGE_BYTES.contains(bytes)) {
        return Err(rejected(format!("message size must be between 1 KiB and 1 MiB, got {bytes}")));
    }
    // Any token can create such a queue, and bind it to what it may consume.
    if queue.rejects_at().is_some() && logmill_model::PrivateName::parse(name.as_str()).is_some() {
        return Err(rejected(
            "a private queue cannot reject records; give it a name, or use drop-head",
        ));
    }
    if let Some(policy) = &queue.policy {
        let Some(parse) = policy_parser else {
            return Err(rejected("invalid policy: this broker supports no queue policies"));
        };
        parse(policy, name.as_str()).map_err(|why| rejected(format!("invalid policy: {why}")))?;
    }

    match &queue.delivery.on_failure {
        OnFailure::Route { route } => check_route(name, route, catalog),
        _ => Ok(()),
    }
}

/// Checks the route for the failed records of the queue `name`, and the topic that it leads to if
/// that is known already.
fn check_route(
    name: &DeploymentName,
    route: &DeadLetterRoute,
    catalog: &Catalog,
) -> Result<(), Error> {
    for text in route.key.iter().chain(&route.queue_alias) {
        check_route_text(text).map_err(rejected)?;
    }
    let topic = match &route.target {
        RouteTarget::Exchange(exchange) => {
            check_exchange_ref(exchange).map_err(rejected)?;
            catalog.exchange(exchange).filter(|topic| exchange.allows(topic))
        }
        RouteTarget::QueueByKey { namespace } => {
            check_route_text(namespace).map_err(rejected)?;
            route.topic(None)
        }
        RouteTarget::Topic(topic) => Some(topic.clone()),
    };

    let Some(topic) = topic else { return Ok(()) };
    catalog.require_ordinary(&topic)?;
    if catalog.has_user(&topic, Role::Router) {
        return Err(rejected(format!(
            "topic {topic} has a router, which sees only produced records, not the failed ones of {name}; replace the router with a binding"
        )));
    }
    Ok(())
}

/// Checks that a name or key of a queue's route for failed records has at most 255 bytes, so that
/// it fits in the history of failures that routed records carry.
fn check_route_text(text: &str) -> Result<(), String> {
    let bytes = text.len();
    let max = DeathHistory::TEXT_BYTES_MAX;
    if bytes > max {
        return Err(format!("a name or key must be at most {max} bytes, got {bytes}"));
    }
    Ok(())
}

/// Checks the reference to an alternate or dead-letter exchange. An error is the reason why it is
/// invalid.
pub(crate) fn check_exchange_ref(exchange: &ExchangeRef) -> Result<(), String> {
    let ExchangeRef { namespace, name, only } = exchange;
    check_route_text(namespace)?;
    check_route_text(name)?;
    if name.is_empty() {
        return Err("the exchange must have a name".to_owned());
    }
    if let Some(topic) = only
        && exchange.topics().next().is_none()
    {
        return Err(format!("topic {topic} cannot be the exchange {name}"));
    }
    Ok(())
}

/// Makes the new queue that an SQS or AMQP client declares read the topic of its name. If an
/// earlier queue of that name was deleted, the new one starts after the deletion, so that old
/// records do not become messages again.
fn read_own_topic(
    name: &DeploymentName,
    settings: &mut DeploymentSpec,
    catalog: &Catalog,
) -> Result<(), Error> {
    if catalog.deployment(name).is_some() {
        return Err(rejected(format!("{name} already exists")));
    }

    let topic: TopicName = name.as_str().parse()?;
    let has_sources = !settings.on.is_empty();
    let queue = match settings.queue_mut() {
        Some(queue) if !has_sources => queue,
        _ => return Err(rejected("a declared queue reads only the topic of its name")),
    };
    if let Some(time) = catalog.topic(&topic).and_then(|kept| kept.queue_deleted_ts) {
        if time == TopicRecord::QUEUE_DELETED_NOW {
            return Err(rejected(format!(
                "one request cannot delete queue {name} and declare it again"
            )));
        }
        queue.delivery.from = StartPosition::after(time);
        queue.predecessor_deleted_ts = Some(time);
    }
    settings.on.push(topic);
    Ok(())
}

/// Checks the attempts, the limit of parked records, the order and the dead-letter topic of a
/// deployment.
fn check_delivery(delivery: &DeliverySpec, settings: &DeploymentSpec) -> Result<(), Error> {
    let DeliverySpec { max_attempts, max_parked, order, .. } = delivery;
    let world = settings.world();
    let is_unlimited = world == World::Queue && *max_attempts == DeliverySpec::UNLIMITED;
    if !is_unlimited && !(1..=ATTEMPTS_MAX).contains(max_attempts) {
        return Err(rejected(format!(
            "max attempts must be between 1 and {ATTEMPTS_MAX}, got {max_attempts}"
        )));
    }
    match delivery.retry_period_ms() {
        1.. if is_unlimited => {
            return Err(rejected(
                "a queue with unlimited attempts retries forever; remove --retry-for, or set --max-attempts to a number",
            ));
        }
        ms if ms > logmill_model::Backoff::MS_MAX => {
            let period = format_duration(ms);
            return Err(rejected(format!("--retry-for must be at most 7d, got {period}")));
        }
        _ => {}
    }
    if *max_parked == 0 {
        return Err(rejected("max parked must be at least 1 or `unlimited`, got 0".to_owned()));
    }

    let (unsupported, orders) = match world {
        World::Queue => (Order::Partition, "key or none"),
        _ => (Order::None, "partition or key"),
    };
    // Other protocols promise their subscribers no order.
    if *order == unsupported && !settings.webhook().is_some_and(|target| target.is_subscription()) {
        return Err(rejected(format!("the order of a {world} must be {orders}, got {order}")));
    }

    if let Some(dlq) = settings.dlq().filter(|dlq| settings.on.contains(dlq)) {
        return Err(rejected(format!("{dlq} is both a source and its dead-letter topic")));
    }
    Ok(())
}

/// Checks the concurrency, the timeout and the attempts of a deployment's HTTP requests.
fn check_http_limits(settings: &DeploymentSpec) -> Result<(), Error> {
    let HttpLimits { concurrency, timeout_ms, .. } = settings.http_limits();
    let max = HttpLimits::CONCURRENCY_MAX;
    if let Some(concurrency) = concurrency
        && !(1..=max).contains(&concurrency)
    {
        return Err(rejected(format!(
            "the concurrency of requests must be between 1 and {max}, got {concurrency}"
        )));
    }
    if let Some(ms) = timeout_ms
        && !(1..=HttpLimits::TIMEOUT_MS_MAX).contains(&ms)
    {
        let timeout = format_duration(ms);
        return Err(rejected(format!(
            "the timeout of requests must be between 1ms and 5m, got {timeout}"
        )));
    }
    if let Some(attempts) = settings.consumer().and_then(|consumer| consumer.http_max_attempts)
        && !(1..=ATTEMPTS_MAX).contains(&attempts)
    {
        return Err(rejected(format!(
            "the max attempts of requests must be between 1 and {ATTEMPTS_MAX}, got {attempts}"
        )));
    }
    Ok(())
}

/// Checks the settings that only a consumer, a webhook or a binding has.
fn check_kind(settings: &DeploymentSpec) -> Result<(), Error> {
    match &settings.kind {
        DeploymentKind::Consumer(consumer) => {
            HttpAccess::new(&consumer.http).map_err(rejected)?;
            if !(1..=Idempotency::WINDOW_MS_MAX).contains(&consumer.idempotency_window_ms) {
                let window = format_duration(consumer.idempotency_window_ms);
                return Err(rejected(format!(
                    "idempotency window must be between 1ms and 365d, got {window}"
                )));
            }
        }
        DeploymentKind::Webhook { target, .. } => {
            url::parse(&target.url).map_err(rejected)?;
            webhook_headers::check(target).map_err(rejected)?;
        }
        DeploymentKind::Binding { conditions, .. } => {
            Binding::new(conditions, settings).map_err(rejected)?;
        }
        DeploymentKind::Queue(_) | DeploymentKind::Router { .. } | DeploymentKind::Filter => {}
    }
    Ok(())
}

/// Returns the alphabetically first name that occurs more than once, if any.
fn first_duplicate<'a>(names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let mut names: Vec<_> = names.collect();
    names.sort_unstable();
    names.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0])
}

/// Returns the stored version `number` of a deployment.
///
/// # Errors
/// [`Error::DeploymentRejected`] if there is no such version.
pub fn version<'a>(
    catalog: &'a Catalog,
    name: &DeploymentName,
    number: u32,
) -> Result<&'a VersionRecord, Error> {
    let version = catalog.version(name, number).map(|version| &**version);
    version.ok_or_else(|| rejected(unknown_version(name, number)))
}

/// Returns the message for a version that a deployment does not have.
pub fn unknown_version(name: &DeploymentName, number: u32) -> String {
    format!("{name} has no version {number}; `logmill module versions {name}` lists them")
}

#[cfg(test)]
mod tests {
    use logmill_model::ModuleDigest;

    use super::*;

    fn pairs(text: &str) -> Vec<(String, String)> {
        let pair = |word: &str| {
            let (name, value) = word.split_once('=').unwrap();
            (name.to_owned(), value.to_owned())
        };
        text.split_whitespace().map(pair).collect()
    }

    #[test]
    fn a_config_change_keeps_the_entries_that_it_does_not_name() {
        for (set, unset, expected) in [
            ("tag=us", "", Ok("tag=us region=north")),
            ("new=1 tag=us", "", Ok("tag=us region=north new=1")),
            ("", "tag", Ok("region=north")),
            ("new=1", "region", Ok("tag=eu new=1")),
            ("", "region tag", Ok("")),
            ("", "", Ok("tag=eu region=north")),
            ("", "regoin", Err("cannot unset regoin: its config has tag, region")),
            ("", "tag region tag", Err("cannot unset tag: its config has nothing")),
            ("tag=us", "tag", Err("cannot both set and unset tag")),
        ] {
            let mut config = pairs("tag=eu region=north");
            let request = DeployRequest {
                config_set: pairs(set),
                config_unset: unset.split_whitespace().map(str::to_owned).collect(),
                ..DeployRequest::new("m".parse().unwrap(), ModuleDigest([0; 32]))
            };
            match (change_config(&mut config, &request), expected) {
                (Ok(()), Ok(expected)) => assert_eq!(config, pairs(expected)),
                (Err(error), Err(message)) => {
                    assert!(error.to_string().contains(message), "{error}")
                }
                (result, _) => unreachable!("--config {set} --remove-config {unset}: {result:?}"),
            }
        }
    }
}
