//! Prints lists and descriptions of deployments: modules, queues, bindings and webhooks.
//!
//! A deployment's *world* is its kind, and a *lane* processes one partition for it; routers,
//! filters and bindings have no lanes. A *stream module* is a consumer with timers and state per
//! key. A module's *calls* are HTTP requests whose responses return to it.

use std::fmt::Display;

use itertools::Itertools as _;
use logmill_model::{
    Counts, DeliverySpec, DeploymentKind, HttpGrants, IdempotencyScope, OnFailure, Order,
    OutputGrant, RepeatRule, StreamSpec, Timestamp, World, counted, format_duration,
};
use logmill_wire::{
    CallsDescription, DeploymentDescription, LaneDescription, RequestsDescription,
    StreamLaneDescription,
};

use crate::output::row;
use crate::quantity::{format_bytes, format_time};
use crate::{Output, Result, quantity};

const COLUMNS: [&str; 8] =
    ["deployment", "world", "state", "version", "on", "lag", "done", "dead-lettered"];

/// Prints a table with one row for each deployment.
pub(crate) fn list(output: &mut Output, deployments: &[DeploymentDescription]) -> Result<()> {
    output.list(deployments, &COLUMNS, summary)
}

/// Prints a table of queues, with a column for the failures of their filter expressions.
pub(crate) fn list_queues(output: &mut Output, queues: &[DeploymentDescription]) -> Result<()> {
    let columns: Vec<&str> = COLUMNS.into_iter().chain(["expression failures"]).collect();
    output.list(queues, &columns, |queue| {
        let mut cells = summary(queue);
        cells.push(failures(queue));
        cells
    })
}

/// Returns the table cell with the failures of a deployment's filter expression, or `0`.
pub(crate) fn failures(deployment: &DeploymentDescription) -> String {
    deployment.expression_failures.as_ref().map_or_else(|| "0".to_owned(), ToString::to_string)
}

/// Returns a deployment's row in a list, with a cell for each of [`COLUMNS`].
fn summary(deployment: &DeploymentDescription) -> Vec<String> {
    let DeploymentDescription { name, world, active_version, counts, .. } = deployment;
    // `logmill module new` calls a stream module `stream` too.
    let world = if deployment.settings.stream().is_some() { "stream" } else { world.as_str() };
    let state = deployment.display_state();
    let mut on = deployment.sources.iter().join(",");
    if let Some(destination) = deployment.unnamed_destination() {
        on = format!("{on} → {destination}");
    }

    let mut lag = lane_figure(deployment.world, deployment.lag());
    let waiting = deployment.waiting_requests();
    if waiting > 0 {
        lag += &format!(" ({} waiting)", counted(waiting, "request"));
    }

    let done = lane_figure(deployment.world, counts.done);
    let mut dead_lettered = lane_figure(deployment.world, counts.dead_lettered);
    if let Some(requests) = &deployment.requests
        && requests.dead_lettered > 0
    {
        dead_lettered += &format!(" and {}", counted(requests.dead_lettered, "request"));
    }
    if deployment.settings.dead_letter_route().is_some() {
        dead_lettered.push_str(" (routes failures)");
    } else if deployment.settings.drops_failed() {
        dead_lettered.push_str(" (drops failures)");
    }
    row![name, world, state, active_version, on, lag, done, dead_lettered]
}

/// Returns the table cell for a number that lanes keep, such as the lag. It is `-` for a kind of
/// deployment without lanes.
pub(crate) fn lane_figure(world: World, figure: impl Display) -> String {
    if world.has_lanes() { figure.to_string() } else { "-".to_owned() }
}

/// Prints a deployment with its settings, lanes and counts.
pub(crate) fn show(output: &mut Output, deployment: &DeploymentDescription) -> Result<()> {
    let mut state = deployment.display_state();
    if let Some(reason) = &deployment.reason {
        state = format!("{state}: {reason}");
    }
    let DeploymentDescription { name, active_version: version, .. } = deployment;
    let kind = deployment.kind();
    output.show_block(deployment, format_args!("{name}, a {kind}, version {version}, {state}"))?;
    let stale = deployment.stale_text().map(|text| ("stale", text));
    for (name, value) in settings(deployment).into_iter().chain(stale) {
        if !value.is_empty() {
            output.text(format_args!("  {name:<13} {value}"))?;
        }
    }

    let listed = deployment.lanes.iter().filter(|lane| deployment.is_listed(lane));
    let rows = listed.map(|lane| {
        let LaneDescription { topic, partition, cursor, lag, parked, in_flight, state, .. } = lane;
        let blocked = lane
            .blocked_at
            .map(|first| format!("blocked by an open transaction at offset {first}"));
        let waiting = Vec::from_iter(blocked.into_iter().chain(lane.waiting.clone())).join("; ");
        row![format!("{topic}/{partition}"), cursor, lag, parked, in_flight, state, waiting]
    });
    let unit = if deployment.settings.stream().is_some() { "partition" } else { "lane" };
    output.table(&[unit, "cursor", "lag", "parked", "in flight", "state", "waiting"], rows)?;

    let head = ["lane", "watermark", "processing time", "state size", "notes"];
    output.table(&head, deployment.stream_lanes.iter().map(stream_lane))
}

