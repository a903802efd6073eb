//! Rebuilds of module state.
//!
//! All revisions of a module compute the same state, so a swap leaves the model as it is, even if a crash
//! interrupts it. Only the bytes can differ: odd revisions of the consumer store a leading zero.

use std::time::Instant;

use logmill_service::ops;
use logmill_tests::{DEADLINE, pause};
use logmill_wire::{RebuildCounts, RebuildDescription, RebuildState};

use super::Driver;
use super::deployments::parsed;
use crate::feature::Feature;
use crate::model::stream::NAME;
use crate::operation::{Kind, Place};
use crate::violation::{Checked, ensure};

/// The documented causes of an abort that apply to a deployment.
#[derive(Clone, Copy, Default)]
struct Aborts {
    /// Retention or compaction may have removed a record or dead letter.
    is_incomplete: bool,
    /// The active revision fails on records that another one may have handled.
    may_fail: bool,
    has_state_limit: bool,
}

impl Aborts {
    fn explain(self, reason: &str) -> bool {
        (self.is_incomplete && reason.contains("history is incomplete"))
            || (self.may_fail && reason.contains("scripted"))
            || (self.has_state_limit && reason.contains("reached its state limit"))
    }
}

impl Driver {
    pub(super) async fn rebuild_consumer(&mut self, name: &str) -> Checked {
        let Some(spec) = self.spec(name).filter(|spec| spec.kind == Kind::Consumer) else {
            return Ok(());
        };
        let deployment = &self.model.deployments[name];
        let was_odd = deployment.versions.values().any(|revision| revision % 2 == 1);
        let topics = &self.model.topics;
        let aborts = Aborts {
            is_incomplete: topics[spec.on].may_remove() || topics[spec.dlq].may_remove(),
            may_fail: was_odd && !deployment.is_odd(),
            has_state_limit: deployment.has_state_limit,
        };
        let place = self.place(spec.on);
        let may_crash = self.crash.is_some();
        self.deployment(name).may_be_rebuilding |= may_crash;
        // After a swap, another rebuild has nothing to change.
        if self.rebuild(name, place, aborts, was_odd).await? > 0 && self.crash.is_none() {
            self.rebuild(name, place, aborts, false).await?;
        }
        self.mark(spec.on, Feature::Rebuild);
        Ok(())
    }

    pub(super) async fn rebuild_stream(&mut self) -> Checked {
        let revision = self.stream().revision;
        let may_fail = revision > 0 && revision.is_multiple_of(2);
        self.rebuild(
            NAME,
            self.model.layout.streams,
            Aborts { may_fail, ..Aborts::default() },
            false,
        )
        .await?;
        self.mark_stream(Feature::Rebuild);
        Ok(())
    }

    /// Rebuilds and swaps. Returns the number of changed keys, which must be 0 unless they `may_change`.
    async fn rebuild(
        &mut self,
        name: &str,
        place: Place,
        aborts: Aborts,
        may_change: bool,
    ) -> Checked<u64> {
        let started = self
            .broker
            .call(ops::RebuildStart { name: parsed(name), allow_rejected: false })
            .await?;
        let mut described = self.wait_for_rebuild(started).await?;
        let RebuildCounts { added, changed, removed, .. } = described.counts;
        if described.state == RebuildState::Ready {
            let rule = "a rebuild computes the same state";
            ensure!(added + removed == 0 && (may_change || changed == 0), rule, "{described:?}");
            // The next snapshot reads the state even if the deployment is paused.
            self.needs_audit = true;
            self.arm_crash_in(place);
            let confirm = ops::RebuildConfirm { name: parsed(name), rebuild: described.rebuild };
            let swapped = async {
                let confirmed = self.broker.call(confirm).await?;
                self.wait_for_rebuild(confirmed).await
            };
            let swapped = swapped.await;
            if self.has_stopped() {
                return Ok(changed);
            }
            described = swapped?;
        }
        ensure!(
            described.state == RebuildState::Done
                || described.reason.as_deref().is_some_and(|reason| aborts.explain(reason)),
            "a rebuild completes, or aborts for a documented reason",
            "{described:?}"
        );
        Ok(changed)
    }

    /// Waits until a rebuild awaits confirmation or has ended, or the disk has stopped.
    async fn wait_for_rebuild(
        &self,
        mut described: RebuildDescription,
    ) -> Checked<RebuildDescription> {
        let began = Instant::now();
        while matches!(described.state, RebuildState::Running | RebuildState::Swapping)
            && !self.has_stopped()
        {
            ensure!(began.elapsed() < DEADLINE, "a rebuild ends", "{described:?}");
            pause(began.elapsed() / 8).await;
            described = self.broker.call(ops::RebuildShow { name: described.name }).await?;
        }
        Ok(described)
    }
}
