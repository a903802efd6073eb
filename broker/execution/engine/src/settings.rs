//! Resolves the settings of a deploy request: the request overrides the previous version, which overrides the
//! defaults. Checks that the result fits the module and its world.

pub(crate) mod placement;
pub(crate) mod previous;
pub(crate) mod stream;

use std::collections::BTreeSet;
use std::fmt::Display;

use logmill_model::{
    DeadLetterRoute, DeliverySpec, DeploymentKind, DeploymentName, DeploymentPatch, DeploymentSpec,
    DesiredState, HttpGrants, Idempotency, ModuleDigest, ModuleLimits, Order, OutputGrant, Owner,
    QueuePolicy, TopicName, World, format_duration,
};
use logmill_state::views::catalog::{Catalog, DeploymentSet, Role};
use logmill_wasm::Module;
use logmill_wire::{DeployRequest, Deployed, StartOffset};

use crate::egress::access::HttpAccess;
use crate::egress::{url, webhook_headers};
use crate::limits::{LEASE_MS_RANGE, PARKED_RECORDS_MAX};
use crate::matching::bindings::Binding;
use crate::{Error, Principal};
use previous::Previous;

/// The pause reason of a deployment that was deployed paused, or paused by an operator.
pub(crate) const MANUAL_PAUSE_REASON: &str = "by hand";
/// The pause reason of a stream module while it is reset. Only a complete reset ends this pause.
pub(crate) const RESET_PAUSE_REASON: &str =
    "its reset is incomplete; run `logmill module reset` again, then resume it";
const SOURCES_MAX: usize = 64;
const OUTPUTS_MAX: usize = 64;
const CONFIG_BYTES_MAX: usize = 64 * 1024;
const EXPIRES_MS_MIN: u64 = 1000;
const ATTEMPTS_MAX: u32 = DeliverySpec::ATTEMPTS_MAX;
const MEMORY_BYTES: std::ops::RangeInclusive<u64> = 1 << 16..=4 << 30;
const DEADLINE_MS: std::ops::RangeInclusive<u64> = 1..=60_000;

/// The checked settings of a deployment.
#[derive(Debug, PartialEq)]
pub(crate) struct ResolvedSettings {
    pub(crate) settings: DeploymentSpec,
    pub(crate) limits: ModuleLimits,
    pub(crate) state: DesiredState,
    /// The settings that belong to a project file.
    pub(crate) declared: BTreeSet<String>,
    /// The previous version; None for a new deployment.
    pub(crate) previous: Option<Previous>,
}

pub(crate) fn rejected(why: impl Display) -> Error {
    Error::DeploymentRejected(why.to_string())
}

/// Rejects a change that could start a stream module of which a part was reset.
pub(crate) fn require_complete_reset(
    catalog: &Catalog,
    name: &DeploymentName,
) -> Result<(), Error> {
    match catalog.deployment(name).map(|record| &record.state) {
        Some(DesiredState::Paused { reason }) if reason == RESET_PAUSE_REASON => {
            Err(rejected(format!("{name} stays paused, because {reason}")))
        }
        _ => Ok(()),
    }
}

/// Rejects a project's change of a resource that another project or environment owns.
pub(crate) fn check_owner(
    resource: impl Display,
    owner: Option<&Owner>,
    requested: Option<&Owner>,
) -> Result<(), Error> {
    match owner.zip(requested).filter(|(owner, requested)| owner != requested) {
        None => Ok(()),
        Some((Owner { project, environment }, _)) => Err(Error::InvalidParameter(format!(
            "{resource} belongs to environment {environment} of project {project}; change it there, or use another name"
        ))),
    }
}

/// Rejects a project's deletion of a resource that it does not own.
pub(crate) fn require_owner(
    resource: impl Display,
    owner: Option<&Owner>,
    required: Option<&Owner>,
) -> Result<(), Error> {
    match required.filter(|required| owner != Some(*required)) {
        None => Ok(()),
        Some(Owner { project, environment }) => Err(Error::InvalidParameter(format!(
            "{resource} does not belong to environment {environment} of project {project}, so it was not deleted"
        ))),
    }
}

impl ResolvedSettings {
    /// Resolves a request, and authorizes the result.
    pub(crate) fn resolve(
        principal: &Principal,
        request: &DeployRequest,
        module: Option<&Module>,
        catalog: &Catalog,
    ) -> Result<Self, Error> {
        let worlds = module.map(|module| module.description().worlds.as_slice());
        let is_stream = module.is_some_and(|module| module.description().is_stream);
        let resolved = Self::resolve_for_worlds(principal, request, worlds, is_stream, catalog)?;
        principal.check_quotas(catalog, &request.name, resolved.limits.memory_bytes)?;
        Ok(resolved)
    }

