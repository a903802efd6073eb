//! Changes of a deployment's settings, as flags, project files and requests express them.
//!
//! The table in this file is the one list of these settings. Each row names a setting's place in a
//! [`DeploymentSpec`] or in [`ModuleLimits`]; a setting applies to the kinds that have this place.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    Annotations, Backoff, DeadLetterRoute, DedupeScope, DeploymentKind, DeploymentName,
    DeploymentSpec, EventTime, FailureAction, FanOutSubscription, Idempotency, IdempotencyScope,
    MisplacedKeys, ModuleLimits, OnFailure, Order, OutputGrant, Overflow, Rate, RecordConditions,
    RecordSelection, StartPosition, TopicName, Unrouted, WebhookSettings, World,
};

/// A setting that a kind of deployment does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InapplicableSetting {
    /// The setting with this flag.
    #[error("{0} does not apply to a {1}; remove it")]
    Flag(&'static str, World),
    /// The setting of stream modules with this flag.
    #[error("{0} applies only to stream modules, which export `timers`; remove it")]
    Stream(&'static str),
    /// A dead-letter topic for a queue that drops failed records.
    #[error(
        "a queue that drops failed records has no dead-letter topic; remove --dlq, or add --on-failure dead-letter"
    )]
    Dropping,
    /// Another fate for the failed records of a queue that routes them.
    #[error(
        "a queue that routes failed records neither drops them nor has a dead-letter topic; add --on-failure dead-letter, or --remove-route"
    )]
    Routing,
}

/// The change of a setting that may be absent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Update<T> {
    /// Gives it this value.
    Set(T),
    /// Removes it.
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

/// The values that a patch changes.
struct Places<'a> {
    spec: &'a mut DeploymentSpec,
    limits: &'a mut ModuleLimits,
}

/// The type of a setting's place: the one after `in`, or else that of the setting.
macro_rules! place {
    ($type:ty) => {
        $type
    };
    ($type:ty, $stored:ty) => {
        $stored
    };
}

/// A field of an enum's variant. Returns None from the function for another variant.
macro_rules! field {
    ($value:expr, $enum:ident::$variant:ident.$field:ident) => {
        *(if let $enum::$variant { $field, .. } = &mut $value { Some($field) } else { None })?
    };
}

