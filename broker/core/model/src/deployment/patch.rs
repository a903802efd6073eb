//! Changes of a deployment's settings, as flags, project files and requests express them.
//!
//! The table in this file, `settings! { .. }`, is the one list of these settings, and generates
//! [`DeploymentPatch`]. Each row names the field of a [`DeploymentSpec`] or of [`ModuleLimits`]
//! that stores the setting. A setting applies to the kinds of deployment that have this field.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    Annotations, Backoff, DeadLetterRoute, DedupeScope, DeploymentKind, DeploymentName,
    DeploymentSpec, EventTime, FailureAction, FanOutSubscription, Idempotency, IdempotencyKeys,
    IdempotencyScope, MisplacedKeys, ModuleLimits, OnFailure, Order, OutputGrant, Overflow, Rate,
    RecordConditions, RecordSelection, RepeatRule, StartPosition, TopicName, Unrouted,
    WebhookSettings, World,
};

/// The error for a patch with a setting that the deployment cannot have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InapplicableSetting {
    /// The setting with this flag or description does not exist for this kind of deployment.
    #[error("{0} does not apply to a {1}; remove it")]
    Flag(&'static str, World),
    /// The setting with this flag exists only for stream modules.
    #[error("{0} applies only to stream modules, which export `timers`; remove it")]
    Stream(&'static str),
    /// The patch names a dead-letter topic for a queue that drops failed records.
    #[error(
        "a queue that drops failed records has no dead-letter topic; remove --dlq, or add --on-failure dead-letter"
    )]
    Dropping,
    /// The patch names a dead-letter topic or dropping for a queue that routes its failed records.
    #[error(
        "a queue that routes failed records neither drops them nor has a dead-letter topic; add --on-failure dead-letter, or --remove-route"
    )]
    Routing,
}

/// A change of an optional setting: it gets a value, or is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Update<T> {
    /// Gives the setting this value.
    Set(T),
    /// Removes the setting's value.
    Clear,
}

impl<T> From<Update<T>> for Option<T> {
    fn from(update: Update<T>) -> Self {
        if let Update::Set(value) = update { Some(value) } else { None }
    }
}

impl<T> From<Option<T>> for Update<T> {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Clear, Self::Set)
    }
}

/// The stored settings and limits of a deployment. For each row of the table, it has a method with
/// the setting's name that returns the field that stores it, or `None` if this kind of deployment
/// lacks the setting.
struct StoredSettings<'a> {
    spec: &'a mut DeploymentSpec,
    limits: &'a mut ModuleLimits,
}

/// Expands to the type in which a setting is stored: the second argument if there is one, and
/// otherwise the first.
macro_rules! stored_type {
    ($type:ty) => {
        $type
    };
    ($type:ty, $stored:ty) => {
        $stored
    };
}

/// Expands to a field of an enum's variant, as an assignable expression. For another variant, it
/// returns `None` from the enclosing function.
macro_rules! field {
    ($value:expr, $enum:ident::$variant:ident.$field:ident) => {
        *(if let $enum::$variant { $field, .. } = &mut $value { Some($field) } else { None })?
    };
}

