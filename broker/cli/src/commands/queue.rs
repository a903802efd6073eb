//! `logmill queue`: manages queues, and leases and settles their records.
//!
//! A worker *leases* a record to process it, and *settles* the lease with an ack, a retry or a
//! rejection.

mod release;
mod work;

use clap::Subcommand;
use logmill_build::project::settings::{QueueDeliverySettings, QueueSettings};
use logmill_client::{Admin, ConsumedRecord, LeasedRecord};
use logmill_model::{
    DeadLetterRoute, DeploymentName, DeploymentPatch, FailureAction, Offset, RecordSelection,
    RouteTarget, Timestamp, TopicName, Update, World,
};
use logmill_wire::ops::{self, LeaseFilter, PendingLease, PendingPage};
use logmill_wire::{DeployRequest, Disposition, LeaseId, QueuePoll, SettleOutcome};
use serde::Serialize;

use super::deployment;
use super::deployment::{describe, logs, resume};
use crate::commands::module::deploy::{deploy_confirmed, format_changes};
use crate::confirm::ConfirmFlag;
use crate::output::row;
use crate::quantity::{format_duration, format_time, parse_ms};
use crate::record_json::PositionedRecord;
use crate::{Output, Result, Session, record_text, terminal};

/// Manage work queues, which deliver each record to one worker at a time
///
/// A worker leases records and settles each one. If a lease expires, the record is redelivered to
/// any worker. After its last attempt, it is dead-lettered (see `logmill dlq`), unless the queue drops
/// or routes its failed records.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  \
    logmill queue create mails --on signups\n  \
    logmill queue receive mails")]
