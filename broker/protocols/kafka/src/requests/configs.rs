//! Maps Kafka topic configs to topic policies.
//!
//! | Kafka | Logmill |
//! |---|---|
//! | `cleanup.policy` | `compact` |
//! | `retention.ms`, `retention.bytes`; −1 is unlimited | the same, if `cleanup.policy` includes `delete` |
//! | `max.message.bytes` | `max_record_bytes` |
//!
//! Kafka's other topic settings are stored under their names: see [`KafkaSettings`].

use logmill_model::limits::{PRODUCER_IDLE_MS, TRANSACTION_TIMEOUT_MS_MAX, VALUE_BYTES_MAX};
use logmill_model::{
    KafkaChange, KafkaCleanup, KafkaSettings, PolicyChange, Right, TopicName, TopicPolicy,
};
use logmill_service::{Caller, GROUP_IDLE_MS, Permission, ops};

use super::{mode, parse_topic, signed};
use crate::error::{ApiError, INVALID_CONFIG, INVALID_REQUEST, NONE, reject};
use crate::limits::KAFKA_IDLE_TIMEOUT;
use crate::messages::{
    AlterConfigsRequest, AlterConfigsResponse, ConfigOperation, ConfigResource,
    DescribeConfigsRequest, DescribeConfigsResponse, DescribedConfig, DescribedResource,
    IncrementalAlterConfigsRequest, ResourceResult,
};
use crate::session::Session;

// Resource types.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;

// Config sources: set on the topic, set on the broker, or the default.
const FROM_TOPIC: i8 = 1;
const FROM_BROKER: i8 = 4;
const FROM_DEFAULT: i8 = 5;

/// Kafka's config type `STRING`, which is reported for every config.
const TEXT: i8 = 2;

/// Kafka's default of `max.message.bytes`: 1 MiB, plus 12 bytes for the offset and length of a
/// batch.
const MESSAGE_BYTES_DEFAULT: u64 = 1_048_588;

// The operations of IncrementalAlterConfigs.
pub(super) const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// A topic's cleanup settings as Kafka models them: the retention limits can be set even while
/// `cleanup.policy` lacks `delete`, so that they do not apply.
struct Cleanup {
    /// Whether `cleanup.policy` includes `compact`.
    compacts: bool,
    /// Whether `cleanup.policy` includes `delete`.
    deletes: bool,
    /// `retention.ms`. `None` means unlimited.
    time_ms: Option<u64>,
    /// `retention.bytes`. `None` means unlimited.
    bytes: Option<u64>,
}

impl From<&TopicPolicy> for Cleanup {
    fn from(policy: &TopicPolicy) -> Self {
        let TopicPolicy {
            compact: compacts,
            retention_time_ms: time_ms,
            retention_bytes: bytes,
            ..
        } = *policy;
        match policy.kafka_cleanup {
            Some(KafkaCleanup::Compact { inactive_time_ms, inactive_bytes }) => {
                Self { compacts, deletes: false, time_ms: inactive_time_ms, bytes: inactive_bytes }
            }
            Some(KafkaCleanup::CompactAndDelete) => {
                Self { compacts, deletes: true, time_ms, bytes }
            }
            None => {
                Self { compacts, deletes: !compacts || time_ms.or(bytes).is_some(), time_ms, bytes }
            }
        }
    }
}

impl Cleanup {
    /// Returns `policy` with these cleanup settings.
    fn apply(self, policy: TopicPolicy) -> TopicPolicy {
        let Self { compacts, deletes, time_ms, bytes } = self;
        let kafka_cleanup = match (compacts, deletes) {
            (false, _) => None,
            (true, true) => Some(KafkaCleanup::CompactAndDelete),
            (true, false) => {
                Some(KafkaCleanup::Compact { inactive_time_ms: time_ms, inactive_bytes: bytes })
            }
        };
        TopicPolicy {
            compact: compacts,
            retention_time_ms: if deletes { time_ms } else { None },
            retention_bytes: if deletes { bytes } else { None },
            kafka_cleanup,
            ..policy
        }
    }
}

