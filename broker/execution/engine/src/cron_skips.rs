//! Leaves a trace of the runs that a cron entry skips, whether it does so when it is due or when its
//! schedule changes.

use logmill_model::CronName;
use logmill_wire::SkippedRuns;

/// Logs and counts that a cron entry has skipped runs.
pub(crate) fn report_skipped(name: &CronName, SkippedRuns { first_ts, last_ts }: SkippedRuns) {
    metrics::counter!("logmill_cron_skips_total").increment(1);
    let (first, last) = (first_ts.to_rfc3339(), last_ts.to_rfc3339());
    tracing::warn!(%name, first, last, "a cron entry has skipped missed runs");
}
