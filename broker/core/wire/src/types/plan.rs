//! Changes of definitions, their destructive effects, and how a request accepts those.
//!
//! A *definition* is the stored description of a topic, deployment, cron entry or token. An
//! *impact* is a destructive effect of a request, such as deleted records. The broker rejects a
//! request whose [`Mode`] does not accept all its impacts, and returns them. The client asks its
//! user, and repeats the request with those impacts accepted.

use std::collections::BTreeSet;

use logmill_model::{
    Exchange, KafkaChange, LabelChange, Owner, PlacementRequest, Secret, TopicName, TopicPolicy,
    WebhookScheme,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::{CreateWebhook, CronEntry, Deployed, SettingChange, WebhookSecret, ops};

/// Declares [`Change`] with a variant for each listed operation, followed by the variants after the
/// semicolon.
macro_rules! changes {
    ($($name:ident),*; $($others:tt)*) => {
        /// One change in a [`CatalogApply`](ops::CatalogApply). It needs the rights of the
        /// operation with the same effect.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum Change {
            $(#[doc = concat!("See [`ops::", stringify!($name), "`].")] $name(Box<ops::$name>),)*
            $($others)*
        }

        $(impl From<ops::$name> for Change {
            fn from(operation: ops::$name) -> Self {
                Self::$name(Box::new(operation))
            }
        })*
    };
}

changes! {
    TopicCreate, TopicAlter, TopicWebhook, TopicDelete,
    ModuleDeploy, ModuleRollback, ModuleLimits, ModulePause, ModuleResume, ModuleDelete,
    WebhookCreate, WebhookAlter, WebhookRotate,
    CronCreate, CronDelete,
    TokenAlter, TokenRevoke;
    /// Creates a topic, or changes an existing one to match this specification.
    TopicDefine(Box<TopicSpec>),
    /// Activates a version as [`ops::ModuleRollback`] does, but a paused deployment stays paused.
    ModuleSwitch(Box<ops::ModuleRollback>),
    /// Creates an outgoing webhook, or replaces its settings. An existing one keeps its secret and
    /// its position, and stays paused if it is.
    WebhookDefine(Box<CreateWebhook>),
    /// Creates or replaces a cron entry, without missing or repeating an occurrence.
    CronDefine(Box<CronEntry>),
    /// Creates a token, or replaces its grants and quotas. An existing one keeps its secret and its
    /// expiry.
    TokenDefine(Box<ops::TokenCreate>),
}

/// The desired state of a topic, for [`Change::TopicDefine`].
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicSpec {
    /// The topic name.
    pub topic: TopicName,
    /// The number of partitions. Fewer than an existing topic has are an error.
    pub partitions: u32,
    /// The topic's retention and other policies; the defaults if absent. Its field `kafka_cleanup`,
    /// the `cleanup.policy` that is reported to Kafka clients, is ignored when comparing it with an
    /// existing topic.
    #[serde(default, skip_serializing_if = "TopicPolicy::is_default")]
    pub policy: TopicPolicy,
    /// The changes of the settings that have Kafka's names, as in [`ops::TopicAlter`].
    #[serde(default, skip_serializing_if = "KafkaChange::is_empty")]
    pub kafka_settings: KafkaChange,
    /// The labels to set or remove, as in [`ops::TopicAlter`].
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub labels: LabelChange,
    /// The name and the settings that a gateway, such as the one for SNS, keeps for the topic,
    /// which replace the stored ones. `None` keeps those.
    pub gateway: Option<logmill_model::GatewayTopic>,
    /// The topic's settings as an AMQP exchange. `None` keeps the current ones.
    pub exchange: Option<Exchange>,
    /// The assignment of the topic's partitions to a cluster's shards. It cannot change for an
    /// existing topic.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub placement: PlacementRequest,
    /// The signature scheme and the secret of incoming webhooks, or `None` if the topic has none.
    pub webhook: Option<(WebhookScheme, Secret)>,
    /// The JSON pointer to the record key in the body of an incoming webhook. With `None`, the
    /// webhook's URL gives the key.
    pub webhook_key: Option<logmill_model::Pointer>,
    /// The project and environment that send the request. It is rejected if the topic has another
    /// owner.
    pub owner: Option<Owner>,
}

/// Whether a request takes effect, and which [impacts](Impact) it may have. The default accepts none.
///
/// A [`Change`] that has a mode of its own may also have the impacts that this mode accepts. Its own mode cannot be a dry
/// run: to try a change, send it in a [`CatalogApply`](crate::ops::CatalogApply) whose mode is [`DryRun`](Self::DryRun).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Validates the request and returns its response, but changes nothing.
    DryRun,
    /// Makes the change if all its impacts are accepted, and otherwise fails with
    /// [`ConfirmationRequired`](crate::ErrorCode::ConfirmationRequired).
    Apply {
        /// The impacts that the user has confirmed.
        accepted: BTreeSet<ImpactKey>,
    },
    /// Makes the change whatever its impacts are, without determining them.
    Force,
}

