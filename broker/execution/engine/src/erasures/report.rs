//! Describes an erasure for a client, with the names that the client may see.

use logmill_catalog::Catalog;
use logmill_catalog::planner::erasure::ErasurePlan;
use logmill_model::{DeploymentId, ResourceKind, Right, TopicId};
use logmill_state::erasure::{Survey, Work};
use logmill_state::internal::ErasureRecord;
use logmill_wire::{ErasedModule, ErasedTopic, ErasurePhase, ErasureReport, ErasureStatus};

use super::Erasures;
use crate::Principal;

impl Erasures {
    /// Describes what an erasure removes and leaves. The survey has counts only if `is_preview`.
    pub(super) fn report(
        &self,
        principal: &Principal,
        plan: &ErasurePlan,
        record: &ErasureRecord,
        survey: &Survey,
        is_preview: bool,
    ) -> ErasureReport {
        let catalog = self.db.views.catalog();

        let mut topics = Vec::new();
        for id in &plan.scope.topics {
            let Some(name) = catalog.topic_name(*id).filter(|name| principal.sees(name)) else {
                continue;
            };
            let found = survey.topics.get(id).copied().unwrap_or_default();
            topics.push(ErasedTopic {
                name: name.clone(),
                is_derived: !plan.matched.contains(name),
                records: is_preview.then_some(found.records),
                is_partly_counted: is_preview && found.is_partial,
            });
        }
        topics.sort_by(|left, right| left.name.cmp(&right.name));

        let mut modules = Vec::new();
        for (id, found) in &survey.modules {
            let name = catalog.deployment_name(*id);
            let Some(name) = name.filter(|name| principal.sees_deployment(&catalog, name)) else {
                continue;
            };
            modules.push(ErasedModule {
                name: name.clone(),
                entries: (is_preview && !found.is_unknown).then_some(found.entries),
                timers: (is_preview && !found.is_unknown).then_some(found.timers),
                has_shared_state: found.has_shared_state,
            });
        }
        modules.sort_by(|left, right| left.name.cmp(&right.name));

        ErasureReport {
            erasure: None,
            topics,
            modules,
            missed_topics: Vec::from_iter(plan.missed.iter().cloned()),
            remaining_topics: Vec::new(),
            feeds_hidden_topics: false,
            impacts: plan.impacts.clone(),
            unprocessed: describe_work(&catalog, principal, survey),
            removed_by: self.deletion.removed_by(record, record.created_ts),
        }
    }
}

/// Returns a status without the details that only an administrator of the whole broker may see.
pub(super) fn redact(principal: &Principal, mut status: ErasureStatus) -> ErasureStatus {
    if !principal.is_administrator() && status.waiting.is_some() {
        let what = match status.phase {
            ErasurePhase::Hiding => "earlier records to be delivered, or a failed step to succeed",
            _ => "the state history to pass, a repair to end, or a full pass to succeed",
        };
        status.waiting = Some(format!("{what}; an administrator sees which"));
    }
    status
}

/// Describes each kind of unfinished work that a survey has found, or could not rule out.
fn describe_work(catalog: &Catalog, principal: &Principal, survey: &Survey) -> Vec<String> {
    let deployment = |id: &DeploymentId| match catalog.deployment_name(*id) {
        Some(name) if principal.sees_deployment(catalog, name) => name.to_string(),
        _ => "another deployment".to_owned(),
    };
    let topic = |id: &TopicId| match catalog.topic_name(*id) {
        Some(name) if principal.sees(name) => name.to_string(),
        _ => "another topic".to_owned(),
    };
    // Returns the singular noun for one item of the work, and the words that follow it.
    let words = |work: &Work| match work {
        Work::Records(id) => ("record", format!("that {} has not processed", deployment(id))),
        Work::Calls(id) => ("record", format!("with unfinished HTTP calls of {}", deployment(id))),
        Work::Requests(id) => {
            ("HTTP request", format!("that {} has not delivered", deployment(id)))
        }
        Work::DeadLetters(id) => ("open dead letter", format!("in {}", topic(id))),
        Work::Delayed(id) => ("delayed record", format!("for {}", topic(id))),
        Work::Forwarding(id) => ("record", format!("of {} on the way to another shard", topic(id))),
        Work::Group(name)
            if principal.allows_name(Right::Consume, ResourceKind::Group, name.as_str()) =>
        {
            ("record", format!("that group {name} has not read"))
        }
        Work::Group(_) => ("record", "that another consumer group has not read".to_owned()),
    };

    let mut phrases = Vec::new();
    for (work, count) in &survey.work {
        let (noun, rest) = words(work);
        let plural = if *count == 1 { "" } else { "s" };
        phrases.push(format!("{count} {noun}{plural} {rest}"));
    }
    for work in &survey.unchecked {
        let (noun, rest) = words(work);
        phrases.push(format!("possibly {noun}s {rest}, which could not all be searched"));
    }
    phrases
}