/// Defines [`DeploymentPatch`] and the accessors of [`StoredSettings`] from one row per setting:
///
/// ```text
/// name: Type, "--flag" [in StoredType] => self.spec.path.to.field;
/// ```
///
/// - The patch gets the field `name: Option<Type>`. For a setting that can be removed, `Type` is an [`Update`].
/// - The string names the setting in the error for a deployment that lacks it.
/// - `in StoredType` is the type of the stored field, if it is not `Type`.
/// - The expression is the stored field. A `?` in it fails for the kinds of deployment that lack the setting.
macro_rules! settings {
    ($this:ident; $($(#[$doc:meta])* $name:ident: $type:ty, $flag:literal $(in $stored:ty)? => $field:expr;)*) => {
        /// A change of a deployment's settings and limits. A field that is `None` keeps the current
        /// value.
        #[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
        pub struct DeploymentPatch {
            $(
                $(#[$doc])*
                #[serde(skip_serializing_if = "Option::is_none")]
                pub $name: Option<$type>,
            )*
            /// Whether a queue without a route dead-letters or drops a failed record.
            #[serde(skip_serializing_if = "Option::is_none")]
            pub on_failure: Option<FailureAction>,
            /// The route along which a queue publishes its failed records.
            #[serde(skip_serializing_if = "Option::is_none")]
            pub route: Option<Update<Box<DeadLetterRoute>>>,
            /// The annotations to set, by name. A value of `None` removes the annotation, and those
            /// that are not listed stay.
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            pub annotations: BTreeMap<String, Option<String>>,
        }

        impl StoredSettings<'_> {
            $(fn $name(&mut $this) -> Option<&mut stored_type!($type $(, $stored)?)> {
                Some(&mut $field)
            })*

            /// Swaps the setting `name` with its value in `other`, if both deployments have that
            /// setting.
            fn swap(&mut self, name: &str, other: &mut StoredSettings<'_>) {
                $(if name == stringify!($name)
                    && let Some((field, other)) = self.$name().zip(other.$name())
                {
                    std::mem::swap(field, other);
                })*
            }
        }

        impl DeploymentPatch {
            /// Returns this patch, with each setting that it lacks taken from `fallback`.
            #[must_use]
            pub fn or(self, fallback: Self) -> Self {
                Self {
                    $($name: self.$name.or(fallback.$name),)*
                    on_failure: self.on_failure.or(fallback.on_failure),
                    route: self.route.or(fallback.route),
                    annotations: fallback.annotations.into_iter().chain(self.annotations).collect(),
                }
            }

            /// Returns the field names of the table's settings that the patch sets. It omits
            /// `from`, which later versions do not inherit as a setting.
            pub fn names(&self) -> BTreeSet<String> {
                let all = [$(self.$name.as_ref().map(|_| stringify!($name))),*].into_iter();
                all.flatten().filter(|name| *name != "from").map(str::to_owned).collect()
            }

            /// Returns a patch with the table's settings whose values in `stored` differ from those
            /// in `defaults`.
            fn differences(stored: &mut StoredSettings<'_>, defaults: &mut StoredSettings<'_>) -> Self {
                Self {
                    $($name: difference(stored.$name(), defaults.$name()),)*
                    ..Self::default()
                }
            }

            /// Writes the table's settings that the patch has to `stored`. It stops at the first that the deployment lacks.
            fn write(&self, stored: &mut StoredSettings<'_>) -> Result<(), InapplicableSetting> {
                let world = stored.spec.world();
                $(if let Some(value) = &self.$name {
                    let field = stored.$name().ok_or(InapplicableSetting::Flag($flag, world))?;
                    *field = Clone::clone(value).into_stored();
                })*
                Ok(())
            }
        }
    };
}

/// Returns the value that a patch needs to change a setting from `default` to `stored`. Returns `None` if they are
/// equal, or if the deployment does not have the setting.
fn difference<T, S>(stored: Option<&mut S>, default: Option<&mut S>) -> Option<T>
where
    T: StoredAs<S>,
    S: Clone + PartialEq,
{
    if stored == default {
        return None;
    }
    T::from_stored(stored?.clone())
}

/// Converts between the value of a setting in a patch and the type `S` that stores it in a deployment.
trait StoredAs<S>: Sized {
    fn into_stored(self) -> S;

    /// Returns the value that sets `stored`, or `None` if a patch cannot express it.
    fn from_stored(stored: S) -> Option<Self>;
}

/// A setting that always has a value.
impl<T> StoredAs<T> for T {
    fn into_stored(self) -> T {
        self
    }

    fn from_stored(stored: T) -> Option<Self> {
        Some(stored)
    }
}

/// An optional setting that a patch can set, but not remove.
impl<T> StoredAs<Option<T>> for T {
    fn into_stored(self) -> Option<T> {
        Some(self)
    }

    fn from_stored(stored: Option<T>) -> Option<Self> {
        stored
    }
}

/// An optional setting that a patch can set and remove.
impl<T> StoredAs<Option<T>> for Update<T> {
    fn into_stored(self) -> Option<T> {
        self.into()
    }

    fn from_stored(stored: Option<T>) -> Option<Self> {
        Some(stored.into())
    }
}

settings! {
    self;
    /// The source topics that the deployment reads.
    on: Vec<TopicName>, "--on" => self.spec.on;
    /// The topics that the deployment may write to.
    out: Vec<OutputGrant>, "--out" => self.spec.out;
    /// The whole configuration that is passed to the module's `init`.
    config: Vec<(String, String)>, "--config" => self.spec.config;
    /// The position at which a new deployment starts, or an existing one in the sources that the
    /// patch adds. It is rejected for an existing one that gains no source.
    from: StartPosition, "--from" => self.spec.delivery_mut()?.from;
    /// The number of failed attempts after which a record is dead-lettered.
    max_attempts: u32, "--max-attempts" => self.spec.delivery_mut()?.max_attempts;
    /// How long a record is retried while its module or worker asks for that, in milliseconds. A
    /// patch that has `max_attempts` without this sets it to 0.
    retry_for_ms: u64, "--retry-for" in Option<u64> => *self.spec.retry_for_mut()?;
    /// How long a failed record waits for its next attempt.
    backoff: Backoff, "--backoff" => self.spec.delivery_mut()?.backoff;
    /// Which later records wait while a failed record awaits its retry.
    order: Order, "--order" => self.spec.delivery_mut()?.order;
    /// The maximum number of records per lane that await a retry or wait behind one, under
    /// [`Order::Key`].
    max_parked: u32, "--max-parked" => self.spec.delivery_mut()?.max_parked;
    /// The topic that receives the deployment's dead letters.
    dlq: TopicName, "--dlq" => *self.spec.dlq_mut()?;
    /// The selection of the records that a queue delivers. It replaces both the expression and the
    /// filter.
    selection: RecordSelection, "`logmill queue create --where`"
        => self.spec.queue_mut()?.selection;
    /// A queue's default lease duration, in milliseconds.
    lease_ms: u64, "--lease" => self.spec.queue_mut()?.lease_ms;
    /// The maximum rate at which a queue leases records, or a webhook starts requests.
    rate: Update<Rate>, "--rate" in Option<Rate> => *self.spec.rate_mut()?;
    /// How many of a webhook's requests may await their response at once.
    concurrency: Update<u32>, "--concurrency" in Option<u32>
        => field!(self.spec.kind, DeploymentKind::Webhook.limits).concurrency;
    /// The time limit for a webhook's request and its response, in milliseconds.
    timeout_ms: u64, "--timeout" in Option<u64>
        => field!(self.spec.kind, DeploymentKind::Webhook.limits).timeout_ms;
    /// How long after its append a record expires for a queue, in milliseconds.
    ttl_ms: Update<u64>, "--ttl" in Option<u64> => self.spec.queue_mut()?.ttl_ms;
    /// How long a queue waits after the append of any record before it delivers it, in
    /// milliseconds.
    delay_ms: u64, "a delay" => self.spec.queue_mut()?.delay_ms;
    /// A queue's delay for the messages whose sender specifies none, in milliseconds.
    default_delay_ms: u64, "a default delay" => self.spec.queue_mut()?.default_delay_ms;
    /// The highest priority that a queue distinguishes. With 0, it ignores priorities.
    max_priority: u8, "--max-priority" => self.spec.queue_mut()?.max_priority;
    /// The maximum number of records that may wait in each partition of a queue.
    max_length: Update<u64>, "--max-length" in Option<u64> => self.spec.queue_mut()?.max_length;
    /// What a queue does when a partition reaches its maximum length.
    overflow: Overflow, "--overflow" => self.spec.queue_mut()?.overflow;
    /// Whether only one worker at a time gets records from a queue.
    single_active_consumer: bool, "--single-active-consumer" => self.spec.queue_mut()?.single_active_consumer;
    /// Whether a queue that publishes its failed records to another topic or exchange drops its
    /// expired records instead of publishing them too.
    drop_expired: bool, "dropping expired records" => self.spec.queue_mut()?.drop_expired;
    /// Whether a queue's leases last until they are settled, unless the worker requests a duration.
    unlimited_leases: bool, "unlimited leases" => self.spec.queue_mut()?.unlimited_leases;
    /// Whether a queue skips the records that clients have discarded from its topics.
    skip_discarded: bool, "skipping discarded records" => self.spec.queue_mut()?.skip_discarded;
    /// How long a queue may be unused before the broker deletes it, in milliseconds, at least
    /// 1,000.
    expires_ms: Update<u64>, "--expires" in Option<u64> => self.spec.queue_mut()?.lifetime.expires_ms;
    /// Whether a queue is deleted when its last session ends.
    auto_delete: bool, "auto-delete" => self.spec.queue_mut()?.lifetime.auto_delete;
    /// Whether an auto-delete queue stays when it loses its sessions in a restart or failover.
    survives_restart: bool, "surviving a restart" => self.spec.queue_mut()?.lifetime.survives_restart;
    /// The ID of the open connection to which a new queue is exclusive.
    owner_connection: u64, "an owner connection" in Option<u64> => self.spec.queue_mut()?.lifetime.owner_connection;
    /// A queue's SQS access policy as JSON, which selects the SNS topics that may send to it.
    policy: Update<String>, "a policy" in Option<String> => self.spec.queue_mut()?.policy;
    /// The size of the largest SQS or SNS message that a queue accepts, in bytes.
    max_message_bytes: u64, "a message size" in Option<u64> => self.spec.queue_mut()?.max_message_bytes;
    /// The messages of an SQS FIFO queue among which a deduplication ID must be unique.
    dedupe_scope: DedupeScope, "a dedupe scope" => self.spec.queue_mut()?.dedupe_scope;
    /// The conditions that select the records that a binding copies.
    conditions: RecordConditions, "a condition" => field!(self.spec.kind, DeploymentKind::Binding.conditions);
    /// The queue that a binding belongs to. Deleting that queue also deletes the binding.
    queue: DeploymentName, "a bound queue" in Option<DeploymentName> => field!(self.spec.kind, DeploymentKind::Binding.queue);
    /// The SNS subscription that a binding implements.
    subscription: Box<FanOutSubscription>, "a subscription" in Option<Box<FanOutSubscription>>
        => field!(self.spec.kind, DeploymentKind::Binding.subscription);
    /// The URL that a webhook sends records to, and the settings of its requests.
    target: WebhookSettings, "a URL" => field!(self.spec.kind, DeploymentKind::Webhook.target);
    /// Where a consumer finds the idempotency key of a record.
    idempotency: Idempotency, "--idempotency" => self.spec.consumer_mut()?.idempotency;
    /// How long a consumer remembers an idempotency key, in milliseconds.
    idempotency_window_ms: u64, "--idempotency-window"
        => self.spec.consumer_mut()?.idempotency_window_ms;
    /// Among which of a consumer's records an idempotency key is unique.
    idempotency_scope: IdempotencyScope, "--idempotency-scope"
        => self.spec.consumer_mut()?.idempotency_scope;
    /// Whether a consumer's sources share their idempotency keys. Later versions keep this choice.
    idempotency_keys: IdempotencyKeys, "--idempotency-keys" in Option<IdempotencyKeys>
        => self.spec.consumer_mut()?.idempotency_keys;
    /// How long superseded values of the module's state are kept, in milliseconds.
    state_history_ms: u64, "--state-history" in Option<u64>
        => self.spec.consumer_mut()?.state_history_ms;
    /// The number of lanes of a stream module. An existing module rejects a different number.
    lanes: u32, "--lanes" => self.spec.stream_mut()?.lanes;
    /// Where a stream module finds the event time of a record.
    event_time: EventTime, "--event-time" => self.spec.stream_mut()?.event_time;
    /// How far a partition's watermark stays behind its highest event time, in milliseconds.
    grace_ms: u64, "--grace" => self.spec.stream_mut()?.grace_ms;
    /// How long a partition without new records holds back a stream module's watermark, in
    /// milliseconds. 0 means forever.
    idle_ms: u64, "--idle" => self.spec.stream_mut()?.idle_ms;
    /// The topics whose latest value per key the module may look up.
    tables: Vec<TopicName>, "--table" => self.spec.stream_mut()?.tables;
    /// The policy for a record whose key belongs to another lane.
    misplaced_keys: MisplacedKeys, "--misplaced-keys" => self.spec.stream_mut()?.misplaced_keys;
    /// What happens to a record for which a router returns no output, or that no binding matches.
    unrouted: Unrouted, "--unrouted or --alternate" => *self.spec.unrouted_mut()?;
    /// The hosts that a consumer's module may send HTTP requests to.
    allow_http: Vec<String>, "--allow-http" => self.spec.consumer_mut()?.http.hosts;
    /// Whether the hosts that a consumer's module may send to may resolve to private addresses.
    allow_private: bool, "--allow-private" => self.spec.consumer_mut()?.http.allow_private;
    /// The secrets that a consumer's module may put in request headers, as pairs of name and
    /// source.
    secrets: Vec<(String, String)>, "--secret" => self.spec.consumer_mut()?.http.secrets;
    /// The rules for repeating the unsafe calls of a consumer's module, as pairs of host and rule.
    http_repeat: Vec<(String, RepeatRule)>, "--http-repeat" => self.spec.consumer_mut()?.http.repeat;
    /// The [rate](crate::HttpLimits::rate) of the module's HTTP requests.
    http_rate: Update<Rate>, "--http-rate" in Option<Rate> => self.spec.consumer_mut()?.http_limits.rate;
    /// The [concurrency](crate::HttpLimits::concurrency) of the module's HTTP requests.
    http_concurrency: Update<u32>, "--http-concurrency" in Option<u32>
        => self.spec.consumer_mut()?.http_limits.concurrency;
    /// The [timeout](crate::HttpLimits::timeout_ms) of the module's HTTP requests, in milliseconds.
    http_timeout_ms: u64, "--http-timeout" in Option<u64> => self.spec.consumer_mut()?.http_limits.timeout_ms;
    /// The number of failed attempts after which the broker gives up on one of the module's HTTP
    /// requests.
    http_max_attempts: u32, "--http-max-attempts" in Option<u32> => self.spec.consumer_mut()?.http_max_attempts;
    /// The memory limit of a module instance, in bytes.
    memory_bytes: u64, "--memory" => self.limits.memory_bytes;
    /// The time limit for one call of the module, in milliseconds.
    deadline_ms: u64, "--deadline" => self.limits.deadline_ms;
    /// The limit on the module state of one lane, in bytes.
    max_state_bytes: u64, "--max-state" => self.limits.max_state_bytes;
}

impl DeploymentPatch {
    /// Returns the patch that turns the [defaults](DeploymentSpec::defaults) of the deployment `name` into `spec` and
    /// `limits`. Settings that have their default value are `None`, unless they are required.
    pub fn from_spec(
        name: &DeploymentName,
        spec: &DeploymentSpec,
        mut limits: ModuleLimits,
    ) -> Self {
        let mut stored = StoredSettings { spec: &mut spec.clone(), limits: &mut limits };
        let mut defaults =
            StoredSettings { spec: &mut spec.defaults(name), limits: &mut ModuleLimits::default() };

        let mut patch = Self::differences(&mut stored, &mut defaults);
        if let Some(stream) = spec.stream().filter(|stream| stream.event_time.needs_grace()) {
            patch.grace_ms = Some(stream.grace_ms);
        }
        patch.idempotency_keys = spec.idempotency_keys();
        patch.declare_retries(spec);
        patch.on_failure = spec.drops_failed().then_some(FailureAction::Drop);
        patch.route = spec.dead_letter_route().map(|route| Update::Set(Box::new(route.clone())));
        patch.annotated(spec.annotations.clone())
    }

    /// Applies the patch to `spec` and `limits`, which belong to the deployment `name`.
    ///
    /// # Errors
    /// [`InapplicableSetting`] if this kind of deployment lacks one of the settings. Other settings
    /// may already have been written.
    pub fn apply(
        &self,
        name: &DeploymentName,
        spec: &mut DeploymentSpec,
        limits: &mut ModuleLimits,
    ) -> Result<(), InapplicableSetting> {
        if let Some(flag) = self.stream_flag()
            && spec.stream().is_none()
        {
            return Err(InapplicableSetting::Stream(flag));
        }

        self.change_on_failure(name, spec)?;
        self.limit_all_attempts(spec);
        if let (DeploymentKind::Binding { dlq, .. }, Some(topic)) = (&mut spec.kind, &self.dlq) {
            *dlq = Some(topic.clone());
        }
        self.write(&mut StoredSettings { spec, limits })?;
        if spec.kind == DeploymentKind::Filter && !spec.out.is_empty() {
            return Err(InapplicableSetting::Flag("--out", World::Filter));
        }

        for (name, value) in &self.annotations {
            match value {
                Some(value) => spec.annotations.insert(name.clone(), value.clone()),
                None => spec.annotations.remove(name),
            };
        }
        Ok(())
    }

    /// Updates what a queue does with failed records: dead-letter, route or drop them. A queue
    /// keeps its route or its dropping unless the patch changes that explicitly.
    fn change_on_failure(
        &self,
        name: &DeploymentName,
        spec: &mut DeploymentSpec,
    ) -> Result<(), InapplicableSetting> {
        let route: Option<Box<DeadLetterRoute>> = match &self.route {
            Some(update) => update.clone().into(),
            None => spec.dead_letter_route().cloned().map(Box::new),
        };
        let drops = match self.on_failure {
            Some(action) => action == FailureAction::Drop,
            None => spec.drops_failed(),
        };
        let dlq = spec.dlq().cloned().unwrap_or_else(|| name.dead_letter_topic());

        let Some(queue) = spec.queue_mut() else {
            if self.on_failure.is_some() || self.route.is_some() {
                return Err(InapplicableSetting::Flag("--on-failure or --route-to", spec.world()));
            }
            return Ok(());
        };
        queue.delivery.on_failure = match (route, drops, &self.dlq) {
            (None, false, _) => OnFailure::DeadLetter { dlq },
            (None, true, None) => OnFailure::Drop,
            (None, true, Some(_)) => return Err(InapplicableSetting::Dropping),
            (Some(route), false, None) => OnFailure::Route { route },
            (Some(_), ..) => return Err(InapplicableSetting::Routing),
        };
        Ok(())
    }

    /// Returns the patch's start position if it applies to sources that the patch adds to the
    /// `active` version. An offset never does, since it is a place in the first sources.
    pub fn start_in_added_sources(&self, active: Option<&DeploymentSpec>) -> Option<StartPosition> {
        let active = active?;
        let adds_source = self.on.iter().flatten().any(|source| !active.on.contains(source));
        self.from.filter(|from| adds_source && !matches!(from, StartPosition::Offset(_)))
    }

    /// Returns the patch, extended to also set these annotations.
    #[must_use]
    pub fn annotated(mut self, annotations: Annotations) -> Self {
        self.annotations.extend(annotations.into_iter().map(|(name, value)| (name, Some(value))));
        self
    }

    /// Returns the flag of the first setting in the patch that only stream modules have, if there
    /// is one.
    fn stream_flag(&self) -> Option<&'static str> {
        let flags = [
            ("--lanes", self.lanes.is_some()),
            ("--event-time", self.event_time.is_some()),
            ("--grace", self.grace_ms.is_some()),
            ("--idle", self.idle_ms.is_some()),
            ("--table", self.tables.is_some()),
            ("--misplaced-keys", self.misplaced_keys.is_some()),
        ];
        flags.into_iter().find(|(_, is_set)| *is_set).map(|(flag, _)| flag)
    }

    /// Returns whether the patch has a setting that only stream modules have.
    pub fn has_stream_settings(&self) -> bool {
        self.stream_flag().is_some()
    }

    /// Returns the default settings to apply the patch to when the module itself is not available.
    /// A consumer is assumed to be a stream module if the patch has stream settings.
    pub fn assumed_defaults(&self, name: &DeploymentName, world: World) -> DeploymentSpec {
        if world == World::Consumer && self.has_stream_settings() {
            DeploymentSpec::new_stream(name, 0)
        } else {
            DeploymentSpec::new(name, world)
        }
    }

    /// Resets the settings with these [field names](Self::names) in `spec` and `limits` to the
    /// defaults of the deployment `name`.
    pub fn reset(
        names: &BTreeSet<String>,
        name: &DeploymentName,
        spec: &mut DeploymentSpec,
        limits: &mut ModuleLimits,
    ) {
        let mut defaults =
            StoredSettings { spec: &mut spec.defaults(name), limits: &mut ModuleLimits::default() };
        let mut stored = StoredSettings { spec, limits };
        for setting in names {
            stored.swap(setting, &mut defaults);
        }
        if names.contains("max_attempts") {
            spec.restore_retry_period();
        }
    }

    /// Returns whether a new consumer with these settings would [claim idempotency keys across all
    /// of its records](DeploymentSpec::claims_topic_wide).
    pub fn claims_topic_wide(&self, name: &DeploymentName) -> bool {
        let mut spec = self.assumed_defaults(name, World::Consumer);
        self.apply(name, &mut spec, &mut ModuleLimits::default()).is_ok()
            && spec.claims_topic_wide()
    }

    /// Iterates over the topics that the patch names as sources, tables, outputs or the dead-letter
    /// topic.
    pub fn topics(&self) -> impl Iterator<Item = &TopicName> {
        let outputs = self.out.iter().flatten().map(|grant| &grant.topic);
        let alternate = self.unrouted.as_ref().and_then(Unrouted::alternate);
        let read = self.on.iter().chain(&self.tables).flatten();
        read.chain(outputs).chain(alternate).chain(&self.dlq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_undoes_a_patch_except_for_its_start_position() {
        let name = "d".parse().unwrap();
        let patch = DeploymentPatch {
            from: Some(StartPosition::Earliest),
            dlq: Some("dead".parse().unwrap()),
            allow_http: Some(vec!["a.com".into()]),
            deadline_ms: Some(7),
            ..DeploymentPatch::default()
        };
        let mut expected = DeploymentSpec::new(&name, World::Consumer);
        let mut spec = expected.clone();
        let mut limits = ModuleLimits::default();
        patch.apply(&name, &mut spec, &mut limits).unwrap();
        assert_eq!((spec.dlq(), limits.deadline_ms), (patch.dlq.as_ref(), 7));
        DeploymentPatch::reset(&patch.names(), &name, &mut spec, &mut limits);
        expected.delivery_mut().unwrap().from = StartPosition::Earliest;
        assert_eq!((spec, limits), (expected, ModuleLimits::default()));
    }

    #[test]
    fn a_reset_of_a_stream_module_keeps_its_lanes_and_its_default_order() {
        let name = "d".parse().unwrap();
        let patch = DeploymentPatch {
            lanes: Some(4),
            order: Some(Order::Partition),
            event_time: Some(EventTime::CreateTime),
            state_history_ms: Some(7),
            ..DeploymentPatch::default()
        };
        let mut limits = ModuleLimits::default();
        let plain =
            patch.apply(&name, &mut DeploymentSpec::new(&name, World::Consumer), &mut limits);
        assert_eq!(plain, Err(InapplicableSetting::Stream("--lanes")));
        let mut spec = patch.assumed_defaults(&name, World::Consumer);
        patch.apply(&name, &mut spec, &mut limits).unwrap();
        assert_eq!(spec.consumer().unwrap().state_history_ms, Some(7));
        DeploymentPatch::reset(&patch.names(), &name, &mut spec, &mut limits);
        assert_eq!(spec, DeploymentSpec::new_stream(&name, 4));
    }

    #[test]
    fn the_patch_of_a_spec_has_the_settings_that_differ_from_the_defaults() {
        let name = "d".parse().unwrap();
        let patch = DeploymentPatch {
            on_failure: Some(FailureAction::Drop),
            max_priority: Some(9),
            ttl_ms: Some(Update::Set(5)),
            max_message_bytes: Some(2048),
            ..DeploymentPatch::default()
        };
        let with_a_default = DeploymentPatch { lease_ms: Some(30_000), ..patch.clone() };
        let mut spec = DeploymentSpec::new(&name, World::Queue);
        let mut limits = ModuleLimits::default();
        with_a_default.apply(&name, &mut spec, &mut limits).unwrap();
        assert_eq!(DeploymentPatch::from_spec(&name, &spec, limits), patch);
    }

    #[test]
    fn a_setting_applies_to_the_kinds_that_have_it() {
        use World::{Binding, Consumer, Queue, Router, Webhook};
        let none = DeploymentPatch::default;
        let name = "d".parse().unwrap();
        for (patch, fits) in [
            (DeploymentPatch { max_attempts: Some(1), ..none() }, &[Consumer, Queue, Webhook][..]),
            (DeploymentPatch { on_failure: Some(FailureAction::Drop), ..none() }, &[Queue]),
            (DeploymentPatch { allow_private: Some(true), ..none() }, &[Consumer]),
            (DeploymentPatch { unrouted: Some(Unrouted::Refuse), ..none() }, &[Router, Binding]),
            (DeploymentPatch { lease_ms: Some(1), ..none() }, &[Queue]),
            (DeploymentPatch { out: Some(Vec::new()), ..none() }, &World::ALL),
        ] {
            for world in World::ALL {
                let mut spec = DeploymentSpec::new(&name, world);
                let applied = patch.apply(&name, &mut spec, &mut ModuleLimits::default());
                assert_eq!(applied.is_ok(), fits.contains(&world), "{patch:?} on a {world}");
            }
        }
    }
}
