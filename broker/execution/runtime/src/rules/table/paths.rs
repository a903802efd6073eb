//! Answers questions about the paths that bindings form between topics: which topics a record can
//! reach, and how much it can grow on the way.
//!
//! A routing table computes each answer on first use, since most tables are soon replaced. A
//! topic's *alternates* are the topics that get the records which none of its bindings matches. Its
//! *fan-out* is the most that one of its records can grow to when bindings copy it.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use itertools::Itertools;
use logmill_catalog::Role;
use logmill_catalog::dependencies::{is_deleted_with_queue, written_topics};
use logmill_matching::bindings::Routes;
use logmill_matching::limits::ROUTE_DEPTH_MAX;
use logmill_model::{DeploymentName, DeploymentSpec, TopicName, Unrouted, World};
use logmill_state::Append;
use parking_lot::RwLock;

use super::RoutingTable;
use crate::rules::FanOut;

type Topics = Arc<[TopicName]>;

/// The cached answers of one routing table. Each map has at most one entry for each source or
/// destination of a binding, and is named after the method that it serves.
#[derive(Default)]
pub(super) struct Cache {
    passed: ByTopic<Topics>,
    limiting: ByTopic<Topics>,
    lasting_sources: ByTopic<Option<Topics>>,
    fan_outs: ByTopic<FanOut>,
    /// The largest fan-out among the topics that a queue can read.
    queue_fan_out: OnceLock<FanOut>,
}

type ByTopic<T> = RwLock<HashMap<TopicName, T>>;

/// Returns the cached value for a topic, and computes it if there is none.
fn cached<T: Clone>(cache: &ByTopic<T>, topic: &TopicName, compute: impl FnOnce() -> T) -> T {
    if let Some(known) = cache.read().get(topic) {
        return known.clone();
    }
    let value = compute();
    cache.write().insert(topic.clone(), value.clone());
    value
}

impl RoutingTable {
    /// Returns the topics that currently get those records of a topic which none of its bindings
    /// matches.
    pub(in crate::rules) fn alternates(&self, topic: &TopicName) -> BTreeSet<&TopicName> {
        let all = self.bindings(topic).into_iter().flat_map(|bindings| bindings.alternates());
        all.chain(self.alternate_exchange(topic).and_then(|(_, to)| to.ok())).collect()
    }

    /// Returns the topics whose bindings the records of `source` may pass, nearest first. The list
    /// begins with `source`, and is empty if that has no bindings.
    pub(super) fn passed(&self, source: &TopicName) -> Topics {
        let Some(first) = self.bindings(source) else { return Topics::default() };
        cached(&self.paths.passed, source, || {
            // A breadth-first search.
            let mut known = HashSet::from([source]);
            let mut found = vec![(source, first, 0_u8)];
            let mut next = 0_usize;
            while let Some(&(topic, bindings, depth)) = found.get(next)
                && depth < ROUTE_DEPTH_MAX
            {
                next += 1;
                let mut outputs = self.alternates(topic);
                // An exchange may lead to thousands of topics, of which few have bindings.
                if bindings.outputs.size() > self.by_source.size() {
                    outputs.extend(
                        self.by_source.keys().filter(|to| bindings.outputs.contains_key(*to)),
                    );
                } else {
                    outputs.extend(bindings.outputs.keys());
                }

                let new = outputs.into_iter().filter(|to| known.insert(*to));
                found.extend(new.filter_map(|to| Some((to, self.bindings(to)?, depth + 1))));
            }
            found.into_iter().map(|(topic, ..)| topic.clone()).collect()
        })
    }

    /// Returns all other topics to which bindings may copy the records of `source`.
    pub fn reachable(&self, source: &TopicName) -> BTreeSet<&TopicName> {
        let mut all = BTreeSet::new();
        for topic in self.passed(source).iter() {
            all.extend(self.by_source[topic].outputs.keys().chain(self.alternates(topic)));
        }
        all.remove(source);
        all
    }

    /// Whether a topic is [reachable](Self::reachable) from `source`.
    pub(crate) fn leads_to(&self, source: &TopicName, to: &TopicName) -> bool {
        let has_edge = |from| {
            self.by_source[from].outputs.contains_key(to) || self.alternates(from).contains(to)
        };
        source != to && self.passed(source).iter().any(has_edge)
    }

