//! Follows the totals that the broker limits through the steps of a plan. Pure.

use anyhow::bail;
use itertools::Itertools as _;
use logmill_build::format_size;
use logmill_model::ModuleLimits;
use logmill_wire::{CronEntry, Total, Usage};

use super::resources::{Kind, Live, Request};
use super::steps::Step;
use crate::Result;

/// Rejects the first step that would raise a total above its limit. The steps are in the order of execution.
pub(super) fn check(steps: &[Step<'_>], live: &Live, mut all: Vec<Usage>) -> Result<()> {
    // The second step of a resource only pauses it.
    for step in steps.iter().unique_by(|step| (step.kind, step.name.clone())) {
        for usage in &mut all {
            let (before, after) = amounts(step, live, usage.total);
            usage.used = usage.used.saturating_sub(before) + after;
            if let Some(resource) = step.resource
                && after > before
                && usage.used > usage.max
            {
                let hint = match steps.last().is_some_and(|last| last.resource.is_none()) {
                    true => "; deletions come last, so to make room, prune in an earlier run",
                    false => "",
                };
                bail!("{resource}: {}{hint}", excess(usage));
            }
        }
    }
    Ok(())
}

/// What the resource of a step adds to a total before and after the step.
fn amounts(step: &Step<'_>, live: &Live, total: Total) -> (u64, u64) {
    let request = step.resource.map(|resource| &resource.request);
    let count = (u64::from(step.plan.exists), u64::from(request.is_some()));
    match (total, step.kind) {
        (Total::Deployments, kind) if kind.is_deployment() => count,
        (Total::Crons, Kind::Cron) | (Total::Tokens, Kind::Token) => count,
        (Total::ModuleMemory | Total::MachineMemory, Kind::Module) => {
            let before = live.deployment(&step.name).map_or(0, |found| found.limits.memory_bytes);
            let Some(Request::Deployment(request)) = request else { return (before, 0) };
            let default = ModuleLimits::default();
            (before, request.patch.memory_bytes.unwrap_or(default.memory_bytes))
        }
        (Total::CronBytes, Kind::Cron) => {
            let before = live.cron(&step.name).map_or(0, CronEntry::bytes_per_minute);
            let Some(Request::Cron(entry)) = request else { return (before, 0) };
            (before, entry.bytes_per_minute())
        }
        _ => (0, 0),
    }
}

fn excess(usage: &Usage) -> String {
    let count: fn(u64) -> String = |count| count.to_string();
    let size: fn(u64) -> String = format_size;
    let (format, unit, limit) = match usage.total {
        Total::Deployments => (count, "deployments", "the token's max_deployments is"),
        Total::ModuleMemory => (size, "of module memory", "the token's max_module_memory is"),
        Total::MachineMemory => (size, "of module memory", "the machine has"),
        Total::Crons => (count, "cron entries", "the limit is"),
        Total::CronBytes => {
            (size, "per minute for cron entries", "the token's max_bytes_per_second allows")
        }
        Total::Tokens => (count, "tokens", "the limit is"),
    };
    format!(
        "this step needs a total of {} {unit}, but {limit} {}",
        format(usage.used),
        format(usage.max)
    )
}
