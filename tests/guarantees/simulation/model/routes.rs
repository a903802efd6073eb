//! Where the bindings and routers of a topic send a record.

use std::collections::{BTreeMap, VecDeque};

use super::Model;
use super::deployments::Deployment;
use super::topics::Content;
use super::writes::{Cause, Write};
use crate::feature::Feature;
use crate::operation::Kind;

impl Model {
    fn bindings(&self, topic: usize) -> impl Iterator<Item = (&String, &Deployment)> {
        self.routes(topic).filter(|(_, route)| route.spec.kind == Kind::Binding)
    }

    /// The bindings of a topic that match a record, in the order of their names.
    fn matching(&self, topic: usize, content: &Content) -> Vec<(&String, &Deployment)> {
        let matches = |binding: &Deployment| {
            binding.selects(binding.version, content)
                && binding.copies(content)
                && !binding.filters_out(content)
        };
        self.bindings(topic).filter(|(_, binding)| matches(binding)).collect()
    }

    /// The topics to which the bindings of a topic copy a record.
    pub(super) fn next_topics(&self, topic: usize, content: &Content) -> Vec<usize> {
        let matching = self.matching(topic, content);
        if matching.is_empty() {
            return self.alternates(topic);
        }
        matching.iter().map(|(_, binding)| binding.spec.to).collect()
    }

    /// The topics that get the records which no binding of a topic matches.
    fn alternates(&self, topic: usize) -> Vec<usize> {
        let specs = self.bindings(topic).map(|(_, binding)| binding.spec);
        specs.filter(|spec| spec.alternate).map(|spec| spec.dlq).collect()
    }

    /// The constant header of a record in each topic that it reaches. That is the header of the first shortest
    /// path, even if a dedupe window on it drops the record and another path does not.
    pub(super) fn constant_headers(
        &self,
        topic: usize,
        content: &Content,
    ) -> BTreeMap<usize, Option<String>> {
        let mut found = BTreeMap::new();
        let mut next = VecDeque::from([(topic, content.via.clone())]);
        while let Some((from, via)) = next.pop_front() {
            let matching = self.matching(from, content);
            for to in self.next_topics(from, content) {
                // No binding matches a record for an alternate.
                let first = matching.iter().find(|(_, binding)| binding.spec.to == to);
                let setter = first.filter(|(_, binding)| binding.spec.sets_header);
                next.push_back((to, setter.map(|(name, _)| *name).or(via.as_ref()).cloned()));
            }
            found.entry(from).or_insert(via);
        }
        found
    }

    /// What the routers of a topic make of a record.
    pub(super) fn router_outputs(&self, topic: usize, content: &Content) -> Vec<Write> {
        let routers = self.routes(topic).filter(|(_, route)| route.spec.kind == Kind::Router);
        let outputs = routers.map(|(name, router)| {
            let Content { key, value, idempotency_key, .. } = content.clone();
            let value = format!("{name}.{}:{value}", router.revision);
            let output = Content { key, value, idempotency_key, ..Content::default() };
            Write::new(router.spec.to, output, Cause::Routed)
        });
        outputs.collect()
    }

    /// Whether a record for this topic leads to one that stores records, even if that drops it as a duplicate.
    pub(crate) fn reaches_storage(&self, topic: usize, content: &Content) -> bool {
        let is_stored = |output: &Write| self.reaches_storage(output.topic, &output.content);
        !self.layout.route_only[topic]
            || self.next_topics(topic, content).iter().any(|to| self.reaches_storage(*to, content))
            || self.router_outputs(topic, content).iter().any(is_stored)
    }

    /// Notes the features that decide where a record of this topic goes.
    pub(super) fn mark_routing(&mut self, topic: usize, content: &Content) {
        let mut marks = Vec::new();
        for (_, binding) in self.bindings(topic) {
            if !binding.selects(binding.version, content) {
                marks.push((topic, Feature::Selection));
            }
            if binding.filters_out(content) {
                marks.push((topic, Feature::Filters));
            }
        }
        let matching = self.matching(topic, content);
        for (_, binding) in matching.iter().filter(|(_, binding)| binding.spec.sets_header) {
            marks.extend([(topic, Feature::Headers), (binding.spec.to, Feature::Headers)]);
        }
        if matching.is_empty() {
            for to in self.alternates(topic) {
                marks.extend([(topic, Feature::Alternates), (to, Feature::Alternates)]);
            }
        }
        if self.layout.route_only[topic] {
            let topics = self.next_topics(topic, content).into_iter().chain([topic]);
            marks.extend(topics.map(|topic| (topic, Feature::RouteOnly)));
        }
        for (topic, feature) in marks {
            self.exercised.mark(topic, feature);
        }
    }
}