/// Whether a topic's `cleanup.policy` includes `delete`.
pub(super) fn allows_deletion(policy: &TopicPolicy) -> bool {
    Cleanup::from(policy).deletes
}

/// The name, the value and the source, such as [`FROM_TOPIC`], of a Kafka config.
type Config = (&'static str, String, i8);

/// Returns all Kafka configs of a topic with this policy and these other settings.
pub(super) fn to_configs(policy: &TopicPolicy, settings: &KafkaSettings) -> Vec<Config> {
    // Clients parse a limit as a signed number, but other protocols can set a larger one.
    let unlimited = |limit: Option<u64>| limit.map_or(-1, signed).to_string();
    let Cleanup { compacts, deletes, time_ms, bytes } = policy.into();
    let cleanup = match (compacts, deletes) {
        (true, true) => "compact,delete",
        (true, false) => "compact",
        (false, _) => "delete",
    };
    let of_policy = [
        ("cleanup.policy", cleanup.to_owned(), compacts),
        ("retention.ms", unlimited(time_ms), time_ms.is_some()),
        ("retention.bytes", unlimited(bytes), bytes.is_some()),
        (
            "max.message.bytes",
            policy.max_record_bytes.unwrap_or(MESSAGE_BYTES_DEFAULT).to_string(),
            policy.max_record_bytes.is_some(),
        ),
    ];

    let others = settings.effective().map(|(name, value, is_set)| (name, value.to_owned(), is_set));
    let source = |is_set: bool| if is_set { FROM_TOPIC } else { FROM_DEFAULT };
    let all = of_policy.into_iter().chain(others);
    all.map(|(name, value, is_set)| (name, value, source(is_set))).collect()
}

/// The name of the broker config that holds the default of a topic config.
fn broker_name(topic_config: &str) -> Option<&'static str> {
    Some(match topic_config {
        "cleanup.policy" => "log.cleanup.policy",
        "compression.type" => "compression.type",
        "delete.retention.ms" => "log.cleaner.delete.retention.ms",
        "max.compaction.lag.ms" => "log.cleaner.max.compaction.lag.ms",
        "max.message.bytes" => "message.max.bytes",
        "message.downconversion.enable" => "log.message.downconversion.enable",
        "message.format.version" => "log.message.format.version",
        "message.timestamp.after.max.ms" => "log.message.timestamp.after.max.ms",
        "message.timestamp.before.max.ms" => "log.message.timestamp.before.max.ms",
        "message.timestamp.difference.max.ms" => "log.message.timestamp.difference.max.ms",
        "message.timestamp.type" => "log.message.timestamp.type",
        "min.compaction.lag.ms" => "log.cleaner.min.compaction.lag.ms",
        "min.insync.replicas" => "min.insync.replicas",
        "retention.bytes" => "log.retention.bytes",
        "retention.ms" => "log.retention.ms",
        _ => return None,
    })
}

/// Returns this broker's settings, and the defaults of new topics, as Kafka broker configs.
fn broker_configs(session: &Session) -> Vec<Config> {
    let source = |is_default: bool| if is_default { FROM_DEFAULT } else { FROM_BROKER };
    let partitions = session.caller().metadata().default_partitions();
    let creates_topics = session.caller().metadata().creates_topics();
    let mut configs = vec![
        ("auto.create.topics.enable", creates_topics.to_string(), source(creates_topics)),
        ("num.partitions", partitions.to_string(), source(partitions == 1)),
    ];
    if let Some(node) = session.nodes().iter().find(|node| node.is_self) {
        configs
            .extend(["broker.id", "node.id"].map(|name| (name, node.id.to_string(), FROM_BROKER)));
    }

    let fixed = [
        ("connections.max.idle.ms", KAFKA_IDLE_TIMEOUT.as_millis().to_string()),
        ("default.replication.factor", "1".to_owned()),
        ("delete.topic.enable", "true".to_owned()),
        ("offsets.retention.minutes", (GROUP_IDLE_MS / 60_000).to_string()),
        ("offsets.topic.replication.factor", "1".to_owned()),
        ("producer.id.expiration.ms", PRODUCER_IDLE_MS.to_string()),
        ("transaction.max.timeout.ms", TRANSACTION_TIMEOUT_MS_MAX.to_string()),
        ("transaction.state.log.min.isr", "1".to_owned()),
        ("transaction.state.log.replication.factor", "1".to_owned()),
        ("transactional.id.expiration.ms", PRODUCER_IDLE_MS.to_string()),
    ];
    configs.extend(fixed.map(|(name, value)| (name, value, FROM_DEFAULT)));

    let defaults = to_configs(&TopicPolicy::default(), &KafkaSettings::default()).into_iter();
    configs.extend(
        defaults.filter_map(|(name, value, source)| Some((broker_name(name)?, value, source))),
    );
    configs
}