/// Returns the table row for one lane of a stream module.
fn stream_lane(lane: &StreamLaneDescription) -> Vec<String> {
    let mut notes = Vec::new();
    if lane.timer_lag_ms > 0 {
        notes.push(format!("timers are {} behind", quantity::format_duration(lane.timer_lag_ms)));
    }
    if let Some(shard) = lane.timers_held_by {
        notes.push(format!("timers wait for records from shard {shard}"));
    }
    if lane.table_lag > 0 {
        notes.push(format!("tables are {} behind", counted(lane.table_lag, "record")));
    }
    if lane.late_records > 0 {
        notes.push(counted(lane.late_records, "late record"));
    }
    if lane.future_records > 0 {
        notes.push(format!("{} from the future", counted(lane.future_records, "record")));
    }
    if let Some(at) = lane.next_event_timer {
        notes.push(format!("next event-time timer at {}", format_time(at)));
    }
    if let Some(at) = lane.next_processing_timer {
        notes.push(format!("next processing-time timer at {}", format_time(at)));
    }
    if let Some(cause) = &lane.watermark_held_by {
        notes.push(format!("the watermark is held by {cause}"));
    }

    let time = |time: Option<Timestamp>| time.map_or_else(|| "-".to_owned(), format_time);
    let size = lane.state_bytes.map_or_else(|| "-".to_owned(), format_bytes);
    row![lane.lane, time(lane.watermark), time(lane.processing_time), size, notes.join("; ")]
}

fn stream_settings(stream: &StreamSpec) -> Vec<(&'static str, String)> {
    let StreamSpec { lanes, timers, event_time, grace_ms, idle_ms, tables, misplaced_keys } =
        stream;
    let duration = |ms: u64| if ms == 0 { String::new() } else { format_duration(ms) };
    vec![
        ("lanes", format!("{lanes}; misplaced keys: {misplaced_keys}")),
        ("event-time", event_time.to_string()),
        ("grace", duration(*grace_ms)),
        ("idle", duration(*idle_ms)),
        ("tables", joined(tables)),
        ("timers", timers.to_string()),
    ]
}

/// Lists a module's hosts, secrets and rules for repeating calls.
fn http_grants(http: &HttpGrants) -> Vec<(&'static str, String)> {
    let secrets = http.secrets.iter().map(|(name, source)| format!("{name}={source}"));
    let stated = http.repeat.iter().map(|(host, rule)| format!("{host}={rule}"));
    let assumed = |host| format!("{host}={} (assumed)", RepeatRule::assumed());
    let mut all = vec![
        ("allow-http", joined(&http.hosts)),
        ("secrets", joined(secrets)),
        ("http-repeat", joined(stated.chain(http.assumed_hosts().iter().map(assumed)))),
    ];
    all.extend(http.allow_private.then(|| ("allow-private", "yes".to_owned())));
    all
}

