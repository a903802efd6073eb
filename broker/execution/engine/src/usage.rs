//! Reports the totals that the broker limits, so that a client can check several changes before it makes any.

use logmill_model::Quotas;
use logmill_state::database::Database;
use logmill_state::views::catalog::DeploymentSet;
use logmill_wire::{Total, Usage};

use crate::Principal;
use crate::limits::{CRONS_MAX, TOKENS_MAX};

/// The totals that have a limit for the principal.
pub(crate) fn list(db: &Database, principal: &Principal) -> Vec<Usage> {
    let Quotas { bytes_per_second, deployments, module_memory_bytes } = principal.quotas;
    let catalog = db.views.catalog();
    let (count, memory) = principal.deployment_usage(&catalog, None);
    let all_memory: u64 = catalog
        .deployments_in(DeploymentSet::Modules)
        .map(|(_, record)| record.limits.memory_bytes)
        .sum();
    let crons: Vec<_> = db.views.schedules().crons().values().cloned().collect();
    let cron_bytes = principal.cron_usage(crons.iter().map(|cron| &cron.entry));
    let tokens = db.views.tokens().by_name.len() as u64;
    let manages_tokens = principal.is_administrator();
    let all = [
        (Total::Deployments, count, deployments),
        (Total::ModuleMemory, memory, module_memory_bytes),
        (Total::MachineMemory, all_memory, Some(logmill_platform::current().memory_bytes())),
        (Total::Crons, crons.len() as u64, Some(CRONS_MAX as u64)),
        (Total::CronBytes, cron_bytes, bytes_per_second.map(|max| max.get().saturating_mul(60))),
        (Total::Tokens, tokens, manages_tokens.then_some(TOKENS_MAX as u64)),
    ];
    all.into_iter()
        .filter_map(|(total, used, max)| Some(Usage { total, used, max: max? }))
        .collect()
}
