//! Changes of definitions, their destructive effects, and how a request accepts those.

use std::collections::BTreeSet;

use logmill_model::{
    Exchange, KafkaChange, LabelChange, Owner, PlacementRequest, Secret, TopicName, TopicPolicy,
    WebhookScheme,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::{CreateWebhook, CronEntry, Deployed, SettingChange, WebhookSecret, ops};

macro_rules! changes {
    ($($name:ident),*; $($others:tt)*) => {
        /// A part of a [`CatalogApply`](ops::CatalogApply). It needs the rights of the operation with the same effect.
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
    /// Creates a topic, or brings it to this specification.
    TopicDefine(Box<TopicSpec>),
    /// Creates a webhook, or replaces its settings. It keeps its secret, its position and its pause.
    WebhookDefine(Box<CreateWebhook>),
    /// Creates or replaces a cron entry, without missing or repeating an occurrence.
    CronDefine(Box<CronEntry>),
    /// Creates a token, or replaces its grants and quotas. It keeps its secret and its expiry.
    TokenDefine(Box<ops::TokenCreate>),
}

/// The whole specification of a topic.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicSpec {
    /// The topic name.
    pub topic: TopicName,
    /// The partition count; fewer than the topic has are an error.
    pub partitions: u32,
    /// The retention policy; the default if absent. `kafka_cleanup` is not compared.
    #[serde(default, skip_serializing_if = "TopicPolicy::is_default")]
    pub policy: TopicPolicy,
    /// The changes of the settings that have Kafka's names, as in [`ops::TopicAlter`].
    #[serde(default, skip_serializing_if = "KafkaChange::is_empty")]
    pub kafka_settings: KafkaChange,
    /// The change of its labels, as in [`ops::TopicAlter`].
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub labels: LabelChange,
    /// The name and the settings that a gateway keeps for the topic, which replace the stored ones. `None` keeps those.
    pub gateway: Option<logmill_model::GatewayTopic>,
    /// Its new settings as an AMQP exchange; absent keeps them.
    pub exchange: Option<Exchange>,
    /// Its placement. A value that differs from that of an existing topic is an error.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub placement: PlacementRequest,
    /// The scheme and the secret of incoming webhooks; absent if it has none.
    pub webhook: Option<(WebhookScheme, Secret)>,
    /// Where the body of an incoming webhook has its record key; absent if the URL chooses the key.
    pub webhook_key: Option<logmill_model::Pointer>,
    /// The project and environment of the request; another owner is an error.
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
    /// Fails with [`ConfirmationRequired`](crate::ErrorCode::ConfirmationRequired) if the request has any other impact.
    Apply {
        /// The impacts that the user has confirmed.
        accepted: BTreeSet<ImpactKey>,
    },
    /// Accepts every impact, without determining them.
    Force,
}

impl Default for Mode {
    fn default() -> Self {
        Self::accepting([])
    }
}

impl Mode {
    /// Applies a request with these impacts.
    pub fn accepting<'a>(impacts: impl IntoIterator<Item = &'a Impact>) -> Self {
        Self::Apply { accepted: impacts.into_iter().map(|impact| impact.key.clone()).collect() }
    }

    /// Whether a request in this mode may have an impact.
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
    /// What a client accepts.
    pub key: ImpactKey,
    /// A phrase that starts with a verb, such as `delete topic orders and its 3 records`.
    pub text: String,
}

/// Identifies an impact. It has no quantities, since those change while the user decides.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ImpactKey {
    /// What happens.
    pub kind: ImpactKind,
    /// The name of what it happens to, or of the request's own resource if the client may not see that.
    pub resource: String,
}

/// The kinds of destructive effects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImpactKind {
    /// A topic is deleted.
    DeletesTopic,
    /// A deployment, consumer group or cron entry is deleted.
    DeletesResource,
    /// Records are deleted, now or sooner than before.
    DeletesRecords,
    /// Module state or its history is deleted.
    DeletesState,
    /// Records or dead letters will not be processed.
    SkipsRecords,
    /// Records are processed again.
    RepeatsRecords,
    /// HTTP calls that may have had effects are never given to their handler.
    AbandonsCalls,
    /// Records that were accepted are rejected, or halt a lane.
    RejectsRecords,
    /// Duplicates are no longer detected.
    DisablesIdempotency,
    /// Keys move to other partitions.
    RemapsKeys,
    /// The same, while a deployment relies on keyed state or per-key order.
    BreaksKeyAffinity,
    /// Timers or expiry follow another time.
    ChangesTime,
    /// Settings that clients rely on are replaced.
    ReplacesSettings,
    /// A secret is discarded, or sent elsewhere.
    ReplacesSecret,
    /// A new token takes the name of a valid one.
    ReplacesToken,
    /// The clients of a token are disconnected.
    DisconnectsClients,
    /// Records are processed again as they were written, although a repair has corrected their topic.
    IgnoresCorrections,
}

impl Impact {
    /// An impact on the resource with this name.
    pub fn new(kind: ImpactKind, resource: &impl ToString, text: String) -> Self {
        Self { key: ImpactKey { kind, resource: resource.to_string() }, text }
    }

    /// Joins their texts into one phrase.
    pub fn join<'a>(impacts: impl IntoIterator<Item = &'a Self>) -> String {
        Vec::from_iter(impacts.into_iter().map(|impact| impact.text.as_str())).join(", and ")
    }
}

/// The effect of a [`Change`]. The default describes the creation of a resource.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ChangeReport {
    /// Whether the resource existed before.
    pub exists: bool,
    /// The settings that differ; empty for a creation or deletion. They contain no secrets.
    pub changed: Vec<SettingChange>,
    /// Its destructive effects. Empty if it was forced or `confirmed`.
    pub impacts: Vec<Impact>,
    /// The version that a deploy or rollback activates. A dry run reports no lanes.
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
