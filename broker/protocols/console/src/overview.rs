//! The overview page: problems that need attention, broker health, and recent events.

use askama::Template;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Redirect};
use axum::routing::get;
use axum::{Extension, Router};
use logmill_model::Timestamp;
use logmill_wire::{AuditQuery, BrokerStatus, Problem, ProblemKind, ops};

use crate::broker::{Broker, BrokerExt, optional};
use crate::chart::Chart;
use crate::layout::{Frame, Page, render};
use crate::paging::{Address, Pager};
use crate::{ErrorResponse, Event, History, dead_letters, deployments, text};

/// The maximum number of problems that the overview shows at once.
const PROBLEMS_MAX: usize = 20;
/// The maximum number of causes that the overview names for the dead letters of one deployment.
const CAUSES_MAX: usize = 3;
/// The maximum number of deployments that the overview shows. It chooses the busiest ones.
const DEPLOYMENTS_MAX: usize = 20;
/// The maximum number of events that the overview shows at once.
const EVENTS_MAX: usize = 30;
/// The minimum number of samples of the log's growth, ten minutes' worth, that the overview needs
/// before it predicts when the disk will be full.
const GROWTH_SAMPLES_MIN: usize = 60;
const HOUR_MS: u64 = 3_600_000;
/// The longest time until the disk is full that the overview shows, in seconds: about a year.
const DISK_FORECAST_SECONDS_MAX: f32 = 3.2e7;
/// The width of the disk's usage bar when the disk is full, in the coordinates of its SVG image.
const DISK_BAR_WIDTH: f32 = 120.0;

pub(crate) fn routes() -> Router {
    Router::new().route("/", get(overview))
}

#[derive(Template)]
#[template(path = "overview.html")]
struct Overview {
    frame: Frame,
    problems: Vec<Problem>,
    problems_pager: Pager,
    stats: [Stat; 3],
    disk: Disk,
    deployments: Vec<deployments::Row>,
    /// The total number of deployments.
    all: usize,
    events: Vec<Event>,
    events_pager: Pager,
    now: Timestamp,
    /// The ID of the broker whose warnings are shown, or `None` if it is standalone.
    broker_id: Option<u32>,
}

/// A metric's current value, and the chart of its last hour.
struct Stat {
    name: &'static str,
    value: String,
    chart: Chart,
}

fn stats(history: &History) -> [Stat; 3] {
    [
        ("Produced", "/s", &history.produced),
        ("Handled by modules", "/s", &history.handled),
        ("Ack p99", " ms", &history.ack_ms),
    ]
    .map(|(name, unit, values)| {
        let value = match values.back().copied().unwrap_or(0.0) {
            // No record was acknowledged.
            0.0 if unit == " ms" => "–".to_owned(),
            last => format!("{}{unit}", text::rate(&last)),
        };
        Stat { name, value, chart: Chart::new(name, unit, values, history) }
    })
}

/// The tile that shows how full the disk is. If the log is in an object store, it shows the log's
/// size instead.
struct Disk {
    title: String,
    value: String,
    /// The used and the free space, as text. Empty if the log is in an object store.
    space: String,
    /// The width of the usage bar, out of [`DISK_BAR_WIDTH`].
    width: f32,
}

impl Disk {
    fn new(status: &BrokerStatus, history: &History) -> Self {
        let used = status.disk.used_bytes;
        let free = status.disk_free_bytes;
        if !status.is_on_disk() {
            let value = text::bytes(&status.journal_bytes);
            let title = "Log, in the cluster's store".to_owned();
            return Self { title, value, space: String::new(), width: 0.0 };
        }

        // Early samples only reflect the allocations of the startup.
        let has_enough_samples = history.growth.len() >= GROWTH_SAMPLES_MIN;
        let growth = history.growth.iter().sum::<f32>() / history.growth.len().max(1) as f32;
        let seconds_left = free.saturating_sub(status.disk.reserved_bytes) as f32 / growth;
        let is_barely_growing = growth < 1.0 || seconds_left > DISK_FORECAST_SECONDS_MAX;
        let title = if !has_enough_samples || is_barely_growing {
            "Disk".to_owned()
        } else {
            let ms_left = (seconds_left * 1000.0) as u64;
            format!("Disk, {} left at this rate", text::duration(&ms_left))
        };

        let usage = used as f32 / (used + free) as f32;
        Self {
            title,
            value: format!("{:.0} %", usage * 100.0),
            space: format!("{} used, {} free", text::bytes(&used), text::bytes(&free)),
            width: usage * DISK_BAR_WIDTH,
        }
    }
}

async fn overview(Extension(broker): BrokerExt, address: Address) -> Page {
    let status = match broker.call_all(ops::Status).await {
        // The token is restricted to some topics.
        Err(rejection) if rejection.status == StatusCode::FORBIDDEN => {
            return Ok(Redirect::to("/topics").into_response());
        }
        status => status?,
    };
    let now = broker.now();
    let history = broker.history(None).await;

    let mut problems = silent_brokers(&*broker).await?;
    problems.extend(dedup_problems(status.problems()));
    problems.sort_by_key(|problem| problem.kind);
    let urgent = problems.iter().filter(|problem| problem.kind < ProblemKind::Waiting).count();
    let problems_pager = address.slice("problems", &mut problems, PROBLEMS_MAX)?;
    for problem in &mut problems {
        if problem.kind == ProblemKind::DeadLetters {
            name_causes(&*broker, &status, problem).await;
        }
    }

    let stats = stats(&history);
    let disk = Disk::new(&status, &history);
    let all = status.deployments.len();
    let mut rows = deployments::rows(&status.deployments, &history);
    rows.sort_by(|a, b| b.rate.total_cmp(&a.rate));
    rows.truncate(DEPLOYMENTS_MAX);
    // Keep the row order stable.
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    let (events, events_pager) = recent_events(&*broker, now, &address).await?;

    let title = match urgent + broker.missing_shards().len() {
        0 => "No problems".to_owned(),
        1 => "1 problem needs attention".to_owned(),
        more => format!("{more} problems need attention"),
    };
    let frame = Frame::new(&*broker, "/", title);
    render(&Overview {
        frame,
        problems,
        problems_pager,
        stats,
        disk,
        deployments: rows,
        all,
        events,
        events_pager,
        now,
        broker_id: broker.id(),
    })
}