    /// Returns the topics whose lack of room can block a write to `source`: that topic itself, and
    /// the reachable ones that can be full, are in another shard, or do not exist.
    pub(crate) fn limiting_topics(&self, source: &TopicName) -> Topics {
        if self.bindings(source).is_none() {
            return Arc::new([source.clone()]);
        }
        cached(&self.paths.limiting, source, || {
            let limiting = self.reachable(source).into_iter().filter(|name| {
                let topic = self.catalog.topic(name);
                topic.is_none_or(|topic| self.catalog.can_be_full(topic.id) || !topic.is_local())
            });
            std::iter::once(source).chain(limiting).cloned().collect()
        })
    }

    /// Returns the source topics whose bindings keep copying to `topic` after its queue is deleted.
    /// Returns `None` if no binding to `topic` ends with that queue, so that there is nothing to
    /// distinguish.
    fn lasting_sources(&self, topic: &TopicName) -> Option<Topics> {
        let catalog = &self.catalog;
        let has_one_queue = catalog.queues_on(topic).exactly_one().is_ok();
        let queue = topic.as_str().parse::<DeploymentName>().ok();
        let mut is_tied = false;
        let mut lasting = BTreeSet::from_iter(catalog.alternating_to(topic));

        let writers = catalog.users(topic, Role::Output);
        for (name, settings) in writers.filter(|(_, writer)| writer.world() == World::Binding) {
            let ends = (settings.needs_queue() && has_one_queue)
                || queue.as_ref().is_some_and(|queue| is_deleted_with_queue(catalog, name, queue));
            is_tied |= ends;
            if !ends || settings.unrouted().and_then(Unrouted::alternate) == Some(topic) {
                lasting.extend(&settings.on);
            }
        }
        is_tied.then(|| lasting.into_iter().cloned().collect())
    }

    /// Sets [`Append::ends_with_queue`] in those `copies` of the appends `sources` that exist only
    /// because of one queue. The sequencer may already have deleted that queue, and a later queue
    /// of its name must not get them.
    pub(crate) fn tie_to_queues(&self, sources: &[Append], copies: &mut [Append]) {
        let name_of = |append: &Append| self.catalog.topic_name(append.partition.topic);
        let mut passed: Option<HashSet<TopicName>> = None;
        for copy in copies {
            let Some(topic) = name_of(copy) else { continue };
            let others = cached(&self.paths.lasting_sources, topic, || self.lasting_sources(topic));
            let Some(others) = others else { continue };

            let may_have_other_path = others.iter().any(|from| {
                let passed = passed.get_or_insert_with(|| {
                    let sources = sources.iter().filter_map(name_of).unique();
                    sources.flat_map(|source| self.passed(source).to_vec()).collect()
                });
                passed.contains(from)
            });

            if !may_have_other_path {
                let record = self.catalog.topic(topic);
                copy.ends_with_queue =
                    record.map(|record| record.queue_deleted_ts.unwrap_or_default());
            }
        }
    }

    /// Returns the most that one output or dead letter of a deployment's active version can grow to
    /// when bindings copy it.
    pub(crate) fn fan_out(&self, name: &DeploymentName) -> FanOut {
        if self.by_source.is_empty() {
            return FanOut::NONE;
        }
        let active = self.catalog.active_version(name);
        active.map_or(FanOut::NONE, |version| self.fan_out_of(&version.settings))
    }

    /// Returns the most that one output or dead letter of a deployment with these `settings` can
    /// grow to when bindings copy it.
    pub fn fan_out_of(&self, settings: &DeploymentSpec) -> FanOut {
        let written = self.largest_fan_out(written_topics(settings));
        let Some(route) = settings.dead_letter_route() else { return written };
        let routed = match route.topic(None) {
            Some(_) => self.largest_fan_out(route.topics().iter()),
            // A key may name the topic of any queue.
            None => *self.paths.queue_fan_out.get_or_init(|| {
                let stored = self.by_source.keys().filter(|topic| !self.is_route_only(topic));
                self.largest_fan_out(stored)
            }),
        };
        written.or(routed)
    }

    /// Returns the most that one record of a topic can grow to when bindings copy it.
    pub fn topic_fan_out(&self, source: &TopicName) -> FanOut {
        if self.bindings(source).is_none() {
            return FanOut::NONE;
        }
        cached(&self.paths.fan_outs, source, || {
            self.passed(source).iter().fold(FanOut::NONE, |fan_out, topic| {
                fan_out.through(&self.by_source[topic], self.alternates(topic).len())
            })
        })
    }

    fn largest_fan_out<'a>(&self, topics: impl Iterator<Item = &'a TopicName>) -> FanOut {
        topics.map(|topic| self.topic_fan_out(topic)).fold(FanOut::NONE, FanOut::or)
    }
}