pub(super) fn invalid_config(error: logmill_model::Error) -> ApiError {
    (INVALID_CONFIG, Some(error.to_string()))
}

/// Applies changes of Kafka configs to `policy`, and returns the validated result.
///
/// Each change is a name, an operation such as [`SET`], and a value; setting `None` resets a
/// config. Changes of configs that are not part of the policy are added to `others`, unchecked.
pub(super) fn apply_configs<'a>(
    mut policy: TopicPolicy,
    others: &mut KafkaChange,
    configs: impl IntoIterator<Item = (&'a str, i8, Option<&'a str>)>,
) -> Result<TopicPolicy, ApiError> {
    let mut cleanup = Cleanup::from(&policy);
    for (name, operation, value) in configs {
        let value = match (operation, name) {
            (SET, _) => value,
            (DELETE, _) => None,
            (APPEND | SUBTRACT, "cleanup.policy") => value.or(Some("")),
            _ => {
                let text =
                    format!("{name} does not support operation {operation}; use SET or DELETE");
                return Err((INVALID_CONFIG, Some(text)));
            }
        };

        let invalid = |expected: &str| {
            (
                INVALID_CONFIG,
                Some(format!("{name} must be {expected}, got {:?}", value.unwrap_or_default())),
            )
        };
        let limit = || match value.map(str::trim) {
            None | Some("-1") => Ok(None),
            // Kafka accepts 0, but the smallest limit of a policy is 1.
            Some(limit) => match limit.parse::<i64>() {
                Ok(limit @ 0..) => Ok(Some(limit.unsigned_abs().max(1))),
                _ => Err(invalid("a number from 0 to 9223372036854775807, or -1")),
            },
        };

        match name {
            "cleanup.policy" => {
                let parts = || value.unwrap_or("delete").split(',').map(str::trim);
                if !parts().all(|part| matches!(part, "compact" | "delete")) {
                    return Err(invalid("compact, delete or both"));
                }
                let includes = |before: bool, policy: &str| {
                    let is_named = parts().any(|part| part == policy);
                    match operation {
                        APPEND => before || is_named,
                        SUBTRACT => before && !is_named,
                        _ => is_named,
                    }
                };
                cleanup.compacts = includes(cleanup.compacts, "compact");
                cleanup.deletes = includes(cleanup.deletes, "delete");
                if !cleanup.compacts && !cleanup.deletes {
                    return Err(invalid("left with compact or delete after SUBTRACT"));
                }
            }
            "max.message.bytes" => {
                let parse = |value: &str| match value.trim().parse::<usize>() {
                    Ok(bytes @ 0..=VALUE_BYTES_MAX) => Ok(bytes.max(1) as u64),
                    _ => Err(invalid(&format!("an integer between 0 and {VALUE_BYTES_MAX}"))),
                };
                policy.max_record_bytes = value.map(parse).transpose()?;
            }
            "retention.ms" => cleanup.time_ms = limit()?,
            "retention.bytes" => cleanup.bytes = limit()?,
            _ => {
                others.insert(name.to_owned(), value.map(str::to_owned));
            }
        }
    }
    cleanup.apply(policy).check().map_err(invalid_config)
}

pub(crate) async fn describe_configs(
    session: &mut Session,
    _: i16,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let resources =
        request.resources.into_iter().map(|resource| describe(session, resource)).collect();
    DescribeConfigsResponse { throttle_ms: 0, resources }
}

