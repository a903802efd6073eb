//! What follows from the paths that bindings form between topics. A table computes each result on first use,
//! since most tables are soon replaced.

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

/// The results for one table: at most one of each kind for a source or destination of its bindings.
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

fn cached<T: Clone>(cache: &ByTopic<T>, topic: &TopicName, compute: impl FnOnce() -> T) -> T {
    if let Some(known) = cache.read().get(topic) {
        return known.clone();
    }
    let value = compute();
    cache.write().insert(topic.clone(), value.clone());
    value
}

impl RoutingTable {
    /// The topics that now get the unrouted records of a topic.
    fn alternates(&self, topic: &TopicName) -> BTreeSet<&TopicName> {
        let all = self.bindings(topic).into_iter().flat_map(|bindings| bindings.alternates());
        all.chain(self.alternate_exchange(topic).and_then(|(_, to)| to.ok())).collect()
    }

    /// The topics whose bindings the records of a topic may pass, nearest first.
    pub(super) fn passed(&self, source: &TopicName) -> Topics {
        let Some(first) = self.bindings(source) else { return Topics::default() };
        cached(&self.paths.passed, source, || {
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

    /// All other topics that bindings may copy the records of a topic to.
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

    /// A topic, and the reachable ones that may lack room: they can be full, are forwarded to, or are missing.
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

    /// The sources of the bindings to a topic that outlast its queue. None unless some other binding copies to it
    /// only until that queue is deleted.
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

    /// Sets [`Append::ends_with_queue`] in those copies of `sources` that exist only because of one queue. The
    /// sequencer may already have deleted that queue, and a later queue of its name must not get them.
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

    /// The most that one output or dead letter of a deployment can become.
    pub(crate) fn fan_out(&self, name: &DeploymentName) -> FanOut {
        if self.by_source.is_empty() {
            return FanOut::NONE;
        }
        let active = self.catalog.active_version(name);
        active.map_or(FanOut::NONE, |version| self.fan_out_of(&version.settings))
    }

    /// Like `fan_out`, for a version that may not be active.
    pub fn fan_out_of(&self, settings: &DeploymentSpec) -> FanOut {
        let written = self.largest_fan_out(written_topics(settings));
        let Some(route) = settings.dead_letter_route() else { return written };
        written.or(match route.topic(None) {
            Some(_) => self.largest_fan_out(route.topics().iter()),
            // A key may name the topic of any queue.
            None => *self.paths.queue_fan_out.get_or_init(|| {
                self.largest_fan_out(
                    self.by_source.keys().filter(|topic| !self.is_route_only(topic)),
                )
            }),
        })
    }

    /// The most that one record of a topic can become.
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
