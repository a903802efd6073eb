//! The requests of `logmill apply`: a plan, and then the whole specification with an owner.

use logmill_model::Owner;
use logmill_service::Handler;
use logmill_wire::Plan;

use super::Driver;
use crate::model::owner;
use crate::violation::{Checked, ensure};

/// How an operation reaches the broker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Via {
    /// As a single command, which has no owner and confirms everything.
    Command,
    /// After a plan. It confirms only if the plan asks for that.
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
    /// Checks the plan of a resource, which `request` requests for an owner. Returns whether the change
    /// needs confirmation. Unless the resource is unchanged, this takes snapshots.
    pub(super) async fn plan<O: Handler<Response = Plan>>(
        &mut self,
        request: impl Fn(Option<Owner>) -> O,
        is_owned: bool,
        expected: Comparison,
    ) -> Checked<bool> {
        let other = owner(true).map(|own| Owner { environment: "other".parse().unwrap(), ..own });
        let foreign = self.broker.call(request(other)).await;
        ensure!(foreign.is_err() == is_owned, "only an owner excludes others", "{foreign:?}");
        let plan = self.broker.call(request(owner(true))).await?;
        let found = Comparison::new(plan.exists.then_some(plan.changed.len()), 0);
        ensure!(found == expected, "a plan finds exactly the changes", "{expected:?}: {plan:?}");
        if expected != Comparison::Unchanged {
            self.settle().await?;
            let again = self.broker.call(request(owner(true))).await?;
            ensure!(
                (again.exists, &again.changed) == (plan.exists, &plan.changed),
                "a plan changes nothing",
                "{again:?} after {plan:?}"
            );
        }
        Ok(plan.confirmation.is_some())
    }
}