fn settings(caller: &Caller, topic: &TopicName) -> Result<(TopicPolicy, KafkaSettings), ApiError> {
    caller.metadata().topic_settings(topic).map_err(reject(INVALID_REQUEST))
}

fn describe(session: &Session, resource: ConfigResource) -> DescribedResource {
    let ConfigResource { kind, name, keys } = resource;
    let found = match kind {
        TOPIC => parse_topic(&name)
            .and_then(|topic| settings(&session.caller(), &topic))
            .map(|(policy, others)| to_configs(&policy, &others)),
        BROKER => Ok(broker_configs(session)),
        _ => Err((INVALID_REQUEST, None)),
    };
    let (error, text, all) = match found {
        Ok(all) => (NONE, None, all),
        Err((error, text)) => (error, text, Vec::new()),
    };
    let wanted = all
        .into_iter()
        .filter(|(name, ..)| keys.as_ref().is_none_or(|keys| keys.iter().any(|key| key == name)));
    let configs = wanted.map(|(name, value, source)| DescribedConfig {
        name: name.to_owned(),
        value: Some(value),
        is_default: source == FROM_DEFAULT,
        source,
        kind: TEXT,
        ..DescribedConfig::default()
    });
    DescribedResource { error, text, kind, configs: configs.collect(), name }
}

pub(crate) async fn alter_configs(
    session: &mut Session,
    _: i16,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let mut resources = Vec::new();
    for resource in request.resources {
        let configs: Vec<_> =
            resource.configs.into_iter().map(|config| (config.name, SET, config.value)).collect();
        let attempt = |caller| {
            alter(
                caller,
                resource.kind,
                &resource.name,
                Omitted::Reset,
                &configs,
                request.is_dry_run,
            )
        };
        let altered = session.caller().retry_on_conflict(attempt).await;
        let (error, text) = altered.err().unwrap_or((NONE, None));
        resources.push(ResourceResult { error, text, kind: resource.kind, name: resource.name });
    }
    AlterConfigsResponse { throttle_ms: 0, resources }
}

pub(crate) async fn incremental_alter_configs(
    session: &mut Session,
    _: i16,
    request: IncrementalAlterConfigsRequest,
) -> AlterConfigsResponse {
    let mut resources = Vec::new();
    for resource in request.resources {
        let change = |config: ConfigOperation| (config.name, config.operation, config.value);
        let changes: Vec<_> = resource.configs.into_iter().map(change).collect();
        let attempt = |caller| {
            alter(
                caller,
                resource.kind,
                &resource.name,
                Omitted::Kept,
                &changes,
                request.is_dry_run,
            )
        };
        let altered = session.caller().retry_on_conflict(attempt).await;
        let (error, text) = altered.err().unwrap_or((NONE, None));
        resources.push(ResourceResult { error, text, kind: resource.kind, name: resource.name });
    }
    AlterConfigsResponse { throttle_ms: 0, resources }
}

/// What happens to the configs that a request does not name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Omitted {
    /// They are reset to their defaults, as in AlterConfigs.
    Reset,
    /// They keep their values, as in IncrementalAlterConfigs.
    Kept,
}

/// Changes the configs of the resource `name` of type `kind`, which must be a topic.
async fn alter(
    caller: Caller,
    kind: i8,
    name: &str,
    omitted: Omitted,
    configs: &[(String, i8, Option<String>)],
    is_dry_run: bool,
) -> Result<(), ApiError> {
    if kind != TOPIC {
        return Err((INVALID_REQUEST, Some("only topics can be configured".to_owned())));
    }
    let topic = parse_topic(name)?;
    caller
        .authorize("topic.alter", &Permission::Topic(Right::Admin, &topic))
        .map_err(reject(INVALID_CONFIG))?;

    let (before, _) = settings(&caller, &topic)?;
    let (base, mut kafka_settings) = match omitted {
        Omitted::Reset => {
            let before = TopicPolicy { max_record_bytes: None, ..before };
            (Cleanup::from(&TopicPolicy::default()).apply(before), KafkaSettings::reset())
        }
        Omitted::Kept => (before, KafkaChange::new()),
    };
    let is_named =
        |wanted: &str| omitted == Omitted::Reset || configs.iter().any(|(name, ..)| name == wanted);
    let configs =
        configs.iter().map(|(name, operation, value)| (&name[..], *operation, value.as_deref()));
    let policy = apply_configs(base, &mut kafka_settings, configs)?;

    let change = policy_change(before, policy, is_named);
    let alter = ops::TopicAlter { change, kafka_settings, ..ops::TopicAlter::new(topic) };
    caller.metadata().change(alter.into(), mode(is_dry_run)).await.map_err(reject(INVALID_CONFIG))
}

