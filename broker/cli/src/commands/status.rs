//! `logmill status`: shows the state of the broker.

use logmill_model::DiskUsage;
use logmill_wire::{BrokerStatus, DeploymentDescription, HistoryHold, Problem};
use serde::Serialize;

use crate::commands::deployment::describe;
use crate::commands::topic;
use crate::output::row;
use crate::quantity::{format_bytes, format_duration, format_time};
use crate::{Output, Result, Session};

/// The broker's status with the totals of its deployments, as `-o json` prints it.
#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    status: &'a BrokerStatus,
    /// The total lag of all deployments, in records.
    lag: u64,
    /// The number of HTTP requests of all modules that have no result yet.
    waiting_requests: u64,
}

/// Shows the state of the broker.
pub(crate) async fn run(session: &mut Session) -> Result<()> {
    let status = session.admin().await?.status().await?;
    let lag = status.deployments.iter().map(DeploymentDescription::lag).sum();
    let waiting_requests =
        status.deployments.iter().map(DeploymentDescription::waiting_requests).sum();
    show(&mut session.output, &Report { status: &status, lag, waiting_requests })
}

fn show(output: &mut Output, report: &Report<'_>) -> Result<()> {
    let Report { status, lag, waiting_requests } = report;
    let BrokerStatus { version, epoch, cluster, .. } = status;
    let up = format_duration(status.uptime_ms);
    let text = format!("logmill {version}, up {up}, epoch {epoch}, cluster {cluster}");
    output.show(report, text)?;
    output.lines(disk(status))?;
    if let Some(text) = deletion(status) {
        output.text(text)?;
    }
    let BrokerStatus { open_dead_letters: open, durable_csn: commits, .. } = status;
    let requests = match waiting_requests {
        0 => String::new(),
        waiting => format!(", waiting HTTP requests {waiting}"),
    };
    output.text(format_args!(
        "lag {lag}{requests}, open dead letters {open}, durable commits {commits}"
    ))?;

    for Problem { kind, deployment, text } in status.problems() {
        match deployment {
            Some(name) => output.block(format_args!("{kind}: {name}: {text}"))?,
            None => output.lines(format_args!("{kind}: {text}"))?,
        }
    }
    for HistoryHold { replay, name, since } in &status.history_holds {
        let since = format_time(*since);
        output.text(format_args!("repair {replay} holds the history of {name} since {since}"))?;
    }

    // The JSON report already includes the topics and deployments.
    if output.is_json() {
        return Ok(());
    }

    output.text("")?;
    topic::list(output, &status.topics)?;
    if !status.forwarding.is_empty() {
        output.text("")?;
        let rows = status
            .forwarding
            .iter()
            .map(|queue| row![queue.topic, queue.from, queue.to, queue.lag]);
        output.table(&["forwarding to topic", "from shard", "to shard", "lag"], rows)?;
    }
    if !status.open_transactions.is_empty() {
        output.text("")?;
        let rows = status.open_transactions.iter().map(|open| {
            let id = open
                .id
                .as_ref()
                .map_or_else(|| format!("producer {}", open.producer), ToString::to_string);
            let age = format_duration(open.age_ms);
            row![id, open.topic, open.partition, open.first_offset, open.partitions, age]
        });
        output.table(
            &["open transaction", "topic", "partition", "first offset", "partitions", "age"],
            rows,
        )?;
    }
    if status.deployments.is_empty() {
        return Ok(());
    }
    output.text("")?;
    describe::list(output, &status.deployments)
}

/// Describes how much of the deleted data has left storage. Returns `None` until a full pass has begun
/// or a key was erased.
fn deletion(status: &BrokerStatus) -> Option<String> {
    let shards = &status.deletion;
    let mut parts = Vec::new();
    // The oldest pass counts, and a shard without any makes the time unknown.
    let began = shards.iter().map(|shard| Some(shard.completed?.began_ts)).min().flatten();
    parts.extend(
        began.map(|began| format!("all data that was deleted by {} is gone", format_time(began))),
    );

    let running = Vec::from_iter(shards.iter().filter_map(|shard| shard.running.as_ref()));
    if !running.is_empty() {
        let done = format_bytes(running.iter().map(|pass| pass.done_bytes).sum());
        let total = format_bytes(running.iter().map(|pass| pass.total_bytes).sum());
        parts.push(format!("a full pass has cleaned {done} of {total}"));
    }
    let erasures = shards.iter().map(|shard| shard.pending_erasures).max().unwrap_or(0);
    if erasures > 0 {
        parts.push(format!("pending erasures {erasures}"));
    }
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// Describes the broker's disk usage by kind, or the size of its log if that is in an object store.
fn disk(status: &BrokerStatus) -> String {
    let DiskUsage { used_bytes, preallocated_bytes, cleanable_bytes, reserved_bytes } = status.disk;
    let records = status.journal_bytes;
    if !status.is_on_disk() {
        return format!("log {}, in the cluster's object store", format_bytes(records));
    }
    let rest = used_bytes.saturating_sub(records + preallocated_bytes);
    let [used, free, records, preallocated, rest, reserved] =
        [used_bytes, status.disk_free_bytes, records, preallocated_bytes, rest, reserved_bytes]
            .map(format_bytes);
    let cleanable = match cleanable_bytes {
        0 => String::new(),
        bytes => format!(" ({} reclaimable by the cleaner)", format_bytes(bytes)),
    };
    format!(
        "data directory {used}: {records} records{cleanable}, {preallocated} preallocated, \
         {rest} modules and indexes\ndisk free {free}, {reserved} of it reserved for the cleaner"
    )
}
