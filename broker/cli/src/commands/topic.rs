//! `logmill topic`: creates, lists, alters and deletes topics.

mod kafka;
mod labels;
mod policy;
mod webhook;

use clap::Subcommand;
use itertools::Itertools as _;
use logmill_build::project::settings::TopicPolicySettings;
use logmill_model::{
    LabelChange, PlacementRequest, Pointer, PolicyChange, TopicName, TopicPolicy, Update, counted,
};
use logmill_wire::{Mode, PartitionDescription, TopicDescription, ops};

use crate::confirm::ConfirmFlag;
use crate::output::row;
use crate::quantity::{format_bytes, format_time};
use crate::{Output, Result, Session, unknown_topic, usage};
use kafka::KafkaFlags;
use labels::LabelFlags;
use policy::{policy_change, show_policy};
use webhook::WebhookFlag;

/// Create, list, alter and delete topics
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Example:\n  logmill topic create orders --partitions 4\n  logmill topic ls"
)]
pub(crate) enum Commands {
    /// Create a topic
    #[command(after_help = "Example:\n  logmill topic create orders --partitions 4\n  \
        logmill topic create clicks --retention-time 7d --retention-bytes 10GiB --on-unprocessed wait")]
    Create {
        /// Name of the topic
        topic: TopicName,
        /// Number of partitions; records are ordered within a partition
        #[arg(long, default_value_t = 1, value_name = "N")]
        partitions: u32,
        #[command(flatten)]
        policy: TopicPolicySettings,
        #[command(flatten)]
        kafka: KafkaFlags,
        #[command(flatten)]
        labels: LabelFlags,
        /// In a cluster, the shard of partition 0, modulo the shard count; it cannot change [default: 0]
        #[arg(long, value_name = "N")]
        shard_offset: Option<u16>,
        /// In a cluster, keep all partitions in one shard; this cannot change
        #[arg(long)]
        no_spread: bool,
    },
    /// Change a topic's settings, or add partitions
    ///
    /// Only the given settings change. A lower retention limit needs confirmation, because the records
    /// that exceed it are removed within seconds. `unlimited` removes a limit. Adding partitions can
    /// move a key to a different partition, so it needs confirmation if the topic has records, or if a
    /// deployment that reads it keeps state or relies on key order. Groups and subscribers that follow
    /// the topic find new partitions by themselves; a producer uses them once it is reopened.
    #[command(
        after_help = "Example:\n  logmill topic alter orders --retention-time 7d --on-unprocessed wait --yes\n  \
        logmill topic alter orders --retention-time unlimited --retention-bytes 10GiB --yes\n  \
        logmill topic alter orders --partitions 8 --yes\n  \
        logmill topic alter github.events --webhook-secret github:env:GITHUB_SECRET"
    )]
    Alter {
        /// The topic
        topic: TopicName,
        #[command(flatten)]
        policy: TopicPolicySettings,
        #[command(flatten)]
        kafka: KafkaFlags,
        /// Reset a Kafka topic setting to its default; repeatable
        #[arg(long, value_name = "NAME")]
        remove_kafka_setting: Vec<String>,
        #[command(flatten)]
        labels: LabelFlags,
        /// Remove a label; repeatable
        #[arg(long, value_name = "NAME")]
        remove_label: Vec<String>,
        /// New number of partitions; it can only grow
        #[arg(long, value_name = "N")]
        partitions: Option<u32>,
        /// Confirm the impacts, such as a shorter retention, a replaced secret or keys that move to new partitions
        #[arg(long)]
        yes: bool,
        /// Accept webhooks over HTTP that are signed with this secret: `github:`, `gitlab:`, `shopify:`, `slack:`,
        /// `standard:`, `stripe:` or `svix:`, then `env:NAME` or `file:PATH`; or `off`
        #[arg(long, value_name = "SCHEME:SOURCE|off")]
        webhook_secret: Option<WebhookFlag>,
        /// Take the record key of a signed webhook from this JSON pointer into its body, e.g. /customer;
        /// or `off`
        #[arg(long, value_name = "POINTER|off", value_parser = logmill_build::values::parse_webhook_key)]
        webhook_key: Option<Update<Pointer>>,
    },
    /// List topics
    #[command(after_help = "Example:\n  logmill topic ls")]
    Ls,
    /// Show a topic, its policy and its partitions
    #[command(after_help = "Example:\n  logmill topic describe orders")]
    Describe {
        /// The topic
        topic: TopicName,
    },
    /// Delete a topic and its records
    ///
    /// Fails while a deployment uses the topic.
    #[command(after_help = "Example:\n  logmill topic delete orders --yes")]
    Delete {
        /// The topic
        topic: TopicName,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self {
            Self::Create { topic, partitions, policy, kafka, labels, shard_offset, no_spread } => {
                let policy =
                    TopicPolicy::default().changed(&policy_change(&policy)).map_err(usage)?;
                let create = ops::TopicCreate {
                    topic,
                    partitions,
                    policy,
                    placement: PlacementRequest {
                        shard_offset,
                        spread: no_spread.then_some(false),
                    },
                    owner: None,
                    kafka_settings: kafka.change(Vec::new())?,
                    labels: labels.change(Vec::new())?.set,
                    gateway: None,
                    exchange: None,
                };
                let topic = session.admin().await?.call(create).await?;
                let partitions = counted(topic.partitions.len() as u64, "partition");
                let text = format!("created topic {} with {partitions}", topic.name);
                session.output.show(&topic, text)
            }
            Self::Alter {
                topic,
                policy,
                kafka,
                remove_kafka_setting,
                labels,
                remove_label,
                partitions,
                yes,
                webhook_secret,
                webhook_key,
            } => {
                let change = policy_change(&policy);
                let kafka_settings = kafka.change(remove_kafka_setting)?;
                let labels = labels.change(remove_label)?;
                let has_settings = change != PolicyChange::default()
                    || webhook_key.is_some()
                    || !kafka_settings.is_empty()
                    || labels != LabelChange::default();
                if !has_settings && partitions.is_none() && webhook_secret.is_none() {
                    return Err(usage(
                        "nothing to change; give --partitions, --retention-time, --retention-bytes, \
                         --compact, --on-full, --on-unprocessed, --remove-processed, --allow-discards, --dedupe-window, --dedupe-scope, --ttl, --on-expired, \
                         --max-record-size, --kafka-setting, --remove-kafka-setting, --route-only, --label, --remove-label, \
                         --webhook-key or --webhook-secret",
                    ));
                }

                let webhook = webhook_secret.map(WebhookFlag::read).transpose()?;
                let admin = session.admin().await?;
                let alter = ops::TopicAlter {
                    change,
                    kafka_settings,
                    labels,
                    gateway: None,
                    partitions,
                    webhook_key,
                    ..ops::TopicAlter::new(topic.clone())
                };
                let mut changes = vec![alter.into()];
                if let Some(webhook) = webhook {
                    let set_secret = ops::TopicWebhook {
                        topic: topic.clone(),
                        webhook,
                        mode: Mode::default(),
                        owner: None,
                    };
                    changes.push(set_secret.into());
                }
                ConfirmFlag { yes }.apply(&admin, &changes).await?;

                let topic = admin.topic(topic).await?;
                let partitions = counted(topic.partitions.len() as u64, "partition");
                let text = format!("altered topic {}, which has {partitions}", topic.name);
                session.output.show(&topic, text)?;
                show_settings(&mut session.output, &topic)
            }
            Self::Ls => {
                let topics = session.admin().await?.topics().await?;
                list(&mut session.output, &topics)
            }
            Self::Describe { topic } => {
                let admin = session.admin().await?;
                unknown_topic::check(&admin, &topic).await?;
                describe(&mut session.output, &admin.topic(topic).await?)
            }
            Self::Delete { topic, confirm } => delete(session, topic, confirm).await,
        }
    }
}

