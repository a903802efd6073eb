//! The requests of `logmill apply`: a plan, and then the whole specification with an owner.

use logmill_model::Owner;
use logmill_wire::{Change, ChangeReport, Fault, Mode, ops};

use super::Driver;
use crate::model::owner;
use crate::violation::{Checked, ensure};

/// How an operation reaches the broker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Via {
    /// As a single command, which has no owner and confirms everything.
    Command,
    /// In `catalog.apply`, which accepts exactly the impacts of a dry run.
    Apply,
}

/// How a resource compares with a specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparison {
    Missing,
    Changed,
    Unchanged,
}

impl Comparison {
    pub(super) fn new<T: PartialEq>(current: Option<T>, specified: T) -> Self {
        match current {
            None => Self::Missing,
            Some(current) if current == specified => Self::Unchanged,
            Some(_) => Self::Changed,
        }
    }
}

impl Driver {
    async fn send(&self, change: Change, mode: Mode) -> Result<ChangeReport, Fault> {
        Ok(self
            .broker
            .call(ops::CatalogApply { changes: vec![change], mode, shards: None })
            .await?
            .remove(0))
    }

    /// Makes a change with the impacts that its dry run reports.
    pub(super) async fn apply(&self, change: Change) -> Result<ChangeReport, Fault> {
        let plan = self.send(change.clone(), Mode::DryRun).await?;
        self.send(change, Mode::accepting(&plan.impacts)).await
    }

    /// Checks the dry run of the change that `request` makes for an owner. Unless the resource is unchanged, this
    /// takes snapshots.
    pub(super) async fn plan(
        &mut self,
        request: impl Fn(Option<Owner>) -> Change,
        is_owned: bool,
        expected: Comparison,
    ) -> Checked {
        let other = owner(true).map(|own| Owner { environment: "other".parse().unwrap(), ..own });
        let foreign = self.send(request(other), Mode::DryRun).await;
        ensure!(foreign.is_err() == is_owned, "only an owner excludes others", "{foreign:?}");
        let plan = self.send(request(owner(true)), Mode::DryRun).await?;
        let found = Comparison::new(plan.exists.then_some(plan.changed.len()), 0);
        ensure!(found == expected, "a plan finds exactly the changes", "{expected:?}: {plan:?}");
        if expected == Comparison::Unchanged {
            ensure!(plan.impacts.is_empty(), "only a change has impacts", "{plan:?}");
        } else {
            self.settle().await?;
            let again = self.send(request(owner(true)), Mode::DryRun).await?;
            ensure!(
                (again.exists, &again.changed) == (plan.exists, &plan.changed),
                "a plan changes nothing",
                "{again:?} after {plan:?}"
            );
        }
        Ok(())
    }
}