    /// Like [`resolve`](Self::resolve), for a module that exports these worlds; None without a module.
    /// A consumer `is_stream` if it also exports `timers`. It does not check quotas.
    pub(crate) fn resolve_for_worlds(
        principal: &Principal,
        request: &DeployRequest,
        worlds: Option<&[World]>,
        is_stream: bool,
        catalog: &Catalog,
    ) -> Result<Self, Error> {
        let existing = catalog.deployment(&request.name);
        let before = catalog.active_version(&request.name);
        let world = world(request, worlds, existing.map(|record| record.world))?;
        let name = &request.name;
        let active = before.map(|version| &version.settings);
        let defaults = stream::defaults(name, world, is_stream, active)?;
        let inherited = active.zip(existing).filter(|_| !request.complete);
        let (mut settings, mut limits) = match inherited {
            Some((active, record)) => (active.clone(), record.limits),
            None => (defaults, ModuleLimits::default()),
        };
        let declared = existing.map(|record| record.declared.clone()).unwrap_or_default();
        if request.declared.is_some() {
            DeploymentPatch::reset(&declared, name, &mut settings, &mut limits);
        }
        let declared = declared_after(&declared, request);
        request
            .patch
            .apply(&mut settings, &mut limits)
            .map_err(|error| rejected(error.to_string()))?;
        if existing.is_some()
            && !request.complete
            && let Some(from) = request.patch.from
        {
            let reset = match settings.stream() {
                Some(_) => format!("`logmill module reset {name} --to {from} --forget-state`"),
                None => format!("`logmill module reset {name} --to {from}`"),
            };
            return Err(rejected(format!(
                "{name} already exists and keeps its position; deploy it without --from, and move it with {reset}"
            )));
        }
        change_config(&mut settings.config, request)?;
        clear_unused_dlq(&mut settings, request)?;
        if let Some(active) = active.filter(|_| request.complete) {
            settings.inherit_history(active);
        }
        stream::resolve_lanes(&mut settings, request, active, catalog)?;
        check(&settings)?;
        check_route(&settings, request, catalog)?;
        check_policy(name, &settings)?;
        principal.authorize_version(&settings, active)?;
        principal.authorize_reads(catalog, &settings)?;
        let owner = existing.and_then(|record| record.owner.as_ref());
        check_owner(format_args!("{world} {name}"), owner, request.owner.as_ref())?;
        if let Some(consumer) = settings.consumer_mut() {
            approve_hosts(principal, request, &mut consumer.http, active)?;
        }
        match world.has_module() {
            true => check_limits(&limits, world, name, catalog)?,
            false => {
                limits = ModuleLimits { memory_bytes: 0, deadline_ms: 0, ..ModuleLimits::default() }
            }
        }
        let requested = match request.paused {
            true => DesiredState::Paused { reason: MANUAL_PAUSE_REASON.to_owned() },
            false => DesiredState::Running,
        };
        let Some((record, version)) = existing.zip(before) else {
            return Ok(Self { settings, limits, declared, state: requested, previous: None });
        };
        let keeps_pause = request.complete && record.state != DesiredState::Running;
        let requested = if keeps_pause { record.state.clone() } else { requested };
        let now = (request.digest, &settings, limits);
        let (previous, state) = Previous::compare(record, version, now, requested);
        Ok(Self { settings, limits, declared, state, previous: Some(previous) })
    }

    /// Whether it needs a key, for the ids of leases or of HTTP requests.
    pub(crate) fn needs_key(&self) -> bool {
        let world = self.settings.world();
        (world.has_lanes() && !world.has_module()) || !self.settings.http().is_empty()
    }

    /// Whether the active version has the same module and settings.
    pub(crate) fn keeps_version(&self) -> bool {
        self.previous.as_ref().is_some_and(|previous| previous.is_same)
    }

    /// The response to the deploy request.
    pub(crate) fn deployed(
        &self,
        name: &DeploymentName,
        version: u32,
        digest: Option<ModuleDigest>,
        start: Vec<StartOffset>,
    ) -> Deployed {
        Deployed {
            name: name.clone(),
            version,
            digest,
            start,
            created: Vec::new(),
            is_stream: self.settings.stream().is_some(),
            previous_version: self.previous.as_ref().map(|previous| previous.version),
            changed: self
                .previous
                .iter()
                .flat_map(|previous| previous.changed.iter().cloned())
                .collect(),
        }
    }
}

/// The settings that belong to the project file after a request, so that removing one from the file
/// removes it from the deployment while settings from flags stay: the three-way merge of `kubectl
/// apply`. A removed setting stays in the set, since a rollback can restore its value.
fn declared_after(before: &BTreeSet<String>, request: &DeployRequest) -> BTreeSet<String> {
    let set = request.patch.names();
    let mut declared = before - &set;
    if !request.config_set.is_empty() {
        declared.remove("config");
    }
    declared.extend(request.declared.iter().flat_map(|file| file & &set));
    declared
}