pub(crate) enum Commands {
    /// Create or update a queue
    #[command(
        after_help = "Example:\n  logmill queue create mails --on signups --lease 1m --max-attempts 3"
    )]
    Create(Box<Create>),
    /// List queues
    #[command(after_help = "Example:\n  logmill queue ls")]
    Ls,
    /// Show a queue's settings, progress and counts
    #[command(after_help = "Example:\n  logmill queue describe mails")]
    Describe {
        /// The queue
        name: DeploymentName,
    },
    /// Pause a queue
    ///
    /// It leases no further records, and they wait in their topics. Workers can still settle the records
    /// that they have.
    #[command(after_help = "Example:\n  logmill queue pause mails")]
    Pause {
        /// The queue
        name: DeploymentName,
    },
    /// Resume a paused queue
    #[command(
        mut_arg("name", |arg| arg.help("The queue")),
        after_help = "Example:\n  logmill queue resume mails"
    )]
    Resume(resume::Args),
    /// Show a queue's log, such as its failed attempts
    ///
    /// The broker keeps only the newest lines, and none across a restart.
    #[command(
        mut_arg("name", |arg| arg.help("The queue")),
        after_help = "Example:\n  logmill queue logs mails -f"
    )]
    Logs(logs::Args),
    /// List the leased records, with their workers, ages and attempts
    #[command(after_help = "Example:\n  logmill queue pending mails --min-age 5m")]
    Pending(Pending),
    /// Move a queue to a position, to deliver records again or to skip them
    ///
    /// Earlier records count as settled. All later ones are delivered, even if they were acknowledged,
    /// starting with attempt 1. Leases are revoked, pending retries are discarded, and redriven records
    /// become dead letters again. Records past their TTL expire instead of being delivered.
    #[command(
        mut_arg("name", |arg| arg.help("The queue")),
        after_help = "Example:\n  logmill queue reset mails --to -15m --yes"
    )]
    Reset(deployment::Reset),
    /// Delete a queue
    ///
    /// Its topics remain. The exception is a temporary queue, or one that a client such as an AMQP or
    /// SQS client has declared: the topic that was created for it may be deleted too, with its records.
    #[command(after_help = "Example:\n  logmill queue delete mails --yes")]
    Delete {
        /// The queue
        queue: DeploymentName,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
    /// Lease records
    #[command(after_help = "Example:\n  logmill queue receive mails --max 10 --wait 20s")]
    Receive(Receive),
    Work(work::Args),
    /// Acknowledge a record as processed
    #[command(after_help = "Example:\n  logmill queue ack mails LEASE")]
    Ack(Leased),
    /// Report a failed attempt, so that the record is retried
    #[command(after_help = "Example:\n  logmill queue retry mails LEASE --delay 5m")]
    Retry {
        #[command(flatten)]
        leased: Leased,
        /// Delay before the next attempt [default: the queue's backoff]
        #[arg(long, value_name = "D", value_parser = parse_ms)]
        delay: Option<u64>,
        /// The reason for the failure
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        reason: String,
    },
    /// Extend a record's lease
    #[command(after_help = "Example:\n  logmill queue extend mails LEASE 5m")]
    Extend {
        #[command(flatten)]
        leased: Leased,
        /// New lease duration, from now
        #[arg(value_name = "D", value_parser = parse_ms)]
        time: u64,
    },
    Release(release::Args),
    /// Reject a record, so that it is not retried
    ///
    /// It becomes a dead letter, unless the queue drops or routes its failed records.
    #[command(after_help = "Example:\n  logmill queue reject mails LEASE 'no such user'")]
    Reject {
        #[command(flatten)]
        leased: Leased,
        /// The reason
        reason: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Create {
    /// Name of the queue
    queue: DeploymentName,
    /// Source topics, which a new queue requires; created if missing
    #[arg(long, num_args = 1.., value_name = "TOPIC")]
    on: Vec<TopicName>,
    #[command(flatten)]
    delivery: QueueDeliverySettings,
    /// Deliver only the records for which this expression is true, e.g. 'value.amount > 100'
    #[arg(long = "where", value_name = "CEL")]
    expression: Option<String>,
    /// Deliver only the records that this filter selects
    #[arg(long, value_name = "DEPLOYMENT")]
    filter: Option<DeploymentName>,
    /// Remove --where and --filter from an existing queue
    #[arg(long, conflicts_with_all = ["expression", "filter"])]
    remove_filter: bool,
    /// With drop, failed records are dropped and counted, and the queue has no dead-letter topic
    /// [default: dead-letter]
    #[arg(long, value_name = "dead-letter|drop")]
    on_failure: Option<FailureAction>,
    /// Dead-letter topic [default: QUEUE.dlq]; created if missing
    #[arg(long, value_name = "TOPIC")]
    dlq: Option<TopicName>,
    /// Route rejected, expired and exhausted records through this topic, instead of a dead-letter
    /// topic; it is created if it is missing
    #[arg(long, value_name = "TOPIC", conflicts_with = "dlq")]
    route_to: Option<TopicName>,
    /// Replace the key of the records that --route-to routes
    #[arg(long, value_name = "KEY", requires = "route_to")]
    route_key: Option<String>,
    /// Remove --route-to from an existing queue
    #[arg(long, conflicts_with = "route_to")]
    remove_route: bool,
    #[command(flatten)]
    settings: QueueSettings,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Receive {
    /// The queue
    queue: DeploymentName,
    /// Maximum number of records, up to 100
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    max: u32,
    /// How long to wait for a record, at most 30s [default: do not wait]
    #[arg(long, value_name = "D", value_parser = parse_ms)]
    wait: Option<u64>,
    /// Lease duration [default: the queue's]
    #[arg(long, value_name = "D", value_parser = parse_ms)]
    lease: Option<u64>,
    /// Name of this worker in `logmill queue pending` [default: its address]
    #[arg(long, value_name = "NAME")]
    worker: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Pending {
    /// The queue
    queue: DeploymentName,
    #[command(flatten)]
    only: LeaseFlags,
    /// Maximum number of records
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    max: u32,
}

/// Selects leased records.
#[derive(Debug, clap::Args)]
pub(crate) struct LeaseFlags {
    /// Only the leases of this worker
    #[arg(long, value_name = "NAME")]
    worker: Option<String>,
    /// Only this topic
    #[arg(long)]
    topic: Option<TopicName>,
    /// Only this partition
    #[arg(long)]
    partition: Option<u32>,
    /// Only the record at this offset; requires --partition if there are several
    #[arg(long)]
    offset: Option<u64>,
    /// Only records that were leased at least this long ago
    #[arg(long, value_name = "D", value_parser = parse_ms)]
    min_age: Option<u64>,
}

impl From<LeaseFlags> for LeaseFilter {
    fn from(LeaseFlags { worker, topic, partition, offset, min_age }: LeaseFlags) -> Self {
        Self { worker, topic, partition, offset: offset.map(Offset), min_age_ms: min_age }
    }
}

/// Identifies a leased record.
#[derive(Debug, clap::Args)]
pub(crate) struct Leased {
    /// The queue
    queue: DeploymentName,
    /// Lease ID, as printed by `queue receive`
    lease: LeaseId,
}

#[derive(Serialize)]
struct LeasedJson<'a> {
    #[serde(flatten)]
    record: PositionedRecord<'a>,
    lease: LeaseJson,
}

#[derive(Serialize)]
struct LeaseJson {
    id: LeaseId,
    attempt: u32,
    until_ts: Timestamp,
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        // These commands run for long, so they open their own connection, which outlasts a restart
        // of the broker.
        match self {
            Self::Work(args) => return args.run(session).await,
            Self::Logs(args) => return args.run(session).await,
            _ => {}
        }
        let admin = session.admin().await?;
        let output = &mut session.output;
        match self {
            Self::Work(_) | Self::Logs(_) => unreachable!("handled above"),
            Self::Create(create) => {
                let queue = create.queue.clone();
                let confirm = create.confirm;
                let deployed = deploy_confirmed(&admin, create.request(), confirm).await?;
                let changes = format_changes(&deployed.changed);
                let verb = if deployed.previous_version.is_some() { "updated" } else { "created" };
                output.show_lines(&deployed, format_args!("{verb} queue {queue}{changes}"))
            }
            Self::Ls => describe::list_queues(output, &admin.call_all(ops::QueueLs).await?),
            Self::Describe { name } => deployment::show(session, name, Some(World::Queue)).await,
            Self::Pause { name } => deployment::pause(session, name, Some(World::Queue)).await,
            Self::Resume(args) => args.run(session, Some(World::Queue)).await,
            Self::Delete { queue, confirm } => {
                deployment::delete(session, queue, Some(World::Queue), confirm).await
            }
            Self::Pending(pending) => pending.run(&admin, output).await,
            Self::Reset(reset) => reset.run_on_queue(&admin, output).await,
            Self::Receive(receive) => receive.run(&admin, output).await,
            Self::Ack(leased) => leased.settle(&admin, output, Disposition::Ack).await,
            Self::Retry { leased, delay, reason } => {
                leased.settle(&admin, output, Disposition::Retry { after_ms: delay, reason }).await
            }
            Self::Extend { leased, time } => {
                leased.settle(&admin, output, Disposition::Extend { lease_ms: time }).await
            }
            Self::Release(args) => args.run(&admin, output).await,
            Self::Reject { leased, reason } => {
                leased.settle(&admin, output, Disposition::Reject { reason }).await
            }
        }
    }
}

impl Create {
    fn request(self) -> DeployRequest {
        let selection = RecordSelection { expression: self.expression, filter: self.filter };
        let changes_selection = self.remove_filter || !selection.selects_all();
        let route = match self.route_to {
            Some(topic) => {
                let route = DeadLetterRoute::new(RouteTarget::Topic(topic));
                Some(Update::Set(Box::new(DeadLetterRoute { key: self.route_key, ..route })))
            }
            None if self.remove_route => Some(Update::Clear),
            None => None,
        };

        let mut patch = DeploymentPatch {
            on: (!self.on.is_empty()).then_some(self.on),
            selection: changes_selection.then_some(selection),
            on_failure: self.on_failure,
            dlq: self.dlq,
            route,
            ..Default::default()
        };
        self.delivery.copy_to(&mut patch);
        self.settings.copy_to(&mut patch);
        DeployRequest::queue(self.queue, None, patch)
    }
}

impl Pending {
    async fn run(self, admin: &Admin, output: &mut Output) -> Result<()> {
        let Self { queue, only, max } = self;
        let mut request = ops::QueuePending { queue, only: only.into(), after: None, max };
        let mut leases = Vec::new();
        let mut left = max;
        while left > 0 {
            request.max = left.min(PendingPage::LEASES_MAX);
            left -= request.max;
            let page = admin.call(request.clone()).await?;
            leases.extend(page.leases);
            request.after = page.next;
            if request.after.is_none() {
                break;
            }
        }

        if leases.is_empty() {
            return output.text("no leases");
        }
        let columns = ["topic", "partition", "offset", "worker", "age", "attempt", "expires"];
        output.list(&leases, &columns, pending_row)?;
        if request.after.is_some() {
            output.flush()?;
            terminal::note(&format!(
                "more than {max} records are leased; raise --max to list them"
            ));
        }
        Ok(())
    }
}

fn pending_row(lease: &PendingLease) -> Vec<String> {
    let PendingLease { topic, partition, offset, worker, age_ms, attempt, until_ts } = lease;
    let worker = worker.as_deref().unwrap_or("-");
    let age = age_ms.map_or_else(|| "-".to_owned(), format_duration);
    row![topic, partition, offset, worker, age, attempt, format_time(*until_ts)]
}

impl Receive {
    async fn run(self, admin: &Admin, output: &mut Output) -> Result<()> {
        let Self { queue, max, wait, lease, worker } = self;
        let wait_ms = wait.unwrap_or(0);
        let poll = QueuePoll { max, wait_ms, lease_ms: lease, worker, ..QueuePoll::new(queue) };
        let Some(records) = admin.poll_queue(poll).await?.records else {
            return output.lines("no record is available");
        };
        let until_ts = records.until_ts;
        for leased in LeasedRecord::decode_all(records)? {
            let LeasedRecord {
                topic, partition, offset, append_ts, attempt, record, lease, ..
            } = leased;
            let text = record_text::format_record(&record);
            let consumed = ConsumedRecord { partition, offset, append_ts, record };
            let json = LeasedJson {
                record: PositionedRecord::new(&topic, &consumed),
                lease: LeaseJson { id: lease, attempt, until_ts },
            };
            let heading = format!("{partition}@{offset}  attempt {attempt}  lease {lease}");
            output.show(&json, heading)?;
            output.text(format_args!("  {text}"))?;
        }
        Ok(())
    }
}

impl Leased {
    /// Settles the lease with `disposition`, and prints the result. Fails if the lease has already
    /// ended.
    async fn settle(
        self,
        admin: &Admin,
        output: &mut Output,
        disposition: Disposition,
    ) -> Result<()> {
        let Self { queue, lease } = self;
        let what = match &disposition {
            Disposition::Ack => "done",
            Disposition::Retry { .. } => "scheduled for retry",
            Disposition::Extend { .. } => "lease extended",
            Disposition::Release => "released",
            Disposition::Reject { .. } => "rejected",
        };
        let poll =
            QueuePoll { answers: vec![(lease, disposition)], max: 0, ..QueuePoll::new(queue) };
        match admin.poll_queue(poll).await?.outcomes.pop() {
            Some(SettleOutcome::Done) => {
                let done = serde_json::json!({"offset": lease.offset, "done": true});
                output.show(&done, format_args!("offset {}: {what}", lease.offset))
            }
            Some(SettleOutcome::Failed(why)) => anyhow::bail!("failed to settle the lease: {why}"),
            _ => anyhow::bail!(
                "the lease has expired or was already settled, and nothing was changed; if it has expired, another worker may have the record"
            ),
        }
    }
}