/// Returns the label and value of each setting and count that applies to the deployment's kind. The
/// caller omits those with an empty value.
fn settings(deployment: &DeploymentDescription) -> Vec<(&'static str, String)> {
    let settings = &deployment.settings;
    let annotations = settings.annotations.iter().map(|(name, value)| format!("{name}={value}"));
    let config = settings.config.iter().map(|(name, value)| format!("{name}={value}"));
    let module = deployment.digest.map(|digest| digest.to_string()).unwrap_or_default();
    let mut all = vec![
        ("module", module),
        ("on", joined(&deployment.sources)),
        ("out", joined(settings.out.iter().map(grant))),
        ("config", joined(config)),
        ("annotations", joined(annotations)),
    ];
    all.extend(deployment.owner.as_ref().map(|owner| ("owner", owner.to_string())));

    if let Some(delivery) = settings.delivery() {
        let order = match delivery.order {
            Order::Key if delivery.max_parked != DeliverySpec::UNLIMITED => {
                format!("key, at most {} parked", delivery.max_parked)
            }
            order => order.to_string(),
        };
        let retry_for_ms = delivery.retry_for_ms.filter(|ms| *ms > 0);
        all.push(("max-attempts", DeliverySpec::format_count(delivery.max_attempts)));
        all.extend(retry_for_ms.map(|ms| ("retry-for", format_duration(ms))));
        all.extend([
            ("backoff", format!("{:#}", delivery.backoff)),
            ("order", order),
            match &delivery.on_failure {
                OnFailure::DeadLetter { dlq } => ("dlq", dlq.to_string()),
                OnFailure::Route { route } => ("on-failure", format!("route to {route}")),
                OnFailure::Drop => ("on-failure", "drop".to_owned()),
            },
        ]);
    }

    all.extend(settings.unrouted().map(|unrouted| ("unrouted", unrouted.to_string())));
    match &settings.kind {
        DeploymentKind::Consumer(consumer) => {
            all.extend(http_grants(&consumer.http));
            all.push(("http-limits", consumer.http_limits.summary()));
            all.extend(consumer.http_max_attempts.map(|max| ("http-attempts", max.to_string())));
            all.extend(settings.stream().into_iter().flat_map(stream_settings));
            all.extend(consumer.state_history_ms.map(|ms| ("state-history", format_duration(ms))));
            if !consumer.idempotency.is_none() {
                let window = format_duration(consumer.idempotency_window_ms);
                all.push(("idempotency", format!("{} within {window}", consumer.idempotency)));
            }
            all.extend(
                settings.idempotency_keys().map(|keys| ("idempotency-keys", keys.to_string())),
            );
            if consumer.idempotency_scope == IdempotencyScope::Key {
                all.push(("claims", "per record key".to_owned()));
            }
        }
        DeploymentKind::Queue(queue) => all.extend(queue.summary()),
        DeploymentKind::Binding { conditions, dlq, .. } => {
            all.push(("copies", conditions.to_string()));
            let open = deployment.open_dead_letters;
            all.extend(dlq.as_ref().map(|dlq| ("dlq", format!("{dlq}, {open} open"))));
        }
        DeploymentKind::Webhook { target, limits, .. } => {
            all.push(("url", target.url.clone()));
            all.push(("limits", limits.summary()));
            let plain = target.headers.iter().map(|(name, value)| format!("{name}={value}"));
            let secret =
                target.secret_headers.iter().map(|header| format!("{}=(secret)", header.name));
            let headers: Vec<_> = plain.chain(secret).collect();
            if !headers.is_empty() {
                all.push(("headers", joined(&headers)));
            }
        }
        DeploymentKind::Router { .. } | DeploymentKind::Filter => {}
    }

    let selection = settings.selection();
    all.extend(selection.expression.map(|expression| ("where", expression)));
    all.extend(selection.filter.map(|filter| ("filter", filter.to_string())));
    if deployment.world.has_module() {
        all.push(("memory", format_bytes(deployment.limits.memory_bytes)));
        all.push(("deadline", format!("{} ms", deployment.limits.deadline_ms)));
    }
    if deployment.world.has_lanes() {
        all.push(("counts", counts(&deployment.counts)));
    }

    all.extend(settings.subscription().map(|found| {
        ("subscriber", format!("{} ({})", found.endpoint.address, found.endpoint.state))
    }));
    all.extend(deployment.own_topics.iter().map(|topic| ("own topic", topic.to_string())));
    if deployment.sessions > 0 {
        all.push(("sessions", deployment.sessions.to_string()));
    }
    if deployment.world == World::Consumer {
        all.push(("max state", format_bytes(deployment.limits.max_state_bytes)));
    }
    all.extend(
        deployment.expression_failures.as_ref().map(|failures| ("failures", failures.to_string())),
    );
    all.extend(deployment.requests.iter().flat_map(requests));
    all
}

/// Returns the label and value of each line about a module's HTTP requests and calls.
fn requests(requests: &RequestsDescription) -> Vec<(&'static str, String)> {
    let RequestsDescription { waiting, sent, dead_lettered, calls, reason, throttled } = requests;
    let CallsDescription { made, failed, retrying, .. } = calls;
    let mut lines = Vec::new();
    if waiting + sent + dead_lettered > 0 || *made == 0 {
        let text = format!("{sent} sent, {waiting} waiting, {dead_lettered} dead-lettered");
        lines.push(("requests", text));
    }
    if *made > 0 {
        let waiting = calls.waiting;
        let text = format!(
            "{made} made, {waiting} waiting ({retrying} after a failed try), {failed} failed"
        );
        lines.push(("calls", text));
    }
    if let Some(oldest) = &calls.oldest {
        lines.push(("oldest call", format!("since {}: {oldest}", format_time(oldest.since_ts))));
    }
    lines.extend(reason.clone().map(|reason| ("blocked", reason)));
    lines.extend(throttled.clone().map(|limit| ("throttled", limit)));
    lines
}

fn joined(list: impl IntoIterator<Item = impl Display>) -> String {
    list.into_iter().join(", ")
}

fn grant(grant: &OutputGrant) -> String {
    let topic = &grant.topic;
    grant.alias.as_ref().map_or_else(|| topic.to_string(), |alias| format!("{alias}={topic}"))
}

/// Formats those of a deployment's record counts that are not zero, as in `3 done, 1 retried`.
pub(crate) fn counts(counts: &Counts) -> String {
    let all = [
        ("done", counts.done),
        ("outputs", counts.outputs),
        ("retried", counts.retried),
        ("dead-lettered", counts.dead_lettered),
        ("dropped", counts.dropped),
        ("duplicates", counts.duplicates),
        ("errors", counts.errors),
        ("traps or violations", counts.trapped),
        ("timed out", counts.timed_out),
        ("lost", counts.lost),
        ("expired", counts.expired),
    ];
    let nonzero = all.into_iter().filter(|(_, count)| *count > 0);
    let text = joined(nonzero.map(|(name, count)| format!("{count} {name}")));
    if text.is_empty() { "nothing yet".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_that_includes_violations_is_not_labeled_as_traps_alone() {
        let failed = Counts { retried: 4, trapped: 5, ..Counts::default() };
        assert_eq!(counts(&failed), "4 retried, 5 traps or violations");
    }
}
