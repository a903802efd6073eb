//! Searches the topics that an erasure's topics feed, so that nobody takes it for complete while
//! they have the keys.
//!
//! A topic that the client may not read is never searched: even the absence of a key is information
//! about its records.

use std::collections::{BTreeMap, BTreeSet};

use logmill_catalog::Catalog;
use logmill_model::{Right, TopicId, TopicName};
use logmill_state::erasure::{Survey, SurveyQuery, Work};
use logmill_state::internal::{ErasureRecord, ErasureScope};
use logmill_wire::{ErasureReport, RemainingTopic};

use super::Erasures;
use crate::Principal;

impl Erasures {
    /// Adds those of the `fed` topics to a report that have the keys of `erasure`, or may have them.
    /// This cannot fail, since the erasure may have begun already.
    pub(super) async fn add_remaining(
        &self,
        principal: &Principal,
        fed: &BTreeSet<TopicName>,
        erasure: ErasureRecord,
        report: &mut ErasureReport,
    ) {
        let readable: BTreeMap<&TopicName, TopicId> = {
            let catalog = self.db.views.catalog();
            let readable = fed.iter().filter(|name| may_read(&catalog, principal, name));
            readable.filter_map(|name| Some((name, catalog.topic(name)?.id))).collect()
        };
        let survey = self.search(erasure, readable.values().copied().collect()).await;

        for name in fed {
            let searched = survey.as_ref().zip(readable.get(name));
            let (records, is_partly_counted) =
                searched.map_or((0, true), |(survey, id)| count_in(survey, *id));
            if !principal.sees(name) {
                report.feeds_hidden_topics = true;
            } else if records > 0 || is_partly_counted {
                let name = name.clone();
                report.remaining_topics.push(RemainingTopic { name, records, is_partly_counted });
            } else {
                report.missed_topics.retain(|missed| missed != name);
            }
        }
    }

    /// Surveys `topics` for the keys of an erasure. Returns `None` if there are no topics, or a shard
    /// fails.
    async fn search(&self, erasure: ErasureRecord, topics: BTreeSet<TopicId>) -> Option<Survey> {
        if topics.is_empty() {
            return None;
        }
        let erasure =
            ErasureRecord { scope: ErasureScope { topics, ..ErasureScope::default() }, ..erasure };
        // The unfinished work has the records that are delayed, or on their way to another shard.
        let query = SurveyQuery { erasure, counts_all: true, finds_work: true, groups: Vec::new() };
        let survey = self.survey(query).await.inspect_err(|error| {
            tracing::warn!(%error, "failed to search the topics that an erasure leaves");
        });
        survey.ok()
    }
}

/// Whether a principal may read a topic's records: directly, or through a module that it deploys.
fn may_read(catalog: &Catalog, principal: &Principal, topic: &TopicName) -> bool {
    [Right::Consume, Right::Deploy].into_iter().any(|right| principal.allows(right, topic))
        && principal.authorize_state_topics(catalog, [topic]).is_ok()
        && principal.authorize_exclusive(catalog, [topic]).is_ok()
}

/// Returns how many records a survey has found for a topic, and whether there may be more.
fn count_in(survey: &Survey, topic: TopicId) -> (u64, bool) {
    let stored = survey.topics.get(&topic).copied().unwrap_or_default();
    let delayed = survey.work.get(&Work::Delayed(topic)).copied().unwrap_or(0);
    (stored.records + delayed, stored.is_partial)
}
