//! The module that reads the reports with the watermark of their writer. A pipeline makes nothing late.

use std::collections::BTreeSet;

use logmill_wire::BrokerStatus;

use super::key::Report;
use super::{FOLLOWER, LATE, Logged, REPORTS, Stream};
use crate::model::deployments::describe;
use crate::violation::{Checked, ensure};

/// The ID of the record that began a chain of timers.
fn origin(id: &str) -> &str {
    id.trim_end_matches('t')
}

fn report(logged: &Logged) -> Report {
    serde_json::from_str(&logged.value()).unwrap()
}

impl Stream {
    /// Checks that each late report stems from a record that was late already, or from a redrive.
    pub(super) fn check_late(&self) -> Checked {
        let mut excused: BTreeSet<_> =
            self.redriven.values().map(|id| origin(id).to_owned()).collect();
        for (.., logged) in self.history.records(REPORTS) {
            let Report { id, clocks, .. } = report(logged);
            // The create time of an output is the event time of its call.
            if origin(&id) == id && logged.record.create_ts < clocks.watermark {
                excused.insert(id);
            }
        }
        for (.., logged) in self.history.records(LATE) {
            let is_excused = excused.contains(origin(&report(logged).id));
            ensure!(is_excused, "an upstream watermark makes nothing late", "{logged:?}");
        }
        Ok(())
    }

    /// Fails until the follower has handled each report once. It never fails on one.
    pub(super) fn check_follower_idle(&self, status: &BrokerStatus) -> Checked {
        if !self.spec.follower {
            return Ok(());
        }
        let topics = status.topics.iter().filter(|topic| topic.name.as_str() == REPORTS);
        let reports: u64 =
            topics.flat_map(|topic| &topic.partitions).map(|found| found.end.0).sum();
        let counts = describe(status, FOLLOWER)?.counts;
        let rule = "a module with an upstream watermark handles its records";
        ensure!(counts.done == reports, rule, "{reports} reports, but {counts:?}");
        Ok(())
    }
}