/// Returns a problem for each broker of the cluster that has stopped sending heartbeats. Its shards
/// may have moved, so that nothing else shows it.
async fn silent_brokers(broker: &dyn Broker) -> Result<Vec<Problem>, ErrorResponse> {
    if broker.id().is_none() {
        return Ok(Vec::new());
    }
    let cluster = optional(broker.call(ops::ClusterStatus).await)?;
    let problems = cluster.into_iter().flat_map(|cluster| cluster.dead).map(|dead| {
        let (id, silence) = (dead.id, text::duration(&dead.silent_ms));
        let text = format!(
            "broker {id} has sent no heartbeat for {silence}; it has crashed, is frozen, or cannot reach the store"
        );
        Problem { kind: ProblemKind::Failed, deployment: None, text }
    });
    Ok(problems.collect())
}

/// Replaces the command that shows why a deployment has dead letters with the causes themselves.
async fn name_causes(broker: &dyn Broker, status: &BrokerStatus, problem: &mut Problem) {
    let name = problem.deployment.as_ref();
    let deployment = status.deployments.iter().find(|found| Some(&found.name) == name);
    let Some(deployment) = deployment else { return };
    problem.text.truncate(problem.text.rfind("; `").unwrap_or(problem.text.len()));

    // Another user may be denied the dead letters, and a missing shard would delay the page.
    if !broker.visitor().is_administrator || !broker.missing_shards().is_empty() {
        return;
    }
    let mut causes = dead_letters::recent_causes(broker, deployment)
        .await
        .unwrap_or_else(|error| vec![format!("the causes cannot be read: {}", error.text)]);
    if causes.len() > CAUSES_MAX {
        causes.truncate(CAUSES_MAX);
        causes.push("and other causes".to_owned());
    }
    for cause in causes {
        problem.text.push('\n');
        problem.text.push_str(&cause);
    }
}

/// Returns a page of the last hour's warnings and, for an administrator, audit entries.
async fn recent_events(
    broker: &dyn Broker,
    now: Timestamp,
    address: &Address,
) -> Result<(Vec<Event>, Pager), ErrorResponse> {
    // One more event shows whether there is another page.
    let skipped = address.page_index("events")?.saturating_mul(EVENTS_MAX);
    let max = skipped.saturating_add(EVENTS_MAX + 1).min(AuditQuery::MAX as usize) as u32;
    let mut events = broker.warnings();
    if broker.visitor().is_administrator {
        let from = Some(now.minus_ms(HOUR_MS));
        let query = AuditQuery { from, max, ..AuditQuery::default() };
        match broker.call_all(ops::AuditLs(query)).await {
            Ok(entries) => events.extend(entries.into_iter().rev().map(Event::from)),
            Err(rejection) => {
                events.push(Event { at: now, protocol: None, text: rejection.text, count: 1 })
            }
        }
    }

    events.sort_by_key(|event| std::cmp::Reverse(event.at));
    events.retain(|event| event.at.ms_until(now) < HOUR_MS);
    let pager = address.slice("events", &mut events, EVENTS_MAX)?;
    Ok((events, pager.without_end()))
}

/// Collapses adjacent problems of the same kind and deployment, such as one for each lane, into the
/// first. An ellipsis in its text shows that there are more.
fn dedup_problems(mut problems: Vec<Problem>) -> Vec<Problem> {
    problems.dedup_by(|next, first| {
        let is_same = first.deployment.is_some()
            && (next.kind, &next.deployment) == (first.kind, &first.deployment);
        if is_same && !first.text.ends_with('…') {
            first.text.push_str(" …");
        }
        is_same
    });
    problems
}

/// Returns the CSS class that colors the tag of a problem by its severity.
pub(crate) fn class(kind: &ProblemKind) -> &'static str {
    match kind {
        ProblemKind::Waiting => "off",
        ProblemKind::Stalled
        | ProblemKind::Stale
        | ProblemKind::Unconfirmed
        | ProblemKind::DeadLetters
        | ProblemKind::NoWorker
        | ProblemKind::Memory
        | ProblemKind::Retention => "warn",
        _ => "bad",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_lanes_with_one_problem_are_one_problem() {
        let problem = |name: &str, text: &str| Problem {
            kind: ProblemKind::Lost,
            deployment: Some(name.parse().unwrap()),
            text: text.to_owned(),
        };
        let all = vec![problem("a", "1"), problem("a", "2"), problem("a", "3"), problem("b", "4")];
        let texts: Vec<_> = dedup_problems(all).into_iter().map(|problem| problem.text).collect();
        assert_eq!(texts, ["1 …", "4"]);
    }
}
