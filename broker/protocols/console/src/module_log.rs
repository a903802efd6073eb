//! Reads the log of a deployment, which has the lines that its module has logged, for display.
//!
//! An *entry* here is one logged message, and a *call* is one invocation of the module.

use logmill_model::{DeploymentName, LogLevel};
use logmill_wire::{ModuleLogLine, ops};

use crate::broker::{Broker, ErrorResponse, optional};

/// The number of entries that one request fetches.
const PAGE_LINES: u32 = 1000;
/// The maximum number of requests for one log. They cover more entries than a log retains.
const PAGES_MAX: usize = 16;

/// Reads the retained entries of a deployment's log, oldest first. Returns none if the deployment
/// never ran, or if the user may not read its log.
pub(crate) async fn read(
    broker: &dyn Broker,
    name: &DeploymentName,
) -> Result<Vec<ModuleLogLine>, ErrorResponse> {
    let mut lines: Vec<ModuleLogLine> = Vec::new();
    for _ in 0..PAGES_MAX {
        let after = lines.last().map(|line| line.sequence);
        let request = ops::ModuleLogs { name: name.clone(), after, max: PAGE_LINES, wait_ms: 0 };
        let page = optional(broker.call(request).await)?.unwrap_or_default();
        if page.last().map(|line| line.sequence) <= after {
            break;
        }
        lines.extend(page);
    }
    Ok(lines)
}

/// Returns the entries, grouped by the call of the module that logged them. The newest
/// call comes first, and the entries of one call stay in their order.
pub(crate) fn newest_calls_first(lines: &[ModuleLogLine]) -> Vec<ModuleLogLine> {
    let calls = lines.chunk_by(|a, b| {
        (a.ts, &a.topic, a.partition, a.offset, a.attempt)
            == (b.ts, &b.topic, b.partition, b.offset, b.attempt)
    });
    calls.rev().flatten().cloned().collect()
}

/// Returns the CSS class that colors the tag of a log level.
pub(crate) fn level_class(level: &LogLevel) -> &'static str {
    match level {
        LogLevel::Error => "bad",
        LogLevel::Warn => "warn",
        _ => "off",
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Offset, Timestamp};

    use super::*;

    #[test]
    fn the_entries_of_one_call_stay_in_reading_order() {
        let line = |(sequence, offset): (u64, u64)| ModuleLogLine {
            sequence,
            ts: Timestamp(1),
            level: LogLevel::Info,
            topic: Some("in".to_owned()),
            partition: Some(0),
            offset: Some(Offset(offset)),
            attempt: Some(1),
            text: String::new(),
        };
        let lines = [(0, 6), (1, 7), (2, 7), (3, 8), (4, 8)].map(line);
        let shown = newest_calls_first(&lines);
        assert_eq!(shown.iter().map(|line| line.sequence).collect::<Vec<_>>(), [3, 4, 1, 2, 0]);
    }
}