impl Default for Mode {
    fn default() -> Self {
        Self::accepting([])
    }
}

impl Mode {
    /// Returns the mode that makes the change and accepts exactly these impacts.
    pub fn accepting<'a>(impacts: impl IntoIterator<Item = &'a Impact>) -> Self {
        Self::Apply { accepted: impacts.into_iter().map(|impact| impact.key.clone()).collect() }
    }

    /// Whether a request in this mode may have this impact.
    #[must_use]
    pub fn accepts(&self, impact: &Impact) -> bool {
        match self {
            Self::Apply { accepted } => accepted.contains(&impact.key),
            Self::DryRun | Self::Force => true,
        }
    }
}

/// A destructive effect of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Impact {
    /// The identity of the impact, which a client sends back to accept it.
    pub key: ImpactKey,
    /// The impact's description for the user: a phrase that starts with a verb, such as
    /// `delete topic orders and its 3 records`.
    pub text: String,
}

/// Identifies an impact. It has no quantities, since those change while the user decides.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ImpactKey {
    /// The kind of destructive effect.
    pub kind: ImpactKind,
    /// The name of the affected resource. If the client may not see that one, the name of the
    /// resource that the request is about.
    pub resource: String,
}

logmill_model::open_enum! {
    /// The kinds of destructive effects.
    ImpactKind {
        /// A topic is deleted.
        DeletesTopic = "deletes_topic",
        /// A deployment, consumer group or cron entry is deleted.
        DeletesResource = "deletes_resource",
        /// Records are deleted, now or sooner than before.
        DeletesRecords = "deletes_records",
        /// Module state or its history is deleted.
        DeletesState = "deletes_state",
        /// Records or dead letters will not be processed.
        SkipsRecords = "skips_records",
        /// Records are processed again.
        RepeatsRecords = "repeats_records",
        /// The results of HTTP calls that a module has made, and that may have had effects, never reach
        /// the module.
        AbandonsCalls = "abandons_calls",
        /// Records that are accepted today will be rejected, or will halt their deployment's processing
        /// of a partition.
        RejectsRecords = "rejects_records",
        /// Duplicates are no longer detected.
        DisablesIdempotency = "disables_idempotency",
        /// Keys move to other partitions.
        RemapsKeys = "remaps_keys",
        /// Keys move to other partitions, while a deployment relies on keyed state or per-key order.
        BreaksKeyAffinity = "breaks_key_affinity",
        /// Timers or expiry start to follow another time, as when a jumped clock is accepted or a
        /// module gets another source of event time.
        ChangesTime = "changes_time",
        /// Settings that clients rely on are replaced.
        ReplacesSettings = "replaces_settings",
        /// A secret is discarded, or sent elsewhere.
        ReplacesSecret = "replaces_secret",
        /// A new token takes the name of a valid one.
        ReplacesToken = "replaces_token",
        /// The clients of a token are disconnected.
        DisconnectsClients = "disconnects_clients",
        /// Records are processed again as they were written, although a repair has corrected their topic.
        IgnoresCorrections = "ignores_corrections",
    }
}

impl Impact {
    /// Creates an impact on the resource with this name.
    pub fn new(kind: ImpactKind, resource: &impl ToString, text: String) -> Self {
        Self { key: ImpactKey { kind, resource: resource.to_string() }, text }
    }

    /// Joins the texts of the impacts into one phrase.
    pub fn join<'a>(impacts: impl IntoIterator<Item = &'a Self>) -> String {
        let texts: Vec<&str> = impacts.into_iter().map(|impact| impact.text.as_str()).collect();
        texts.join(", and ")
    }
}

/// The effect of a [`Change`]. The default describes the creation of a resource.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ChangeReport {
    /// Whether the resource existed before.
    pub exists: bool,
    /// The settings that the change modifies; empty for a creation or deletion. They contain no
    /// secrets.
    pub changed: Vec<SettingChange>,
    /// The change's destructive effects. Empty with [`Mode::Force`], which does not determine them.
    pub impacts: Vec<Impact>,
    /// The version that a deploy or rollback activates. In a dry run, it has no start offsets.
    pub deployed: Option<Box<Deployed>>,
    /// The new signing secret of a webhook; absent in a dry run.
    pub secret: Option<Box<WebhookSecret>>,
    /// The secrets of a new token; absent in a dry run.
    pub token: Option<Box<ops::CreatedToken>>,
}

impl ChangeReport {
    /// Whether the resource exists and keeps its settings.
    #[must_use]
    pub fn is_unchanged(&self) -> bool {
        self.exists && self.changed.is_empty()
    }
}