async fn delete(session: &mut Session, topic: TopicName, confirm: ConfirmFlag) -> Result<()> {
    let admin = session.admin().await?;
    let records = admin.topic(topic.clone()).await?.records();
    confirm.destroy(&admin, ops::TopicDelete { topic: topic.clone(), owner: None }).await?;
    let deleted = serde_json::json!({"deleted": topic, "records": records});
    session.output.show(&deleted, format_args!("deleted topic {topic}"))
}

/// Formats the shards of a topic in the order of its partitions, such as `2, 0 to 1`. Returns
/// `None` for a standalone broker.
fn format_shards(topic: &TopicDescription) -> Option<String> {
    if topic.shards.is_empty() {
        return topic.shard.map(|shard| shard.to_string());
    }
    let mut ranges = topic.shards.chunk_by(|a, b| a < b).map(|range| match range {
        [first, .., last] => format!("{first} to {last}"),
        single => single.iter().join(""),
    });
    Some(ranges.join(", "))
}

fn show_settings(output: &mut Output, topic: &TopicDescription) -> Result<()> {
    show_policy(output, &topic.policy)?;
    if topic.placement.shard_offset > 0 {
        output.text(format_args!("  shard-offset     {}", topic.placement.shard_offset))?;
    }
    if topic.shard.is_some() && !topic.placement.spread {
        output.text("  spread           false")?;
    }
    if let Some(scheme) = topic.webhook {
        output.text(format_args!("  webhook-secret   {scheme}"))?;
    }
    if let Some(pointer) = &topic.webhook_key {
        output.text(format_args!("  webhook-key      {pointer}"))?;
    }
    for (name, value) in &topic.kafka_settings.0 {
        output.text(format_args!("  kafka-setting    {name}={value}"))?;
    }
    if let Some(exchange) = &topic.exchange {
        output.text(format_args!("  exchange         {exchange}"))?;
    }
    if let Some(gateway) = &topic.gateway {
        output.text(format_args!("  gateway-name     {}", gateway.name))?;
        if let Some(settings) = &gateway.settings {
            output.text(format_args!("  gateway-settings {settings}"))?;
        }
    }
    for (name, value) in &topic.labels.0 {
        output.text(format_args!("  label            {name}={value}"))?;
    }
    Ok(())
}

