//! Lists the decisions of a spread deployment, and searches a spread topic.
//!
//! A *spread* resource has a part in each of several *shards*, each a log with one owning broker. A
//! deployment's *decisions* record the outcome of each attempt at a record. A search returns its
//! newest matches first, and its *cursor* has, for each partition, the offset before which the next
//! page continues.

use std::cmp::Reverse;

use futures_util::future::try_join_all;
use logmill_model::internal::ResourceName;
use logmill_model::{Offset, Search, SearchCursor, SearchPage, Timestamp, TopicName};
use logmill_wire::{DecisionQuery, DecisionsPage, Fault, ops};

use super::Parts;
use crate::Result;
use crate::caller::Caller;
use crate::forwarding::requests::ForwardedRequest;
use crate::operation::Work;

/// The number of low bits that hold an offset, in the position between two pages of decisions. The
/// higher bits hold the index of the shard.
const OFFSET_BITS: u32 = 47;

impl Parts {
    /// Returns the future that searches a topic in all of its shards, or `None` if the topic is
    /// unknown, is entirely in the shard that authenticated the caller, or the caller already works
    /// on one part.
    pub(crate) fn search(
        caller: &Caller,
        topic: &TopicName,
        search: &Search,
    ) -> Option<Work<SearchPage>> {
        if caller.is_part() {
            return None;
        }
        let parts = Self::find(caller, &ResourceName::Topic(topic.clone()))?;
        if parts.shards == [caller.identity().home().id()] {
            return None;
        }

        let shards = match search.partition {
            Some(only) => vec![parts.shard_of(only)],
            None => parts.shards.clone(),
        };
        let call = ForwardedRequest::search(topic.clone(), search.clone());
        Some(Box::pin(async move {
            let mut calls = Vec::new();
            for shard in &shards {
                calls.push(parts.forwarder().call_shard(*shard, &call));
            }
            try_join_all(calls).await.map(merge_pages)
        }))
    }

    /// Returns the next page of a deployment's decisions. The pages cover one shard after the
    /// other.
    pub(super) async fn decisions(&self, mut query: DecisionQuery) -> Result<DecisionsPage> {
        if let Some(shard) = query.shard {
            // If the requested shard has no part, another shard authorizes the query, and returns
            // no decisions.
            let shard = if self.shards.contains(&shard) { shard } else { self.shards[0] };
            return self.one(shard, ops::TraceOf(query)).await;
        }

        let first = query.next.map_or(0, |next| next.0 >> OFFSET_BITS);
        if first >= self.shards.len() as u64 {
            return Err(Fault::bad_request("`next` is not from a page of this deployment"));
        }
        query.next = query.next.map(|next| Offset(next.0 - (first << OFFSET_BITS)));

        for (number, shard) in (0..).zip(&self.shards) {
            if number < first {
                continue;
            }
            let page = self.one(*shard, ops::TraceOf(query.clone())).await?;
            if let Some(next) = page.next {
                return Ok(DecisionsPage {
                    next: Some(Offset((number << OFFSET_BITS) | next.0)),
                    ..page
                });
            }
            query.next = None;
        }
        Ok(DecisionsPage::default())
    }
}

/// Merges the search pages of all shards into one. The cursor of each shard's page has zeros for
/// the partitions of the other shards.
fn merge_pages(pages: Vec<SearchPage>) -> SearchPage {
    let mut all = SearchPage::default();
    let mut cursor = Vec::<Offset>::new();
    let mut continue_before = |partition: usize, offset: Offset| {
        cursor.resize(cursor.len().max(partition + 1), Offset::ZERO);
        cursor[partition] = cursor[partition].max(offset);
    };

    let is_merged = pages.len() > 1;
    // Matches before this time are left to later pages, since a shard may have newer ones.
    let mut known_since = None::<Timestamp>;
    for page in pages {
        if let Some(SearchCursor(offsets)) = page.next {
            let oldest = page.matches.last().map(|found| found.append_ts);
            known_since = known_since.max(oldest);
            all.is_unordered |= is_merged && oldest.is_none();
            for (partition, offset) in offsets.into_iter().enumerate() {
                continue_before(partition, offset);
            }
        }
        all.matches.extend(page.matches);
        all.records += page.records;
        all.bytes += page.bytes;
        all.failures += page.failures;
        all.first_failure = all.first_failure.or(page.first_failure);
        all.corrupt += page.corrupt;
        all.is_limited |= page.is_limited;
        all.is_unordered |= page.is_unordered;
    }

    all.matches.sort_by_key(|found| Reverse((found.append_ts, found.partition, found.offset)));
    let kept = all.matches.partition_point(|found| Some(found.append_ts) >= known_since);
    for found in all.matches.drain(kept..) {
        continue_before(found.partition as usize, found.offset.next());
    }
    all.next = (!cursor.is_empty()).then_some(SearchCursor(cursor));
    all
}

#[cfg(test)]
mod tests {
    use logmill_model::SearchMatch;

    use super::*;

    #[test]
    fn a_match_is_deferred_while_another_shard_may_have_newer_ones() {
        let found = |partition, offset, ts| SearchMatch {
            partition,
            offset: Offset(offset),
            append_ts: Timestamp(ts),
            key: None,
            value: None,
        };
        let page = |matches, next| SearchPage { matches, next, ..SearchPage::default() };
        let merged = merge_pages(vec![
            page(vec![found(0, 9, 50)], Some(SearchCursor(vec![Offset(9), Offset(0)]))),
            page(vec![found(1, 4, 60), found(1, 2, 40)], None),
        ]);
        assert_eq!(merged.matches, [found(1, 4, 60), found(0, 9, 50)]);
        assert_eq!(merged.next, Some(SearchCursor(vec![Offset(9), Offset(3)])));
    }
}