/// Returns the change from the policy `before` to `after`, with only the settings that the request
/// names or affects. Others are left out, because a topic that was created with a queue becomes
/// independent of that queue once its retention is set.
fn policy_change(
    before: TopicPolicy,
    after: TopicPolicy,
    is_named: impl Fn(&str) -> bool,
) -> PolicyChange {
    let all = after.as_change();
    let sets_cleanup = is_named("cleanup.policy");
    // Adding or removing `delete` activates or deactivates both limits.
    let sets_limits = Cleanup::from(&before).deletes != Cleanup::from(&after).deletes;
    let sets_time = sets_limits || is_named("retention.ms");
    let sets_bytes = sets_limits || is_named("retention.bytes");

    let mut change = PolicyChange::default();
    if sets_time {
        change.retention_time_ms = all.retention_time_ms;
    }
    if sets_bytes {
        change.retention_bytes = all.retention_bytes;
    }
    // As in Kafka, a limit waits for no reader, unless an operator has chosen that.
    if (sets_time || sets_bytes) && after.lacks_choice() {
        change.on_unprocessed = Some(logmill_model::OnUnprocessed::Drop);
    }
    if sets_cleanup {
        change.compact = all.compact;
    }
    if sets_time || sets_bytes || sets_cleanup {
        change.kafka_cleanup = all.kafka_cleanup;
    }
    if is_named("max.message.bytes") {
        change.max_record_bytes = all.max_record_bytes;
    }
    change
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_default_of_a_topic_has_a_broker_name() {
        for (name, ..) in to_configs(&TopicPolicy::default(), &KafkaSettings::default()) {
            assert!(broker_name(name).is_some(), "{name}");
        }
    }

    #[test]
    fn retention_limits_fit_a_signed_number() {
        let policy = TopicPolicy {
            retention_time_ms: Some(u64::MAX),
            retention_bytes: Some(u64::MAX),
            ..TopicPolicy::default()
        };
        let reported = to_configs(&policy, &KafkaSettings::default());
        for name in ["retention.ms", "retention.bytes"] {
            let set = |value: &str| {
                let configs = [(name, SET, Some(value))];
                apply_configs(TopicPolicy::default(), &mut KafkaChange::new(), configs)
            };
            assert!(set("9223372036854775807").is_ok());
            assert_eq!(set("9223372036854775808").unwrap_err().0, INVALID_CONFIG);
            assert!(reported.contains(&(name, i64::MAX.to_string(), FROM_TOPIC)));
        }
    }

    #[test]
    fn a_change_from_an_outdated_policy_keeps_concurrent_changes() {
        let outdated =
            TopicPolicy { retention_time_ms: Some(5), ..TopicPolicy::default() }.or_dropping();
        let current = TopicPolicy {
            retention_time_ms: Some(6),
            retention_bytes: Some(7),
            ttl_ms: Some(8),
            ..outdated
        };
        let set = |name: &str, value: &str| {
            let configs = [(name, SET, Some(value))];
            let after = apply_configs(outdated, &mut KafkaChange::new(), configs).unwrap();
            current.changed(&policy_change(outdated, after, |wanted| wanted == name)).unwrap()
        };
        assert_eq!(set("flush.ms", "1"), current);
        assert_eq!(set("retention.ms", "5"), TopicPolicy { retention_time_ms: Some(5), ..current });
        assert_eq!(set("cleanup.policy", "compact").retention_time_ms, None);
    }
}