/// Records whether an admin chose the hosts, so that an admin's secret never goes to an inherited host
/// that another token chose.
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

/// The world of the deployment. `exported` are those of its module; None if it has no module.
fn world(
    request: &DeployRequest,
    exported: Option<&[World]>,
    before: Option<World>,
) -> Result<World, Error> {
    let Some(exported) = exported else {
        let world = request.world.filter(|world| !world.has_module());
        let world = world.ok_or_else(|| rejected("it has no module; upload one first"))?;
        return unchanged(request, world, before);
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
    unchanged(request, world, before)
}

fn unchanged(request: &DeployRequest, world: World, before: Option<World>) -> Result<World, Error> {
    match before.filter(|before| *before != world) {
        None => Ok(world),
        Some(before) => {
            let name = &request.name;
            Err(rejected(format!("{name} is a {before}, not a {world}; use another name")))
        }
    }
}

/// Resets the dead-letter topic of a queue that drops failed records, and rejects a request for one.
fn clear_unused_dlq(settings: &mut DeploymentSpec, request: &DeployRequest) -> Result<(), Error> {
    if !settings.drops_failed() {
        return Ok(());
    }
    let name = &request.name;
    if request.patch.dlq.is_some() {
        return Err(rejected(format!(
            "{name} drops failed records, so it has no dead-letter topic; remove --dlq, or run `logmill queue create {name} --on-failure dead-letter`"
        )));
    }
    if let DeploymentKind::Queue { delivery, .. } = &mut settings.kind {
        delivery.dlq = name.dead_letter_topic();
    }
    Ok(())
}

/// Sets and unsets single entries of the module's config. The others stay.
fn change_config(config: &mut Vec<(String, String)>, request: &DeployRequest) -> Result<(), Error> {
    for name in &request.config_unset {
        if request.config_set.iter().any(|(set, _)| set == name) {
            return Err(rejected(format!("cannot both set and unset {name}")));
        }
        let Some(at) = config.iter().position(|(known, _)| known == name) else {
            // Flags such as `--expires never` also apply to a queue that lacks the setting.
            let is_flag = [DeploymentSpec::QUEUE_EXPIRES, DeploymentSpec::QUEUE_TTL]
                .contains(&name.as_str())
                || DeadLetterRoute::ENTRIES.contains(&name.as_str());
            if request.world == Some(World::Queue) && is_flag {
                continue;
            }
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

/// Checks the limits of a deployment, and that the machine has the memory for one instance of each.
pub(crate) fn check_limits(
    limits: &ModuleLimits,
    world: World,
    name: &DeploymentName,
    catalog: &Catalog,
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
    let others = catalog.deployments_in(DeploymentSet::Modules).filter(|(other, _)| *other != name);
    let others: u64 = others.map(|(_, record)| record.limits.memory_bytes).sum();
    let machine = logmill_platform::current().memory_bytes();
    let state = limits.max_state_bytes;
    if world != World::Consumer && state != ModuleLimits::default().max_state_bytes {
        return Err(rejected(format!("--max-state applies only to consumers, not to a {world}")));
    }
    if state == 0 {
        return Err(rejected("the state limit must be at least 1 byte"));
    }
    if others + limits.memory_bytes > machine {
        let mib = |bytes: u64| bytes >> 20;
        return Err(rejected(format!(
            "its instances may use {} MiB and those of other deployments {} MiB, but the machine has {} MiB; lower a limit with `logmill module limits NAME --memory`",
            mib(limits.memory_bytes),
            mib(others),
            mib(machine)
        )));
    }
    Ok(())
}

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
    stream::check(settings)?;
    check_lifetime(settings)?;
    let numeric = [
        DeploymentSpec::QUEUE_DELAY,
        DeploymentSpec::QUEUE_TTL,
        DeploymentSpec::QUEUE_EXPIRES,
        DeploymentSpec::QUEUE_PREDECESSOR_DELETED,
    ];
    let mut numbers = config.iter().filter(|(name, _)| numeric.contains(&name.as_str()));
    if let Some((name, value)) = numbers.find(|(_, value)| value.parse::<u64>().is_err()) {
        return Err(rejected(format!("{name} must be a number of milliseconds, got {value:?}")));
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

/// Checks a queue's route for failed records. Its topic need not exist.
fn check_route(
    settings: &DeploymentSpec,
    request: &DeployRequest,
    catalog: &Catalog,
) -> Result<(), Error> {
    if settings.world() != World::Queue {
        return Ok(());
    }
    let Some(route) = DeadLetterRoute::from_config(&settings.config).map_err(rejected)? else {
        return Ok(());
    };
    let name = &request.name;
    if settings.drops_failed() || request.patch.dlq.is_some() {
        return Err(rejected(format!(
            "a queue that routes failed records neither drops them nor has a dead-letter topic; run `logmill queue create {name} --on-failure dead-letter`, or `logmill queue create {name} --no-route`"
        )));
    }
    let Some(topic) = route.topic(None) else { return Ok(()) };
    catalog.require_ordinary(&topic)?;
    if catalog.has_user(&topic, Role::Router) {
        return Err(rejected(format!(
            "topic {topic} has a router, which sees only produced records, not the failed ones of {name}; replace the router with a binding"
        )));
    }
    Ok(())
}

/// Checks a queue's SQS policy.
fn check_policy(name: &DeploymentName, settings: &DeploymentSpec) -> Result<(), Error> {
    let key = DeploymentSpec::QUEUE_POLICY;
    let Some(policy) = settings.config_entry(key) else { return Ok(()) };
    if settings.world() != World::Queue {
        return Ok(());
    }
    QueuePolicy::parse(policy, name.as_str())
        .map(drop)
        .map_err(|error| rejected(format!("invalid {key}: {error}")))
}

fn check_lifetime(settings: &DeploymentSpec) -> Result<(), Error> {
    if settings.world() != World::Queue {
        return Ok(());
    }
    let lifetime = settings.queue_lifetime();
    if let Some(ms) = lifetime.expires_ms.filter(|ms| *ms < EXPIRES_MS_MIN) {
        return Err(rejected(format!("expires must be at least 1s, got {}", format_duration(ms))));
    }
    let is_invalid = |(name, value): &&(String, String)| {
        (name == DeploymentSpec::QUEUE_AUTO_DELETE && value != "true")
            || (name == DeploymentSpec::QUEUE_HOLDER && lifetime.holder.is_none())
    };
    match settings.config.iter().find(is_invalid) {
        Some((name, value)) => Err(rejected(format!("{name} cannot be {value:?}; remove it"))),
        None => Ok(()),
    }
}

fn check_delivery(delivery: &DeliverySpec, settings: &DeploymentSpec) -> Result<(), Error> {
    let DeliverySpec { max_attempts, max_parked, order, .. } = delivery;
    let world = settings.world();
    let is_unlimited = world == World::Queue && *max_attempts == DeliverySpec::UNLIMITED_ATTEMPTS;
    if !is_unlimited && !(1..=ATTEMPTS_MAX).contains(max_attempts) {
        return Err(rejected(format!(
            "max attempts must be between 1 and {ATTEMPTS_MAX}, got {max_attempts}"
        )));
    }
    if !(1..=PARKED_RECORDS_MAX).contains(&(*max_parked as usize)) {
        return Err(rejected(format!(
            "max parked must be between 1 and {PARKED_RECORDS_MAX}, got {max_parked}"
        )));
    }
    let (unsupported, orders) = match world == World::Queue {
        true => (Order::Partition, "key or none"),
        false => (Order::None, "partition or key"),
    };
    // SNS promises its subscribers no order.
    let is_subscriber = world == World::Webhook
        && settings.config_entry(DeploymentSpec::WEBHOOK_SNS_SUBSCRIBER).is_some();
    if *order == unsupported && !is_subscriber {
        return Err(rejected(format!("the order of a {world} must be {orders}, got {order}")));
    }
    if let Some(dlq) = settings.dlq().filter(|dlq| settings.on.contains(dlq)) {
        return Err(rejected(format!("{dlq} is both a source and its dead-letter topic")));
    }
    Ok(())
}

/// Checks the settings that only one kind has.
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
        DeploymentKind::Queue { lease_ms, .. } if !LEASE_MS_RANGE.contains(lease_ms) => {
            let lease = format_duration(*lease_ms);
            return Err(rejected(format!("lease must be between 1s and 12h, got {lease}")));
        }
        DeploymentKind::Webhook { target, .. } => {
            url::parse(&target.url).map_err(rejected)?;
            webhook_headers::check(target).map_err(rejected)?;
        }
        DeploymentKind::Binding { conditions, .. } => {
            Binding::new(conditions, settings).map_err(rejected)?;
        }
        DeploymentKind::Queue { .. } | DeploymentKind::Router { .. } | DeploymentKind::Filter => {}
    }
    Ok(())
}

fn first_duplicate<'a>(names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let mut names: Vec<_> = names.collect();
    names.sort_unstable();
    names.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0])
}

pub(crate) fn unknown_version(name: &DeploymentName, number: u32) -> String {
    format!("{name} has no version {number}; `logmill module versions {name}` lists them")
}

#[cfg(test)]
mod tests {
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
                (result, _) => unreachable!("--config {set} --unset {unset}: {result:?}"),
            }
        }
    }
}