macro_rules! settings {
    ($this:ident; $($(#[$doc:meta])* $name:ident: $type:ty, $flag:literal $(in $stored:ty)? => $place:expr;)*) => {
        /// Changes of a deployment's settings and limits. None keeps a value.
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
            /// Where a queue routes its failed records.
            #[serde(skip_serializing_if = "Option::is_none")]
            pub route: Option<Update<Box<DeadLetterRoute>>>,
            /// The annotations to set, or to remove for None. The others stay.
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            pub annotations: BTreeMap<String, Option<String>>,
        }

        impl Places<'_> {
            $(fn $name(&mut $this) -> Option<&mut place!($type $(, $stored)?)> {
                Some(&mut $place)
            })*

            /// Takes the named setting from `other`, if this kind has it.
            fn take(&mut self, name: &str, other: &mut Places<'_>) {
                $(if name == stringify!($name)
                    && let Some((place, other)) = self.$name().zip(other.$name())
                {
                    std::mem::swap(place, other);
                })*
            }
        }

        impl DeploymentPatch {
            /// Fills the settings that are None from `fallback`.
            #[must_use]
            pub fn or(self, fallback: Self) -> Self {
                Self {
                    $($name: self.$name.or(fallback.$name),)*
                    on_failure: self.on_failure.or(fallback.on_failure),
                    route: self.route.or(fallback.route),
                    annotations: fallback.annotations.into_iter().chain(self.annotations).collect(),
                }
            }

            /// The field names of the settings that it sets, and that later versions inherit.
            pub fn names(&self) -> BTreeSet<String> {
                let all = [$(self.$name.as_ref().map(|_| stringify!($name))),*].into_iter();
                all.flatten().filter(|name| *name != "from").map(str::to_owned).collect()
            }

            /// Returns the settings of the table whose values in `places` differ from those in `defaults`.
            fn differences(places: &mut Places<'_>, defaults: &mut Places<'_>) -> Self {
                Self {
                    $($name: difference(places.$name(), defaults.$name()),)*
                    ..Self::default()
                }
            }

            fn write(&self, places: &mut Places<'_>) -> Result<(), InapplicableSetting> {
                let world = places.spec.world();
                $(if let Some(value) = &self.$name {
                    let place = places.$name().ok_or(InapplicableSetting::Flag($flag, world))?;
                    *place = Clone::clone(value).into_stored();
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
    /// The topics it reads.
    on: Vec<TopicName>, "--on" => self.spec.on;
    /// The topics that it may write to.
    out: Vec<OutputGrant>, "--out" => self.spec.out;
    /// The whole configuration that is passed to the module's `init`.
    config: Vec<(String, String)>, "--config" => self.spec.config;
    /// Where a new deployment starts; rejected for an existing one.
    from: StartPosition, "--from" => self.spec.delivery_mut()?.from;
    /// Failed attempts until a record is dead-lettered.
    max_attempts: u32, "--max-attempts" => self.spec.delivery_mut()?.max_attempts;
    /// How long a failed record waits for its next attempt.
    backoff: Backoff, "--backoff" => self.spec.delivery_mut()?.backoff;
    /// Which records are blocked by a record awaiting retry.
    order: Order, "--order" => self.spec.delivery_mut()?.order;
    /// Maximum number of parked records per lane under [`Order::Key`].
    max_parked: u32, "--max-parked" => self.spec.delivery_mut()?.max_parked;
    /// The dead-letter topic.
    dlq: TopicName, "--dlq" => field!(self.spec.delivery_mut()?.on_failure, OnFailure::DeadLetter.dlq);
    /// The records that a queue delivers. It replaces both the expression and the filter.
    selection: RecordSelection, "`logmill queue create --where`"
        => self.spec.queue_mut()?.selection;
    /// A queue's default lease duration, in milliseconds.
    lease_ms: u64, "--lease" => self.spec.queue_mut()?.lease_ms;
    /// How often a queue may lease a record, or a webhook may start a request.
    rate: Update<Rate>, "--rate" in Option<Rate> => *self.spec.rate_mut()?;
    /// A webhook's [concurrency](crate::HttpLimits::concurrency).
    concurrency: Update<u32>, "--concurrency" in Option<u32>
        => field!(self.spec.kind, DeploymentKind::Webhook.limits).concurrency;
    /// A webhook's [timeout](crate::HttpLimits::timeout_ms), in milliseconds.
    timeout_ms: u64, "--timeout" in Option<u64>
        => field!(self.spec.kind, DeploymentKind::Webhook.limits).timeout_ms;
    /// See [`QueueSpec::ttl_ms`](crate::QueueSpec::ttl_ms).
    ttl_ms: Update<u64>, "--ttl" in Option<u64> => self.spec.queue_mut()?.ttl_ms;
    /// See [`QueueSpec::delay_ms`](crate::QueueSpec::delay_ms).
    delay_ms: u64, "a delay" => self.spec.queue_mut()?.delay_ms;
    /// See [`QueueSpec::default_delay_ms`](crate::QueueSpec::default_delay_ms).
    default_delay_ms: u64, "a default delay" => self.spec.queue_mut()?.default_delay_ms;
    /// See [`QueueSpec::max_priority`](crate::QueueSpec::max_priority).
    max_priority: u8, "--max-priority" => self.spec.queue_mut()?.max_priority;
    /// See [`QueueSpec::max_length`](crate::QueueSpec::max_length).
    max_length: Update<u64>, "--max-length" in Option<u64> => self.spec.queue_mut()?.max_length;
    /// See [`QueueSpec::overflow`](crate::QueueSpec::overflow).
    overflow: Overflow, "--overflow" => self.spec.queue_mut()?.overflow;
    /// See [`QueueSpec::single_active_consumer`](crate::QueueSpec::single_active_consumer).
    single_active_consumer: bool, "--single-active-consumer" => self.spec.queue_mut()?.single_active_consumer;
    /// See [`QueueSpec::drop_expired`](crate::QueueSpec::drop_expired).
    drop_expired: bool, "dropping expired records" => self.spec.queue_mut()?.drop_expired;
    /// See [`QueueSpec::unlimited_leases`](crate::QueueSpec::unlimited_leases).
    unlimited_leases: bool, "unlimited leases" => self.spec.queue_mut()?.unlimited_leases;
    /// See [`QueueSpec::skip_discarded`](crate::QueueSpec::skip_discarded).
    skip_discarded: bool, "skipping discarded records" => self.spec.queue_mut()?.skip_discarded;
    /// How long a queue may be unused, in milliseconds; at least 1,000.
    expires_ms: Update<u64>, "--expires" in Option<u64> => self.spec.queue_mut()?.lifetime.expires_ms;
    /// Whether a queue is deleted after its last session.
    auto_delete: bool, "auto-delete" => self.spec.queue_mut()?.lifetime.auto_delete;
    /// See [`QueueLifetime::survives_restart`](crate::QueueLifetime::survives_restart).
    survives_restart: bool, "surviving a restart" => self.spec.queue_mut()?.lifetime.survives_restart;
    /// The open connection to which a new queue is exclusive.
    owner_connection: u64, "an owner connection" in Option<u64> => self.spec.queue_mut()?.lifetime.owner_connection;
    /// See [`QueueSpec::policy`](crate::QueueSpec::policy).
    policy: Update<String>, "a policy" in Option<String> => self.spec.queue_mut()?.policy;
    /// See [`QueueSpec::max_message_bytes`](crate::QueueSpec::max_message_bytes).
    max_message_bytes: u64, "a message size" in Option<u64> => self.spec.queue_mut()?.max_message_bytes;
    /// See [`QueueSpec::dedupe_scope`](crate::QueueSpec::dedupe_scope).
    dedupe_scope: DedupeScope, "a dedupe scope" => self.spec.queue_mut()?.dedupe_scope;
    /// The records that a binding copies.
    conditions: RecordConditions, "a condition" => field!(self.spec.kind, DeploymentKind::Binding.conditions);
    /// The queue with which a binding is deleted.
    queue: DeploymentName, "a bound queue" in Option<DeploymentName> => field!(self.spec.kind, DeploymentKind::Binding.queue);
    /// The SNS subscription that a binding implements.
    subscription: Box<FanOutSubscription>, "a subscription" in Option<Box<FanOutSubscription>>
        => field!(self.spec.kind, DeploymentKind::Binding.subscription);
    /// Where a webhook sends records, and how.
    target: WebhookSettings, "a URL" => field!(self.spec.kind, DeploymentKind::Webhook.target);
    /// The source of a record's idempotency key.
    idempotency: Idempotency, "--idempotency" => self.spec.consumer_mut()?.idempotency;
    /// How long an idempotency key stays claimed, in milliseconds.
    idempotency_window_ms: u64, "--idempotency-window"
        => self.spec.consumer_mut()?.idempotency_window_ms;
    /// Which records share their claims.
    idempotency_scope: IdempotencyScope, "--idempotency-scope"
        => self.spec.consumer_mut()?.idempotency_scope;
    /// How long superseded values of the module's state are kept, in milliseconds.
    state_history_ms: u64, "--state-history" in Option<u64>
        => self.spec.consumer_mut()?.state_history_ms;
    /// The number of lanes of a stream module. An existing one rejects another number.
    lanes: u32, "--lanes" => self.spec.stream_mut()?.lanes;
    /// The source of a record's event time.
    event_time: EventTime, "--event-time" => self.spec.stream_mut()?.event_time;
    /// How far a partition's watermark stays behind its highest event time, in milliseconds.
    grace_ms: u64, "--grace" => self.spec.stream_mut()?.grace_ms;
    /// How long a partition without new records holds the watermark, in milliseconds; 0 for ever.
    idle_ms: u64, "--idle" => self.spec.stream_mut()?.idle_ms;
    /// The topics whose latest value per key the module may look up.
    tables: Vec<TopicName>, "--table" => self.spec.stream_mut()?.tables;
    /// The policy for a record whose key belongs to another lane.
    misplaced_keys: MisplacedKeys, "--misplaced-keys" => self.spec.stream_mut()?.misplaced_keys;
    /// The policy for records without a route.
    unrouted: Unrouted, "--unrouted or --alternate" => *self.spec.unrouted_mut()?;
    /// Hosts that the module may send HTTP requests to.
    allow_http: Vec<String>, "--allow-http" => self.spec.consumer_mut()?.http.hosts;
    /// Whether the hosts may resolve to private addresses.
    allow_private: bool, "--allow-private" => self.spec.consumer_mut()?.http.allow_private;
    /// Secrets for request headers, as pairs of name and source.
    secrets: Vec<(String, String)>, "--secret" => self.spec.consumer_mut()?.http.secrets;
    /// The [rate](crate::HttpLimits::rate) of the module's HTTP requests.
    http_rate: Update<Rate>, "--http-rate" in Option<Rate> => self.spec.consumer_mut()?.http_limits.rate;
    /// The [concurrency](crate::HttpLimits::concurrency) of the module's HTTP requests.
    http_concurrency: Update<u32>, "--http-concurrency" in Option<u32>
        => self.spec.consumer_mut()?.http_limits.concurrency;
    /// The [timeout](crate::HttpLimits::timeout_ms) of the module's HTTP requests, in milliseconds.
    http_timeout_ms: u64, "--http-timeout" in Option<u64> => self.spec.consumer_mut()?.http_limits.timeout_ms;
    /// Failed attempts until one of the module's HTTP requests is given up.
    http_max_attempts: u32, "--http-max-attempts" in Option<u32> => self.spec.consumer_mut()?.http_max_attempts;
    /// Memory limit per instance, in bytes.
    memory_bytes: u64, "--memory" => self.limits.memory_bytes;
    /// Time limit per call, in milliseconds.
    deadline_ms: u64, "--deadline" => self.limits.deadline_ms;
    /// Limit on the module state of a lane, in bytes.
    max_state_bytes: u64, "--max-state" => self.limits.max_state_bytes;
}

impl DeploymentPatch {
    /// Returns the patch that turns the [defaults](DeploymentSpec::defaults) of the deployment `name` into `spec` and
    /// `limits`. Settings that have their default value are `None`.
    pub fn from_spec(
        name: &DeploymentName,
        spec: &DeploymentSpec,
        mut limits: ModuleLimits,
    ) -> Self {
        let mut places = Places { spec: &mut spec.clone(), limits: &mut limits };
        let mut defaults =
            Places { spec: &mut spec.defaults(name), limits: &mut ModuleLimits::default() };

        let mut patch = Self::differences(&mut places, &mut defaults);
        patch.on_failure = spec.drops_failed().then_some(FailureAction::Drop);
        patch.route = spec.dead_letter_route().map(|route| Update::Set(Box::new(route.clone())));
        patch.annotated(spec.annotations.clone())
    }

    /// Writes the settings that it has to those of deployment `name`.
    ///
    /// # Errors
    /// If one does not apply to this kind of deployment. Others may have been written then.
    pub fn apply(
        &self,
        name: &DeploymentName,
        spec: &mut DeploymentSpec,
        limits: &mut ModuleLimits,
    ) -> Result<(), InapplicableSetting> {
        if let Some(flag) = self.stream_flag().filter(|_| spec.stream().is_none()) {
            return Err(InapplicableSetting::Stream(flag));
        }
        self.change_on_failure(name, spec)?;
        self.write(&mut Places { spec, limits })?;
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

    /// Chooses between a dead-letter topic, a route and dropping. Neither of the last two is replaced implicitly.
    fn change_on_failure(
        &self,
        name: &DeploymentName,
        spec: &mut DeploymentSpec,
    ) -> Result<(), InapplicableSetting> {
        let route = self
            .route
            .clone()
            .map_or_else(|| spec.dead_letter_route().cloned().map(Box::new), Option::from);
        let drops = self
            .on_failure
            .map_or_else(|| spec.drops_failed(), |action| action == FailureAction::Drop);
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

    /// Also sets these annotations.
    #[must_use]
    pub fn annotated(mut self, annotations: Annotations) -> Self {
        self.annotations.extend(annotations.into_iter().map(|(name, value)| (name, Some(value))));
        self
    }

    /// The flag of a setting that it has, and that only stream modules have.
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

    /// Whether it has a setting that only stream modules have.
    pub fn has_stream_settings(&self) -> bool {
        self.stream_flag().is_some()
    }

    /// The defaults to apply it to if the module is not at hand. A consumer is taken for a stream module
    /// if the patch has settings of one.
    pub fn assumed_defaults(&self, name: &DeploymentName, world: World) -> DeploymentSpec {
        match world == World::Consumer && self.has_stream_settings() {
            true => DeploymentSpec::new_stream(name, 0),
            false => DeploymentSpec::new(name, world),
        }
    }

    /// Returns the settings with these [names](Self::names) to the defaults of deployment `name`.
    pub fn reset(
        names: &BTreeSet<String>,
        name: &DeploymentName,
        spec: &mut DeploymentSpec,
        limits: &mut ModuleLimits,
    ) {
        let mut defaults =
            Places { spec: &mut spec.defaults(name), limits: &mut ModuleLimits::default() };
        let mut places = Places { spec, limits };
        for setting in names {
            places.take(setting, &mut defaults);
        }
    }

    /// Whether a new consumer with these settings [claims topic-wide](DeploymentSpec::claims_topic_wide).
    pub fn claims_topic_wide(&self, name: &DeploymentName) -> bool {
        let mut spec = self.assumed_defaults(name, World::Consumer);
        self.apply(name, &mut spec, &mut ModuleLimits::default()).is_ok()
            && spec.claims_topic_wide()
    }

    /// The topics that it names.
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