/// Prints a topic's settings and a table of its partitions, which names their shards if there are
/// several.
fn describe(output: &mut Output, topic: &TopicDescription) -> Result<()> {
    let created = format_time(topic.created_ts);
    let is_spread = !topic.shards.is_empty();
    let noun = if is_spread { "shards" } else { "shard" };
    let shard = format_shards(topic).map(|at| format!(", in {noun} {at}")).unwrap_or_default();
    output.show(topic, format_args!("{}, created {created}{shard}", topic.name))?;
    show_settings(output, topic)?;
    if let Some(owner) = &topic.owner {
        output.text(format_args!("  owner            {owner}"))?;
    }

    let rows = topic.partitions.iter().map(|partition| {
        let PartitionDescription { start, end, bytes, .. } = partition;
        let mut row =
            row![partition.partition, start, end, partition.records(), format_bytes(*bytes)];
        if is_spread {
            row.extend(topic.shard_of(partition.partition).map(|shard| shard.to_string()));
        }
        row
    });
    let mut head = vec!["partition", "start", "end", "records", "bytes"];
    if is_spread {
        head.push("shard");
    }
    output.table(&head, rows)
}

/// Prints a table of topics with their numbers of partitions and records.
pub(crate) fn list(output: &mut Output, topics: &[TopicDescription]) -> Result<()> {
    // The column of shards is omitted if all topics are in the same one.
    let has_shards = topics.iter().any(|topic| !topic.shards.is_empty())
        || !topics.iter().map(|topic| topic.shard).all_equal();
    let mut head = vec!["topic", "partitions", "records"];
    if has_shards {
        head.push("shard");
    }
    output.list(topics, &head, |topic| {
        let mut row = row![topic.name, topic.partitions.len(), topic.records()];
        if has_shards {
            row.extend(format_shards(topic));
        }
        row
    })
}
